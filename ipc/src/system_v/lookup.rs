//! How the nodes' answers make one result for a key, and how long a node is asked. Pure.

use super::wire::{Found, Get};
use crate::wire::Reply;
use rustix::io::{Errno, Result};
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// When a wait for a daemon that lacks the service is logged. A starting daemon lacks it too, for a moment.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const EXCLUSIVE: i32 = libc::IPC_CREAT | libc::IPC_EXCL;

/// The call that looks for the object of `get`, and creates none.
pub fn without_creation(get: &Get) -> Get {
    match get.flags & EXCLUSIVE {
        // Any object makes such a call fail with EEXIST, whatever its size and permissions.
        EXCLUSIVE => Get { count: 0, bytes: 0, flags: 0, ..get.clone() },
        _ => Get { flags: get.flags & !EXCLUSIVE, ..get.clone() },
    }
}

/// Programs with per-node keys may have created a key on several nodes. Then the first reply counts, but a segment
/// that only its own node can use counts last.
pub fn first_found(replies: Vec<Result<Vec<i32>>>) -> Result<i32> {
    let ids = replies.into_iter().map(|ids| ids?.pop().ok_or(Errno::NOENT));
    let found = ids.filter(|id| *id != Err(Errno::NOENT)).min_by_key(|id| *id == Err(Errno::REMOTE));
    found.unwrap_or(Err(Errno::NOENT))
}

/// The result of `get`, given that of [`without_creation`].
pub fn result_of(get: &Get, found: Result<i32>) -> Result<i32> {
    let exists = matches!(found, Ok(_) | Err(Errno::REMOTE));
    if exists && get.flags & EXCLUSIVE == EXCLUSIVE { Err(Errno::EXIST) } else { found }
}

/// How one call to a node has ended.
pub enum CallOutcome {
    Reply(Found),
    Down,
    NoService,
    /// It failed otherwise, after this time.
    Failed(Duration),
}

/// What to do after a call.
pub enum NextStep {
    Return(Result<Found>),
    Retry,
    WarnAndRetry,
}

/// The calls to one node. They end only when it has answered or is DOWN: going on without its answer could give one
/// key two objects.
pub struct Inquiry {
    /// For the next call.
    pub timeout: Duration,
    has_warned: bool,
}

impl Inquiry {
    pub fn begin() -> Inquiry {
        Inquiry { timeout: CALL_TIMEOUT, has_warned: false }
    }

    /// `age` is the time since the first call began.
    pub fn after(&mut self, outcome: CallOutcome, age: Duration) -> NextStep {
        match outcome {
            CallOutcome::Reply(Found { errno: libc::EAGAIN, .. }) => {}
            CallOutcome::Reply(found) => {
                let checked = Reply { errno: found.errno, ..Reply::default() }.checked();
                return NextStep::Return(checked.map(|_| found));
            }
            CallOutcome::Down => return NextStep::Return(Ok(Found::default())),
            CallOutcome::NoService if age > REPORT_AFTER && !self.has_warned => {
                self.has_warned = true;
                return NextStep::WarnAndRetry;
            }
            CallOutcome::NoService => {}
            // A node with many processes needs long to list its attachments.
            CallOutcome::Failed(took) => self.timeout = self.timeout.max(2 * took),
        }
        NextStep::Retry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usable_object_comes_before_a_node_local_one_and_both_exclude_creation() {
        let replies = vec![Ok(vec![]), Err(Errno::NOENT), Err(Errno::REMOTE), Ok(vec![7]), Ok(vec![8])];
        assert_eq!(first_found(replies[..2].to_vec()), Err(Errno::NOENT));
        assert_eq!(first_found(replies[..3].to_vec()), Err(Errno::REMOTE));
        assert_eq!(first_found(replies), Ok(7));
        let exclusive = Get { flags: EXCLUSIVE | 0o600, ..Get::default() };
        assert_eq!(result_of(&exclusive, Err(Errno::REMOTE)), Err(Errno::EXIST));
        assert_eq!(result_of(&exclusive, Err(Errno::NOENT)), Err(Errno::NOENT));
    }

    #[test]
    fn only_an_answer_or_the_loss_of_the_node_ends_an_inquiry() {
        let (mut inquiry, late) = (Inquiry::begin(), 100 * REPORT_AFTER);
        assert!(matches!(inquiry.after(CallOutcome::NoService, Duration::ZERO), NextStep::Retry));
        assert!(matches!(inquiry.after(CallOutcome::NoService, late), NextStep::WarnAndRetry));
        assert!(matches!(inquiry.after(CallOutcome::NoService, late), NextStep::Retry));
        assert!(matches!(inquiry.after(CallOutcome::Failed(CALL_TIMEOUT), late), NextStep::Retry));
        assert_eq!(inquiry.timeout, 2 * CALL_TIMEOUT);
        assert!(matches!(inquiry.after(CallOutcome::Down, late), NextStep::Return(Ok(_))));
    }
}
