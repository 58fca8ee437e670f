//! Canaries: deliberate bugs that prove that the simulation's checks can fail.
//!
//! Invariant: outside this crate's tests the only variant is `None`.

/// The bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum CanaryBug {
    /// No bug.
    #[default]
    None,
    /// A leader commits an entry of an earlier term by counting replicas (Ongaro, figure 8).
    #[cfg(test)]
    CountsOldTerms,
    /// Votes and acknowledgements are sent before they are durable.
    #[cfg(test)]
    RepliesBeforeSync,
    /// A voter grants a vote while the leader's lease depends on it.
    #[cfg(test)]
    VotesDuringLease,
    /// A leader serves reads without a quorum round.
    #[cfg(test)]
    ReadsWithoutQuorum,
    /// A reconfiguration skips the joint configuration.
    #[cfg(test)]
    SkipsJointConsensus,
    /// A leader that was elected early takes a lease at once, although a closed connection proves nothing.
    #[cfg(test)]
    LeaseAfterEarlyElection,
    /// A leader with a lease answers reads without a quorum round.
    #[cfg(test)]
    ReadsByLease,
}

impl CanaryBug {
    pub(super) fn counts_old_terms(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::CountsOldTerms;
        #[cfg(not(test))]
        false
    }

    pub(super) fn replies_before_sync(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::RepliesBeforeSync;
        #[cfg(not(test))]
        false
    }

    pub(super) fn votes_during_lease(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::VotesDuringLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn reads_without_quorum(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::ReadsWithoutQuorum;
        #[cfg(not(test))]
        false
    }

    pub(super) fn lease_after_early_election(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::LeaseAfterEarlyElection;
        #[cfg(not(test))]
        false
    }

    pub(super) fn reads_by_lease(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::ReadsByLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn skips_joint_consensus(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::SkipsJointConsensus;
        #[cfg(not(test))]
        false
    }
}

#[cfg(test)]
impl super::Core {
    /// Injects a bug into this core.
    pub(crate) fn inject_bug(&mut self, canary: CanaryBug) {
        self.canary = canary;
    }
}
