//! Tells when a file's cached count of blocks has to be fetched from the stores.
//!
//! The cache counts the blocks that a write adds at the end. Only the stores know how much of a hole or of allocated
//! space it has filled. Asking them means storing the buffers, so only a `stat` after an `fsync` or a `close` does.

use super::CacheState;
use crate::cache::records::BlockCount;
use crate::model::{Attr, BLOCK};
use std::ops::Range;

/// Whether the attributes before a write tell how many blocks it adds.
pub(super) fn is_countable(&Attr { size, blocks, .. }: &Attr, written: &Range<u64>) -> bool {
    let may_meet_hole = written.start > size || (written.start < size && blocks * 512 < size);
    let may_meet_allocation = written.end > size && blocks * 512 > size.next_multiple_of(BLOCK);
    !may_meet_hole && !may_meet_allocation
}

impl CacheState {
    /// For an `fsync` or a `close`. True if the kernel has to drop the attributes, which may have a guess.
    pub fn demand_block_count(&mut self, ino: u64) -> bool {
        let entry = self.records.entries.get_mut(&ino).filter(|entry| entry.extent.is_some());
        let guessed = entry.filter(|entry| entry.block_count == BlockCount::Guessed);
        guessed.map(|entry| entry.block_count = BlockCount::Due).is_some()
    }

    /// If the count is due, the version to pass to [`CacheState::note_block_count`].
    pub fn due_block_count(&self, ino: u64) -> Option<u64> {
        let entry = self.records.cached(ino).filter(|entry| entry.extent.is_some())?;
        (entry.block_count == BlockCount::Due).then_some(entry.extent_version)
    }

    /// Takes the stores' count. It stays a guess if they have not answered, or if the file has changed since `version`.
    pub fn note_block_count(&mut self, ino: u64, version: u64, blocks: Option<u64>) {
        let Some(entry) = self.records.entries.get_mut(&ino) else { return };
        match entry.extent.as_mut().zip(blocks).filter(|_| entry.extent_version == version) {
            Some((extent, blocks)) => (extent.blocks, entry.block_count) = (blocks, BlockCount::Counted),
            None => entry.block_count = BlockCount::Guessed,
        }
    }
}
