//! A client's stock of spare files (see `mds::ops::spare`), which it keeps while it quickly writes files too large to be inline.

use super::{CacheAttempt, CacheState};
use crate::cache::records::SizeAndMtime;
use crate::mds::coordinator::RequestTime;
use crate::mds::record::Inode;
use crate::rpc::{INLINE_BYTES_MAX, MetadataCall, MountCreate};
use crate::wire::{Create, MetaRequest, NamespaceOp};
use dlm::Mode;
use std::collections::VecDeque;
use std::time::Duration;

/// Spares are used after this many large files in a row, each within the time after the last.
const RUN_MIN: usize = 8;
const GAP_MAX: Duration = Duration::from_millis(500);
const BATCH_MAX: usize = 64;

#[derive(Default)]
pub struct SpareFiles {
    /// The server has committed these.
    ready: VecDeque<u64>,
    run: usize,
    last_close: Duration,
}

impl CacheState {
    /// Records the size of a file that was written, if it is known. True if more spares are wanted.
    pub fn note_written(&mut self, now: Duration, size: Option<u64>) -> bool {
        let spares = &mut self.spares;
        let continues = size > Some(INLINE_BYTES_MAX) && now < spares.last_close + GAP_MAX;
        (spares.run, spares.last_close) = (if continues { BATCH_MAX.min(spares.run + 1) } else { 0 }, now);
        self.spares_wanted() > 0
    }

    fn spares_wanted(&self) -> usize {
        let SpareFiles { ready, run, .. } = &self.spares;
        if *run >= RUN_MIN && ready.len() <= run / 2 { *run } else { 0 }
    }

    /// Pass the result to [`CacheState::add_spares`] after a flush.
    pub fn create_spares(&mut self, now: RequestTime) -> Vec<Inode> {
        let request =
            MetaRequest { verb: Some(NamespaceOp::Create(Create::default())), ..Default::default() };
        let call = MetadataCall::Make(MountCreate { request, is_spare: true, ..Default::default() });
        // A new inode is locked from the start. That is safe only beside a lock that no new leader has recalled yet.
        let has_lock = self.records.entries.values().any(|entry| entry.caches() && !entry.is_being_revoked);
        let wanted = if has_lock { self.spares_wanted() } else { 0 };
        let create = || match self.execute(now, &call) {
            CacheAttempt::Done(Ok(response)) => self.usable_spare(response.reply.attr?.ino),
            _ => None,
        };
        std::iter::from_fn(create).take(wanted).collect()
    }

    pub fn add_spares(&mut self, committed: &[Inode]) {
        self.spares.ready.extend(committed.iter().map(|inode| inode.ino));
    }

    /// The spare, if it is still locked and its copies are where a new file's might be.
    fn usable_spare(&self, ino: u64) -> Option<Inode> {
        let entry =
            self.records.cached(ino).filter(|entry| entry.mode == Mode::EX && !entry.is_being_revoked)?;
        let inode = entry.inode(ino).filter(|inode| inode.writers == 1)?;
        let (_, nodes) = inode.placed_object(0)?;
        let has_all_copies = nodes.len() == self.servers.len().min(self.copies as usize);
        (has_all_copies && nodes.iter().all(|node| self.servers.contains(node))).then_some(inode)
    }

    /// The spare that this call may take.
    pub(super) fn next_spare(&mut self, call: &MetadataCall) -> Option<Inode> {
        (matches!(call, MetadataCall::Make(_)) && self.spares.run >= RUN_MIN).then_some(())?;
        loop {
            match self.usable_spare(*self.spares.ready.front()?) {
                None => self.spares.ready.pop_front(),
                usable => return usable,
            };
        }
    }

    pub(super) fn spare_taken(&mut self, now: RequestTime) {
        if let Some(ino) = self.spares.ready.pop_front() {
            self.set_extent(ino, Some(SizeAndMtime { size: 0, blocks: 0, mtime: now.wall }));
        }
    }
}
