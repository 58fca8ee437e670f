//! Holds back stream data that has overtaken earlier data on another I/O thread.
//!
//! This decides only speed. The channel's receiver refuses a request that is out of turn, and the sender then repeats its
//! whole window after a pause.

use super::limits::ATTEMPT_TIMEOUT;
use crate::wire::peer::Request;
use base::NodeId;
use parking_lot::Mutex;
use std::collections::HashMap;
use tokio::sync::watch;

/// A request's place in an ordered channel.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Turn {
    pub from: NodeId,
    pub channel: u64,
    pub sequence: u64,
}

impl Turn {
    pub fn of(from: NodeId, request: &Request) -> Turn {
        Turn { from, channel: request.lane, sequence: request.sequence }
    }
}

/// Removing an entry wakes all copies of its request.
#[derive(Default)]
pub(super) struct EarlyRequests(Mutex<HashMap<Turn, watch::Sender<()>>>);

impl EarlyRequests {
    /// Waits until the preceding request has run, but leaves time for a refusal to reach the sender.
    pub async fn wait(&self, turn: Turn, is_still_early: impl FnOnce() -> bool) {
        let mut removed = self.0.lock().entry(turn).or_default().subscribe();
        if is_still_early() {
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT / 2, removed.changed()).await;
        }
        self.0.lock().remove(&turn);
    }

    pub fn wake_next(&self, done: Turn) {
        self.0.lock().remove(&Turn { sequence: done.sequence.wrapping_add(1), ..done });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn all_copies_of_a_request_go_on_after_its_predecessor() {
        let (early, turn) =
            (EarlyRequests::default(), |sequence| Turn { from: NodeId(2), channel: 7, sequence });
        let mut waits = [3, 3, 4].map(|sequence| Box::pin(early.wait(turn(sequence), || true)));
        let mut ready = || waits.each_mut().map(|wait| wait.now_or_never().is_some());
        assert_eq!(ready(), [false; 3]);
        early.wake_next(turn(2));
        assert_eq!(ready(), [true, true, false]);
    }
}
