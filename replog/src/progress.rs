//! The leader's record of one follower's replication progress.
//!
//! ```text
//!            rejected, or match unknown            acknowledged
//!     Probe <---------------------------- Pipeline <-------- Probe (one message at a time)
//!       | needs compacted entries             ^
//!       v                                     | snapshot installed
//!    Snapshot (one chunk at a time) ----------+
//! ```
//!
//! Invariant: `matched < next`, and the entries up to `matched` are durable on the follower.

use crate::config::Config;
use crate::ids::{Index, LogId};
use crate::message::AckContext;
use base::Time;
use std::collections::VecDeque;

/// How the leader replicates to a follower.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplicationMode {
    /// The point where the logs match is unknown: one message at a time.
    Probe {
        /// A probe is in flight.
        waiting: bool,
    },
    /// Entries are sent without waiting for replies.
    Pipeline,
    /// The follower is receiving a snapshot.
    Snapshot {
        /// The last entry of the snapshot.
        stamp: LogId,
        /// The byte offset of the next chunk.
        offset: u64,
        /// When that chunk was sent; `None` if it is not in flight.
        sent: Option<Time>,
    },
}

/// The replication state of one follower.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The last index known to be durable on the follower.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    pub mode: ReplicationMode,
    /// The send time and read round of the newest acknowledged message.
    pub acked: Option<AckContext>,
    /// The latest commit index sent to the follower.
    pub commit_sent: Index,
    inflight: VecDeque<(Index, usize)>,
    inflight_bytes: usize,
}

impl Progress {
    /// Starts by probing at `next`.
    pub fn new(next: Index) -> Progress {
        Progress {
            matched: Index(0),
            next,
            mode: ReplicationMode::Probe { waiting: false },
            acked: None,
            commit_sent: Index(0),
            inflight: VecDeque::new(),
            inflight_bytes: 0,
        }
    }

    /// Records a reply from the follower.
    pub fn record_reply(&mut self, mark: AckContext) {
        let before = self.acked.unwrap_or_default();
        self.acked =
            Some(AckContext { sent: before.sent.max(mark.sent), round: before.round.max(mark.round) });
    }

    /// Records that the follower has the log up to `matched`.
    pub fn matched(&mut self, matched: Index) {
        self.matched = self.matched.max(matched);
        self.next = self.next.max(self.matched.next());
        while let Some(&(last, bytes)) = self.inflight.front().filter(|(last, _)| *last <= self.matched) {
            base::dev_assert!(last > Index(0));
            self.inflight_bytes -= bytes;
            self.inflight.pop_front();
        }
        match self.mode {
            ReplicationMode::Probe { .. } => self.mode = ReplicationMode::Pipeline,
            ReplicationMode::Snapshot { stamp, .. } if self.matched >= stamp.index => {
                self.mode = ReplicationMode::Pipeline
            }
            ReplicationMode::Pipeline | ReplicationMode::Snapshot { .. } => {}
        }
    }

    /// Records a rejection at `prev`; the logs may match at `agreement`. Returns false if the rejection is stale.
    pub fn mismatched(&mut self, prev: Index, agreement: Index) -> bool {
        let fresh = match self.mode {
            ReplicationMode::Probe { .. } => prev == self.next.before(),
            ReplicationMode::Pipeline => prev > self.matched,
            ReplicationMode::Snapshot { .. } => false,
        };
        if fresh && prev > self.matched {
            self.probe(agreement.next().clamp(self.matched.next(), prev));
            return true;
        }
        false
    }

    /// Restarts probing at `next`.
    pub fn probe(&mut self, next: Index) {
        self.next = next;
        self.mode = ReplicationMode::Probe { waiting: false };
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// True if entries may be sent now.
    pub fn may_send(&self, config: &Config) -> bool {
        match self.mode {
            ReplicationMode::Probe { waiting } => !waiting,
            ReplicationMode::Pipeline => {
                self.inflight.len() < config.inflight_max && self.inflight_bytes < config.inflight_bytes_max
            }
            ReplicationMode::Snapshot { .. } => false,
        }
    }

    /// True if the follower is in pipeline mode with no entries in flight.
    pub fn is_idle(&self) -> bool {
        self.inflight.is_empty() && self.mode == ReplicationMode::Pipeline
    }

    /// Records that the entries up to `last` are in flight.
    pub fn sent(&mut self, last: Index, bytes: usize) {
        match &mut self.mode {
            ReplicationMode::Probe { waiting } => *waiting = true,
            ReplicationMode::Pipeline if bytes > 0 => {
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
                self.next = last.next();
            }
            ReplicationMode::Pipeline | ReplicationMode::Snapshot { .. } => {}
        }
    }
}
