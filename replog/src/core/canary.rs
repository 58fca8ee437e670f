//! Canaries: deliberate bugs that prove that the simulation's checks can fail.
//!
//! Invariant: outside this crate's tests the only variant is `None`.

/// The bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Canary {
    /// No bug.
    #[default]
    None,
    /// A leader commits an entry of an earlier term by counting replicas (Ongaro, figure 8).
    #[cfg(test)]
    CountsOldTerms,
    /// Votes and acknowledgements are sent before they are durable.
    #[cfg(test)]
    SpeaksTooSoon,
    /// A voter grants a vote while the leader's lease depends on it.
    #[cfg(test)]
    ForgetsTheLeader,
    /// A leader serves reads without a quorum round.
    #[cfg(test)]
    TrustsItself,
    /// A reconfiguration skips the joint configuration.
    #[cfg(test)]
    SkipsTheJointSetting,
    /// A leader that was elected early takes a lease at once, although a closed connection proves nothing.
    #[cfg(test)]
    TrustsTheClose,
    /// A leader with a lease answers reads without a quorum round.
    #[cfg(test)]
    ReadsByLease,
}

impl Canary {
    pub(super) fn counts_old_terms(self) -> bool {
        #[cfg(test)]
        return self == Canary::CountsOldTerms;
        #[cfg(not(test))]
        false
    }

    pub(super) fn speaks_too_soon(self) -> bool {
        #[cfg(test)]
        return self == Canary::SpeaksTooSoon;
        #[cfg(not(test))]
        false
    }

    pub(super) fn forgets_the_leader(self) -> bool {
        #[cfg(test)]
        return self == Canary::ForgetsTheLeader;
        #[cfg(not(test))]
        false
    }

    pub(super) fn trusts_itself(self) -> bool {
        #[cfg(test)]
        return self == Canary::TrustsItself;
        #[cfg(not(test))]
        false
    }

    pub(super) fn trusts_the_close(self) -> bool {
        #[cfg(test)]
        return self == Canary::TrustsTheClose;
        #[cfg(not(test))]
        false
    }

    pub(super) fn reads_by_lease(self) -> bool {
        #[cfg(test)]
        return self == Canary::ReadsByLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn skips_the_joint_setting(self) -> bool {
        #[cfg(test)]
        return self == Canary::SkipsTheJointSetting;
        #[cfg(not(test))]
        false
    }
}

#[cfg(test)]
impl super::Core {
    /// Injects a bug into this core.
    pub(crate) fn infect(&mut self, canary: Canary) {
        self.canary = canary;
    }
}
