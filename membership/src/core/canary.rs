//! Canaries: deliberate bugs that prove that the simulation's checks can fail.
//!
//! Invariant: outside this crate's tests the only variant is `None`.

/// The bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum CanaryBug {
    /// No bug.
    #[default]
    None,
    /// A master grants leases that outlast its own.
    #[cfg(test)]
    GrantsBeyondOwnLease,
    /// A node keeps serving after its lease has expired.
    #[cfg(test)]
    KeepsExpiredLease,
    /// A master declares nodes DOWN without going through the Raft log.
    #[cfg(test)]
    BypassesLog,
    /// A master that was elected early declares nodes DOWN at once, although the previous master may be alive.
    #[cfg(test)]
    SkipsEarlyElectionWait,
    /// When it enters or leaves observer mode, a master ignores leases granted in the other mode or by the previous master.
    #[cfg(test)]
    IgnoresModeSwitch,
    /// Not a bug: simulates an older version that does not know `Operation::DirectMax`.
    #[cfg(test)]
    IsOlder,
}

impl CanaryBug {
    pub(super) fn grants_beyond_own_lease(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::GrantsBeyondOwnLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn keeps_expired_lease(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::KeepsExpiredLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn skips_early_election_wait(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::SkipsEarlyElectionWait;
        #[cfg(not(test))]
        false
    }

    pub(super) fn ignores_mode_switch(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::IgnoresModeSwitch;
        #[cfg(not(test))]
        false
    }

    pub(super) fn bypasses_log(self) -> bool {
        #[cfg(test)]
        return self == CanaryBug::BypassesLog;
        #[cfg(not(test))]
        false
    }

    #[cfg(test)]
    pub(super) fn is_older_than(self, command: &[u8]) -> bool {
        use prost::Message as _;
        let operation = crate::Command::decode(command).ok().and_then(|command| command.act);
        self == CanaryBug::IsOlder && matches!(operation, Some(crate::Operation::DirectMax(_)))
    }

    #[cfg(not(test))]
    pub(super) fn is_older_than(self, _: &[u8]) -> bool {
        false
    }
}
