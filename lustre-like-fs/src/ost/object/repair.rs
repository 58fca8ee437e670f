//! What an object does when its copies are compared and repaired. Nothing here trusts its checksums.

use super::{ChangeOrder, Object, ObjectMetadata, PLACEHOLDER};
use crate::model::{BLOCK, checksum};
use crate::ost::volume::StoredFile;
use crate::ost::watchdog::SyscallKind;
use crate::ost::{ObjectError, summary};
use crate::peers::Buffer;
use crate::rpc::{BlockChecksums, ExtentSummary};
use bytes::Bytes;
use rangemap::RangeSet;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::ops::Range;

/// So many blocks are read at a time, to find the zeros among them.
const RELEASE_BLOCKS: u64 = 256;

/// For a filesystem without FIEMAP: adds the data in `range` to what this daemon has `allocated`.
fn infer_extents(
    data: &dyn StoredFile,
    mut allocated: RangeSet<u64>,
    range: &Range<u64>,
) -> Result<RangeSet<u64>, Errno> {
    let (stat, mut end) = (data.stat()?, range.start);
    if allocated.is_empty() && stat.length > 0 && stat.blocks * 512 >= stat.length {
        allocated.insert(0..stat.length);
    }
    while let Some(start) = data.find(SeekFrom::Data(end))?.filter(|start| *start < range.end) {
        end = data.find(SeekFrom::Hole(start))?.unwrap_or(start).max(start + 1);
        allocated.insert(start..end);
    }
    Ok(allocated)
}

impl Object {
    pub async fn length(&self) -> u64 {
        self.state.read().await.length
    }

    /// Describes `wanted`, which are whole blocks.
    pub async fn summarize(&self, wanted: Range<u64>) -> Result<ExtentSummary, ObjectError> {
        let state = self.state.read().await;
        let blocks = checksum::blocks(&(wanted.start..wanted.end.min(state.length).max(wanted.start)));
        let mut found = self.describe(&state, &blocks).await.unwrap_or_default();
        // Read block by block, so that a bad sector does not make its neighbours unreadable.
        for block in blocks.clone().skip(found.len()) {
            let unreadable = |_| vec![BlockChecksums { is_unreadable: true, ..BlockChecksums::default() }];
            found.extend(self.describe(&state, &(block..block + 1)).await.unwrap_or_else(unreadable));
        }
        for ((block, found), stored) in
            blocks.clone().zip(&mut found).zip(self.stored_checksums(&blocks).await?)
        {
            found.stored = state.expected_checksum(block, stored, found.actual);
        }
        let next_data = match self.data.stat()?.length < state.length {
            true => Some(wanted.end),
            false => self.next_used(wanted.end / BLOCK).await?.map(|block| block * BLOCK),
        };
        let next_data = next_data.filter(|next| *next < state.length);
        Ok(ExtentSummary {
            length: Some(state.length),
            next_data,
            stamp: self.stamp(),
            is_same: false,
            blocks: found,
        })
    }

    async fn describe(
        &self,
        state: &ObjectMetadata,
        blocks: &Range<u64>,
    ) -> Result<Vec<BlockChecksums>, ObjectError> {
        if blocks.is_empty() {
            return Ok(Vec::new());
        }
        let buffer = Buffer::heap(((blocks.end - blocks.start) * BLOCK) as usize);
        let (buffer, _) = self.read_blocks(state, blocks, buffer).await?;
        Ok(buffer.chunks(BLOCK as usize).map(summary::describe).collect())
    }

    /// The first block from `start` on that has data or a checksum.
    pub(super) async fn next_used(&self, start: u64) -> Result<Option<u64>, ObjectError> {
        let position = crate::ost::header::position;
        let data = self.seek_in(&self.data, SeekFrom::Data(start * BLOCK)).await?;
        let stored = self.seek_in(&self.checksums, SeekFrom::Data(position(start))).await?;
        Ok(stored
            .map(|offset| (offset - position(0)) / 4)
            .into_iter()
            .chain(data.map(|offset| offset / BLOCK))
            .min())
    }

    /// The parts of `range` that have space of their own, as far as the filesystem tells.
    pub async fn allocation(&self, range: Range<u64>) -> Result<Vec<Range<u64>>, ObjectError> {
        let remembered = self.allocated.lock().clone();
        self.allocation_assuming(range, remembered).await
    }

    /// If the filesystem does not tell, `assumed` counts as allocated, besides the data.
    async fn allocation_assuming(
        &self,
        range: Range<u64>,
        assumed: RangeSet<u64>,
    ) -> Result<Vec<Range<u64>>, ObjectError> {
        let data = self.data.clone();
        let look = move || {
            let range = range.start..data.own_end()?.clamp(range.start, range.end);
            let extents = data.extents(range.clone())?;
            Ok((extents.map_or_else(|| infer_extents(&*data, assumed, &range), Ok)?, range))
        };
        let (extents, range) = self.disk.run_as(SyscallKind::Long, look).await?;
        let inside =
            extents.into_iter().map(|extent| extent.start.max(range.start)..extent.end.min(range.end));
        Ok(inside.filter(|extent| !extent.is_empty()).collect())
    }

