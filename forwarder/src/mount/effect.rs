//! Decides whether a request may be sent again when its owner is lost, by what it changes. Pure.

use crate::peers::Lost;
use crate::wire::{Outcome, Reply};
use fuse::Errno;
use std::time::Duration;

/// An owner that has been silent for longer is pinged before an [`Effect::Once`], which then need not fail if the owner
/// is lost.
const SILENCE_MAX: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    None,
    /// The next owner may repeat it.
    Repeatable,
    /// Repeatable, and needed even if the caller is gone.
    CleanUp,
    /// It fails with EIO if the owner is lost meanwhile.
    Once,
}

impl Effect {
    /// Whether to make sure first that the owner, which has been silent for this long, still runs.
    pub fn needs_ping(self, has_standby: bool, silence: Duration) -> bool {
        has_standby && self == Effect::Once && silence > SILENCE_MAX
    }

    /// The request's result after one delivery; `None` if it is to be sent again, to whichever node then serves it.
    pub fn conclude(self, delivered: Result<Reply, Lost>) -> Option<Result<Reply, Errno>> {
        match delivered {
            Ok(reply) if reply.outcome() == Outcome::NotServed => None,
            Ok(reply @ Reply { errno: 0, .. }) => Some(Ok(reply)),
            Ok(Reply { errno: errno @ 1..512, .. }) => Some(Err(Errno::from_raw_os_error(errno))),
            // The lost owner may have executed it.
            Err(Lost) if self != Effect::Once => None,
            _ => Some(Err(Errno::IO)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_may_have_run_is_repeated_only_if_that_is_harmless() {
        let conclude = |effect: Effect, delivered| effect.conclude(delivered).map(Result::err);
        for effect in [Effect::None, Effect::Repeatable, Effect::CleanUp, Effect::Once] {
            assert_eq!(conclude(effect, Err(Lost)), (effect == Effect::Once).then_some(Some(Errno::IO)));
            assert_eq!(conclude(effect, Ok(Reply::of(Outcome::NotServed))), None);
            assert_eq!(conclude(effect, Ok(Reply::failed(Errno::NOENT))), Some(Some(Errno::NOENT)));
            assert_eq!(conclude(effect, Ok(Reply::of(Outcome::Done))), Some(None));
        }
    }
}
