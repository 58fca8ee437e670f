//! The decisions of a lease on a mapped file's pages. Pure; `lease` waits, and calls the holder.

use base::limits::shrinkable;
use pm::loans::FileUse;
use std::time::{Duration, Instant};

/// Nothing reports that a process has closed or unmapped its share of an open file.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// How long a page fault waits for the file's other users, before it fails.
pub fn wait_max() -> Duration {
    shrinkable(Duration::from_secs(30), Duration::from_secs(1))
}

/// The answer to a page read.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Admit,
    AskAgainAfter(Duration),
    Refuse,
}

#[derive(Default)]
pub struct LeaseState {
    /// What the holder can do with the pages that it has.
    pages: FileUse,
    is_recalling: bool,
    /// Each reader has opened the file since it is watched, so that its reads are reported.
    knows_readers: bool,
    /// One of them could map the file without notice.
    pub may_have_readers: bool,
    waiting_since: Option<Instant>,
    pub writebacks: u64,
}

impl LeaseState {
    pub fn has_pages(&self) -> bool {
        self.pages != FileUse::None || self.is_recalling
    }

    pub fn allows(&self, own: FileUse) -> bool {
        self.pages >= own
    }

    /// Decides on a page read for the use `own`, when all other processes use the file as `others`.
    pub fn decide(&mut self, own: FileUse, others: FileUse, now: Instant) -> Decision {
        self.knows_readers |= others == FileUse::None;
        if !own.conflicts_with(others) || others == FileUse::Reads && self.knows_readers {
            (self.pages, self.may_have_readers, self.waiting_since) = (own, true, None);
            return Decision::Admit;
        }
        let waited = now.duration_since(*self.waiting_since.get_or_insert(now));
        if waited > wait_max() {
            return Decision::Refuse;
        }
        Decision::AskAgainAfter((waited / 8).min(POLL_INTERVAL_MAX))
    }

    /// Admits a read that has waited in vain for its turn, if a recall has made no progress since there were this many
    /// `writebacks`. The recall then waits for this very read, and is repeated.
    pub fn admit_into_stuck_recall(&mut self, own: FileUse, writebacks: u64) -> bool {
        let is_stuck = self.is_recalling && self.writebacks == writebacks;
        if is_stuck {
            self.pages = self.pages.max(own);
        }
        is_stuck
    }

    pub fn begin_recall(&mut self) {
        (self.pages, self.is_recalling) = (FileUse::None, true);
    }

    pub fn end_recall(&mut self) {
        self.is_recalling = false;
    }
}