    /// Overwrites whole blocks. It sets no write intent: recovery after a crash would then recompute checksums, and hide corruption in nearby blocks.
    pub async fn restore(
        &self,
        offset: u64,
        bytes: Bytes,
        checksums: Vec<u32>,
        time: i64,
        is_current: bool,
    ) -> Result<(), ObjectError> {
        let (mut state, end) = (self.state.write().await, offset + bytes.len() as u64);
        if !offset.is_multiple_of(BLOCK) || (!end.is_multiple_of(BLOCK) && end < state.length) {
            return Err(Errno::INVAL.into());
        }
        state.version += 1;
        if is_current {
            state.repaired_version = state.version;
        }
        self.note(&mut state, ChangeOrder { time, sequence: 0 });
        // Restore the length of a data file that was cut short, so that its holes read as holes again. Checksums tell holes from lost data.
        let has_checksums =
            self.checksums.stat()?.length >= crate::ost::header::position(state.length.div_ceil(BLOCK));
        if has_checksums && self.data.stat()?.length < state.length {
            self.set_lengths(state.length).await?;
        }
        state.note_growth(end);
        state.note_written(offset..end);
        self.disk.write(&self.data, offset, bytes).await?;
        state.length = state.length.max(end);
        self.store_checksums(offset / BLOCK, &checksums).await
    }

    /// Whether a power cut could bring back a bad block of a current copy.
    pub async fn has_unsynced_repair(&self) -> bool {
        let state = self.state.read().await;
        state.repaired_version > state.synced_version
    }

    /// Frees the whole blocks of `range` that read as zeros. No byte and no checksum changes, whatever the range.
    pub async fn release_zeros(&self, range: Range<u64>) -> Result<(), ObjectError> {
        // An earlier daemon may have reserved any part.
        for extent in self.allocation_assuming(range, std::iter::once(0..u64::MAX).collect()).await? {
            let (mut at, last) = (extent.start.div_ceil(BLOCK), extent.end / BLOCK);
            loop {
                let mut state = self.state.write().await;
                let end = last.min(state.length.div_ceil(BLOCK));
                if at >= end {
                    break;
                }
                let data = self.seek_in(&self.data, SeekFrom::Data(at * BLOCK)).await?;
                let first = data.map_or(end, |data| end.min(data / BLOCK));
                let read = first..end.min(first + RELEASE_BLOCKS);
                let mut zeros = RangeSet::from_iter(std::iter::once(at * BLOCK..read.end * BLOCK));
                for (block, found) in read.clone().zip(self.describe(&state, &read).await?) {
                    if found != BlockChecksums::default() {
                        zeros.remove(block * BLOCK..(block + 1) * BLOCK);
                    }
                }
                state.version += 1;
                for hole in zeros {
                    self.allocated.lock().remove(hole.clone());
                    self.fallocate(&self.data, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, hole)
                        .await?;
                }
                at = read.end;
            }
        }
        Ok(())
    }

    /// Like a truncation, but a last block that is corrupt stays so.
    pub async fn resize(&self, length: u64) -> Result<(), ObjectError> {
        while self.recover_step().await?.is_some() {}
        if length == self.length().await {
            return Ok(());
        }
        if self.truncate(length).await.is_err() {
            self.truncate(length / BLOCK * BLOCK).await?;
            self.truncate(length).await?;
            self.mark_lost(length / BLOCK, &[u32::MAX]).await?;
        }
        Ok(())
    }

    /// Gives blocks checksums that they do not match, so that reading them fails. The empty ones get a placeholder. One
    /// with valid older contents keeps those, and gets the complement of their checksum.
    pub async fn mark_lost(&self, first: u64, checksums: &[u32]) -> Result<(), ObjectError> {
        let mut state = self.state.write().await;
        state.version += 1;
        let blocks = first..state.length.div_ceil(BLOCK).clamp(first, first + checksums.len() as u64);
        let mut stored = self.stored_checksums(&blocks).await?;
        for ((block, stored), wanted) in blocks.zip(&mut stored).zip(checksums) {
            let place = block * BLOCK..block * BLOCK + PLACEHOLDER.len() as u64;
            *stored = match self.describe(&state, &(block..block + 1)).await.unwrap_or_default().pop() {
                Some(found) if place.end <= state.length && found == BlockChecksums::default() => {
                    state.note_written(place.clone());
                    self.disk.write(&self.data, place.start, PLACEHOLDER.into()).await?;
                    *wanted
                }
                Some(BlockChecksums { actual, .. }) if [actual, !actual].contains(stored) => !actual,
                _ => *wanted,
            };
        }
        self.store_checksums(first, &stored).await
    }
}
