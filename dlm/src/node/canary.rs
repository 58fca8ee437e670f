//! Injected bugs (canaries), which prove that the simulator's oracles catch them. They are compiled only into this crate's tests.
//!
//! Invariant: outside those tests the only variant is `None`.

/// A bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum CanaryBug {
    /// No bug.
    #[default]
    None,
    /// A new master forgets one survivor's lock and grants a conflicting one.
    #[cfg(test)]
    ForgetsALock,
    /// A `Drop` sent before the current membership era is lost.
    #[cfg(test)]
    LosesADrop,
    /// A rebuilt value block that may be stale is not marked invalid.
    #[cfg(test)]
    TrustsAnyValue,
    /// New masters and holders ignore the fencing token floor.
    #[cfg(test)]
    TokensGoBack,
    /// The reports of an aborted recovery count in the next one.
    #[cfg(test)]
    CountsOldReports,
    /// A dead node's guarded locks are regranted at once if no survivor knows of them.
    #[cfg(test)]
    RegrantsGuardedLocks,
    /// A directory's reply is accepted although its partition has since moved.
    #[cfg(test)]
    AcceptsStaleDirectory,
    /// A blocking callback is not withdrawn when its request ends.
    #[cfg(test)]
    KeepsCallbacks,
    /// A restarted daemon's frozen locks are regranted before it can reclaim them.
    #[cfg(test)]
    ThawsAtOnce,
    /// A deadlock victim is refused after the first round, without confirmation.
    #[cfg(test)]
    ConfirmsNothing,
}

impl CanaryBug {
    /// True if `bug` is the injected bug.
    #[cfg(test)]
    pub(super) fn has_bug(self, bug: CanaryBug) -> bool {
        self == bug
    }
}

/// True if the named bug is injected. Always false outside the crate's tests.
macro_rules! has_bug {
    ($node:expr, $song:ident) => {{
        #[cfg(test)]
        let has_bug = $node.canary.has_bug(crate::node::CanaryBug::$song);
        #[cfg(not(test))]
        let has_bug = $node.canary != crate::node::CanaryBug::None;
        has_bug
    }};
}
pub(super) use has_bug;

#[cfg(test)]
impl super::Node {
    /// Injects a bug into this node.
    pub(crate) fn inject(&mut self, canary: CanaryBug) {
        self.canary = canary;
    }
}
