//! Whether a forwarded call's result has reached its caller, and when a caller's proxy may end. Pure.
//!
//! A message or a semaphore that the caller never got is given back to the host. If the caller did get it, that would
//! deliver it twice.

use std::time::Duration;

/// The time between two questions to [`SessionUse::is_idle`].
pub const IDLE_TIME: Duration = Duration::from_secs(5);
/// How long `ssid` has, after a caller's exit, to say whether the caller got its result.
pub const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known of a call's result.
#[derive(Clone, Copy)]
pub struct Delivery {
    /// What `ssid` has said.
    pub verdict: Option<bool>,
    pub has_reached_daemon: bool,
}

impl Delivery {
    /// True if the caller, which has exited, may have got the result and `ssid` has yet to say so.
    pub fn awaits_verdict(self) -> bool {
        self.verdict.is_none() && self.has_reached_daemon
    }

    /// In doubt nothing is given back: the caller might as well have died just after the call.
    pub fn must_give_back(self) -> bool {
        !self.verdict.unwrap_or(self.has_reached_daemon)
    }
}

/// How a process has used its proxy.
pub struct SessionUse {
    /// Since the last question.
    pub was_used: bool,
    pub is_in_call: bool,
    pub has_adjustments: bool,
}

impl SessionUse {
    /// A proxy with `SEM_UNDO` adjustments stays, because its exit would apply them.
    pub fn is_idle(&self) -> bool {
        !self.was_used && !self.is_in_call && !self.has_adjustments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_given_back_only_if_the_caller_cannot_have_got_it() {
        let cases =
            [(None, false, true), (None, true, false), (Some(false), true, true), (Some(true), false, false)];
        for (verdict, has_reached_daemon, gives_back) in cases {
            assert_eq!(Delivery { verdict, has_reached_daemon }.must_give_back(), gives_back);
        }
    }
}
