//! Canaries: deliberate bugs that prove that the simulation's checks can fail.
//!
//! Invariant: outside this crate's tests the only variant is `None`.

/// The bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Canary {
    /// No bug.
    #[default]
    None,
    /// A master grants leases that outlast its own.
    #[cfg(test)]
    GrantsBlindly,
    /// A node keeps serving after its lease has expired.
    #[cfg(test)]
    KeepsItsLease,
    /// A master declares nodes DOWN without going through the Raft log.
    #[cfg(test)]
    DecidesAlone,
    /// A master that was elected early declares nodes DOWN at once, although the previous master may be alive.
    #[cfg(test)]
    JudgesAtOnce,
    /// When it enters or leaves observer mode, a master ignores leases granted in the other mode or by the previous master.
    #[cfg(test)]
    GoesOverBlindly,
    /// Not a bug: simulates an older version that does not know `Operation::DirectMax`.
    #[cfg(test)]
    IsOlder,
}

impl Canary {
    pub(super) fn grants_blindly(self) -> bool {
        #[cfg(test)]
        return self == Canary::GrantsBlindly;
        #[cfg(not(test))]
        false
    }

    pub(super) fn keeps_its_lease(self) -> bool {
        #[cfg(test)]
        return self == Canary::KeepsItsLease;
        #[cfg(not(test))]
        false
    }

    pub(super) fn judges_at_once(self) -> bool {
        #[cfg(test)]
        return self == Canary::JudgesAtOnce;
        #[cfg(not(test))]
        false
    }

    pub(super) fn goes_over_blindly(self) -> bool {
        #[cfg(test)]
        return self == Canary::GoesOverBlindly;
        #[cfg(not(test))]
        false
    }

    pub(super) fn decides_alone(self) -> bool {
        #[cfg(test)]
        return self == Canary::DecidesAlone;
        #[cfg(not(test))]
        false
    }

    #[cfg(test)]
    pub(super) fn is_older_than(self, command: &[u8]) -> bool {
        use prost::Message as _;
        let act = crate::Command::decode(command).ok().and_then(|command| command.act);
        self == Canary::IsOlder && matches!(act, Some(crate::Act::DirectMax(_)))
    }

    #[cfg(not(test))]
    pub(super) fn is_older_than(self, _: &[u8]) -> bool {
        false
    }
}
