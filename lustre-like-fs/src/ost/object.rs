//! One open object: a data file and a checksum file, kept consistent across crashes (see [`super::header`]).
//!
//! Invariant: outside the `unverified` ranges the stored checksums are those of what was written, and the header on disk
//! covers every block that was changed since its last sync.

mod repair;
mod sync;
mod write;

use super::ObjectError;
use super::direct::Caching;
use super::disk::DiskIo;
use super::header::{self, HEADER_BYTES, Header, STAMP_AT, TimedStamp};
use super::streams::PageAdvice;
use super::volume::{SharedFile, StoredFile};
use super::watchdog::SyscallKind;
use crate::host::now_ns;
use crate::model::checksum::{self, ZEROS};
use crate::model::{BLOCK, ObjectStat, ObjectState};
use crate::peers::Buffer;
use crate::rpc::{AllocateMode, VersionStamp};
use parking_lot::Mutex;
use rangemap::RangeSet;
use rustix::fs::{FallocateFlags, SeekFrom};
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use tokio::sync::RwLock;

/// A seek reads the checksums of so many blocks at a time.
const SEEK_BLOCKS: u64 = 1024;
/// How a block begins that a rebuild could not fill. Zeros would pass for an interrupted write into a hole.
const PLACEHOLDER: &[u8] = b"\x89SSI:lost\xfe";
static PLACEHOLDER_CHECKSUM: LazyLock<u32> = LazyLock::new(|| checksum::of_block(PLACEHOLDER));

pub struct Object {
    pub data: SharedFile,
    pub checksums: SharedFile,
    disk: Arc<DiskIo>,
    state: RwLock<ObjectMetadata>,
    /// But for its tag, changed only under the write lock of the `state`, and read without waiting for it.
    stamp: Mutex<VersionStamp>,
    stamp_writer: Arc<sync::StampWriter>,
    /// The writes that wait for the lock of the `state`, oldest first.
    queued: Mutex<Vec<write::QueuedWrite>>,
    /// What fallocate(2) has allocated, on a filesystem that does not tell. It looks like a hole until it is written.
    pub allocated: Mutex<RangeSet<u64>>,
}

/// The time and sequence number that the primary gives a change.
#[derive(Clone, Copy, Default)]
pub struct ChangeOrder {
    /// The change's time; 0: now.
    pub time: i64,
    /// 0 for a repair, which makes the copy no newer, and from a primary of format 2.
    pub sequence: u64,
}

#[derive(Default)]
struct ObjectMetadata {
    length: u64,
    header: Header,
    /// Blocks whose checksums have to be recomputed from the data, after a crash or a failed write.
    unverified: Vec<Range<u64>>,
    /// Counts the object's changes.
    version: u64,
    synced_version: u64,
    /// The version of the latest repair of a current copy.
    repaired_version: u64,
    /// All changes between these two versions were overwrites within the write intent.
    overwrites: Range<u64>,
    /// The data file is durable up to this version, perhaps without its checksums.
    data_synced_version: u64,
    /// The version at the start of the latest sync, and the lowest offset changed since.
    sync_started: (u64, u64),
    /// How often the write intent was set. From the second time on, fsync does not clear it; otherwise a database would cause two syncs per commit.
    intents: u32,
    /// The exact time of the last change, until it is stored. The filesystem's own stamps have the length of a clock tick.
    changed_at: Option<i64>,
    /// The time of the last change, once it is stored.
    mtime: i64,
    /// The stamp in the checksum file; the next field has the one that is durable.
    written_stamp: TimedStamp,
    synced_stamp: TimedStamp,
    /// Counts the [`ChangeOrder`]s with a sequence number.
    marks: u64,
    /// A sync has failed and data may be lost. The kernel reports that only once.
    sync_error: Option<ObjectError>,
    /// On a filesystem that allocates on speculation: what the file has grown by, without a write, since it was last counted.
    gaps: Option<RangeSet<u64>>,
}

impl ObjectMetadata {
    fn is_verified(&self, block: u64) -> bool {
        !self.unverified.iter().any(|range| range.contains(&block))
    }

    /// The checksum that a block has to match. If the stored one is in doubt, any contents are right, except those
    /// that [`Object::mark_lost`] has left.
    fn expected_checksum(&self, block: u64, stored: u32, actual: u32) -> u32 {
        let is_marked_lost = actual == *PLACEHOLDER_CHECKSUM || stored == !actual;
        if self.is_verified(block) || is_marked_lost { stored } else { actual }
    }

    /// To be called before the length grows to `end`.
    fn note_growth(&mut self, end: u64) {
        if let Some(gaps) = self.gaps.as_mut().filter(|_| self.length < end) {
            gaps.insert(self.length..end);
        }
    }

    /// To be called for each write of the data file, also for one that has failed.
    fn note_written(&mut self, range: Range<u64>) {
        self.gaps.iter_mut().filter(|_| !range.is_empty()).for_each(|gaps| gaps.remove(range.clone()));
    }

    fn changed_from(&mut self, offset: u64) {
        self.version += 1;
        self.sync_started.1 = self.sync_started.1.min(offset);
        self.changed_at = Some(now_ns());
    }
}

/// The result of a read.
pub struct ReadResult {
    pub buffer: Buffer,
    pub range: Range<usize>,
    pub checksums: Vec<u32>,
}

impl Object {
    /// Finds out what a crash may have left inconsistent. Blocks.
    pub fn load(data: SharedFile, checksums: SharedFile, disk: Arc<DiskIo>) -> Result<Object, ObjectError> {
        let (stat, cached) = (data.stat()?, read_header(&*checksums)?);
        // A sync may have failed while the object was last open, so drop cached pages, which may hold data that the disk lacks.
        if !cached.intent.is_empty() || stat.length > cached.stable_length {
            [&data, &checksums].into_iter().for_each(|file| file.drop_cache());
        }
        let (header, mut bytes) = (read_header(&*checksums)?, [0; HEADER_BYTES]);
        checksums.read_fully(STAMP_AT, &mut bytes)?;
        let (stable, timed) = (
            header.stable_length,
            TimedStamp::decode(&bytes).unwrap_or(TimedStamp { stamp: VersionStamp::unreadable(), mtime: 0 }),
        );
        // If synced bytes are gone, reading them fails.
        let length = stat.length.max(stable);
        let end = length.div_ceil(BLOCK);
        if checksums.stat()?.length > header::position(end) {
            checksums.resize(header::position(end))?;
        }
        let mut first = stable.div_ceil(BLOCK);
        if !stable.is_multiple_of(BLOCK) {
            let (mut stored, mut tail) = ([0; 4], ZEROS);
            checksums.read_fully(header::position(first - 1), &mut stored)?;
            if length > stable || u32::from_le_bytes(stored) != header.tail {
                data.read_fully((first - 1) * BLOCK, &mut tail[..(stable % BLOCK) as usize])?;
                first -= u64::from(checksum::of_block(&tail) == header.tail);
            }
        }
        let mut unverified = vec![header.intent.start..header.intent.end.min(end), first..end];
        unverified.retain(|blocks| !blocks.is_empty());
        let version = u64::from(stable == 0 || !unverified.is_empty());
        let stamp =
            Mutex::new(VersionStamp { is_changed: timed.stamp.is_changed || version > 0, ..timed.stamp });
        let state = RwLock::new(ObjectMetadata {
            length,
            header,
            unverified,
            version,
            changed_at: (timed.mtime > stat.mtime).then_some(timed.mtime),
            mtime: timed.mtime,
            written_stamp: timed,
            synced_stamp: timed,
            gaps: data.speculates().then(RangeSet::new),
            ..ObjectMetadata::default()
        });
        Ok(Object {
            data,
            checksums,
            disk,
            state,
            stamp,
            stamp_writer: Arc::default(),
            queued: Mutex::default(),
            allocated: Mutex::default(),
        })
    }

    pub fn stamp(&self) -> VersionStamp {
        *self.stamp.lock()
    }

    /// Reads `wanted`, as far as the object reaches, into a buffer with room for all blocks that it touches. Whole blocks
    /// come with their stored checksums, for the client to verify. Partial ones are verified here.
    pub async fn read(
        &self,
        wanted: Range<u64>,
        buffer: Buffer,
        caching: Caching,
    ) -> Result<ReadResult, ObjectError> {
        let state = self.state.read().await;
        let wanted = wanted.start..wanted.end.min(state.length);
        if wanted.is_empty() {
            return Ok(ReadResult { buffer, range: 0..0, checksums: Vec::new() });
        }
        let blocks = checksum::blocks(&wanted);
        let (buffer, length) = self.read_blocks_as(caching, &state, &blocks, buffer).await?;
        let mut checksums = self.stored_checksums(&blocks).await?;
        let range = (wanted.start % BLOCK) as usize..(wanted.end - blocks.start * BLOCK) as usize;
        for (index, bytes) in buffer[..length].chunks(BLOCK as usize).enumerate() {
            let (block, start) = (blocks.start + index as u64, index * BLOCK as usize);
            let part = &buffer[range.start.max(start)..range.end.min(start + bytes.len())];
            if part.len() < bytes.len() || !state.is_verified(block) {
                verify(&state, block, bytes, checksums[index])?;
                checksums[index] = checksum::of_block(part);
            }
        }
        Ok(ReadResult { buffer, range, checksums })
    }

    /// Passes the advice to the kernel. The next sync reports a failed write-back.
    pub async fn advise(&self, advice: PageAdvice, caching: Caching) -> Result<(), ObjectError> {
        if advice == PageAdvice::default() || caching == Caching::Bypass {
            return Ok(());
        }
        let data = self.data.clone();
        let calls = move || {
            advice.write_back.into_iter().for_each(|range| data.start_write_back(range));
            advice.free.into_iter().for_each(|range| data.free_pages(range));
            Ok(())
        };
        self.disk.run(calls).await
    }

    pub async fn truncate(&self, length: u64) -> Result<(), ObjectError> {
        let mut state = self.state.write().await;
        let (block, kept) = (length / BLOCK, (length % BLOCK) as usize);
        let mut tail = Vec::new();
        if length < state.length && kept > 0 {
            tail.push(checksum::of_block(&self.verified_block(&state, block).await?[..kept]));
        }
        if length < state.header.stable_length {
            let header = state.header.stable_below(length);
            self.store_header_durably(&mut state, header).await?;
        }
        state.changed_from(length);
        state.note_growth(length);
        self.set_lengths(length).await?;
        state.length = length;
        if length == 0 {
            state.sync_error = None;
        }
        self.store_checksums(block, &tail).await.inspect_err(|_| state.unverified.push(block..block + 1))
    }

    /// fallocate(2) of a range that is not empty.
    pub async fn allocate(&self, mode: AllocateMode, range: Range<u64>) -> Result<(), ObjectError> {
        let mut state = self.state.write().await;
        if mode == AllocateMode::PunchHole {
            return self.punch(&mut state, range).await;
        }
        let length = state.length;
        state.changed_from(length);
        // Speculative blocks before the range can be told from allocated ones only until now.
        state.note_growth(range.start);
        if state.gaps.as_ref().is_some_and(|gaps| !gaps.is_empty()) {
            self.count_own_blocks(&mut state).await?;
        }
        // The size is set afterwards: a failed call may have allocated a part.
        self.fallocate(&self.data, FallocateFlags::KEEP_SIZE, range.clone()).await?;
        if self.extents(range.start..range.start + 1).await?.is_none() {
            self.allocated.lock().insert(range.clone());
        }
        if mode == AllocateMode::Extend && range.end > length {
            self.set_lengths(range.end).await?;
            state.length = range.end;
        }
        Ok(())
    }

    async fn punch(&self, state: &mut ObjectMetadata, range: Range<u64>) -> Result<(), ObjectError> {
        let start = range.start.next_multiple_of(BLOCK).min(range.end);
        let whole = start..(range.end / BLOCK * BLOCK).max(start);
        if !whole.is_empty() {
            let (blocks, punch) =
                (checksum::blocks(&whole), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
            self.begin_change(state, &whole).await?;
            self.allocated.lock().remove(whole.clone());
            state.unverified.push(blocks.clone());
            self.fallocate(&self.data, punch, whole.clone()).await?;
            self.fallocate(
                &self.checksums,
                punch,
                header::position(blocks.start)..header::position(blocks.end),
            )
            .await?;
            state.unverified.pop();
        }
        for edge in [range.start..whole.start, whole.end..range.end] {
            let zeros = &ZEROS[..edge.end.min(state.length).saturating_sub(edge.start) as usize];
            // Writing zeros into a hole would allocate a block that no quota has been charged for.
            let (at, block) = ((edge.start % BLOCK) as usize, edge.start / BLOCK);
            if !zeros.is_empty()
                && !self.verified_block(state, block).await.is_ok_and(|old| old[at..].starts_with(zeros))
            {
                let write = write::BlockWrite {
                    offset: edge.start,
                    bytes: zeros.into(),
                    checksums: vec![0],
                    caching: Caching::Keep,
                };
                self.write_locked(state, write).await?;
            }
        }
        Ok(())
    }

    /// SEEK_DATA or SEEK_HOLE; `None` if there is none before the end.
    pub async fn seek(&self, from: SeekFrom) -> Result<Option<u64>, ObjectError> {
        let state = self.state.read().await;
        if self.data.stat()?.length < state.length {
            return Err(ObjectError::Truncated);
        }
        // A block that this copy has lost is a hole of the data file too, but must be read so that it gives its error.
        let mut found = self.seek_in(&self.data, from).await?;
        if let SeekFrom::Data(start) = from {
            let end = found.map_or(state.length.div_ceil(BLOCK), |data| data / BLOCK);
            let lost = self.first_with_checksum(start / BLOCK..end).await?;
            return Ok(lost.map(|block| start.max(block * BLOCK)).filter(|at| *at < state.length).or(found));
        }
        while let Some(hole) = found.filter(|hole| *hole < state.length) {
            let blocks = hole / BLOCK..state.length.div_ceil(BLOCK).min(hole / BLOCK + SEEK_BLOCKS);
            let lost =
                self.stored_checksums(&blocks).await?.iter().take_while(|sum| **sum != 0).count() as u64;
            if lost == 0 {
                break;
            }
            let next = state.length.min((blocks.start + lost) * BLOCK);
            found = self.seek_in(&self.data, SeekFrom::Hole(next)).await?.or(Some(next));
        }
        Ok(found)
    }

    /// The first of `blocks` whose checksum is not that of zeros.
    async fn first_with_checksum(&self, mut blocks: Range<u64>) -> Result<Option<u64>, ObjectError> {
        while !blocks.is_empty() {
            let from = SeekFrom::Data(header::position(blocks.start));
            let Some(stored) = self.seek_in(&self.checksums, from).await? else { break };
            let first = blocks.end.min((stored - header::position(0)) / 4);
            let page = first..blocks.end.min(first + SEEK_BLOCKS);
            if let Some(index) = self.stored_checksums(&page).await?.iter().position(|sum| *sum != 0) {
                return Ok(Some(first + index as u64));
            }
            blocks.start = page.end;
        }
        Ok(None)
    }

    pub async fn stat(&self, stripe: u32) -> Result<ObjectStat, ObjectError> {
        let mut state = self.state.write().await;
        let own_blocks = self.count_own_blocks(&mut state).await?;
        self.store_time(&mut state).await?;
        let stat = self.data.stat()?;
        Ok(ObjectStat {
            stripe,
            state: ObjectState::Present.into(),
            length: state.length,
            blocks: own_blocks.unwrap_or(stat.blocks),
            mtime: stat.mtime,
        })
    }

    /// `None` if the filesystem's own count is right.
    async fn count_own_blocks(&self, state: &mut ObjectMetadata) -> Result<Option<u64>, ObjectError> {
        let Some(gaps) = state.gaps.as_mut().map(|gaps| Vec::from_iter(std::mem::take(gaps))) else {
            return Ok(None);
        };
        if !gaps.is_empty() && state.changed_at.is_none() {
            state.changed_at = Some(self.data.stat()?.mtime);
        }
        let data = self.data.clone();
        self.disk.run_gathered(SyscallKind::Long, move || Ok(Some(data.own_blocks(&gaps)?))).await
    }

    /// Records the time and sequence number of a change other than a write.
    pub async fn mark(&self, mark: ChangeOrder) {
        self.note(&mut *self.state.write().await, mark);
    }

    fn note(&self, state: &mut ObjectMetadata, ChangeOrder { time, sequence }: ChangeOrder) {
        if time != 0 {
            state.changed_at = Some(time);
        }
        if sequence != 0 {
            let mut stamp = self.stamp.lock();
            (stamp.sequence, stamp.is_changed) = (stamp.sequence.max(sequence), true);
            stamp.is_unreadable = false;
            state.marks += 1;
        }
    }

    /// Stores the time of the last change, so that it outlasts this daemon.
    pub async fn keep_time(&self) -> Result<(), ObjectError> {
        self.store_time(&mut *self.state.write().await).await
    }

    async fn store_time(&self, state: &mut ObjectMetadata) -> Result<(), ObjectError> {
        if let Some(at) = state.changed_at.take() {
            state.mtime = at;
            let data = self.data.clone();
            self.disk.run_gathered(SyscallKind::Transfer, move || Ok(data.set_mtime(at)?)).await?;
        }
        Ok(())
    }

    async fn begin_change(&self, state: &mut ObjectMetadata, range: &Range<u64>) -> Result<(), ObjectError> {
        if let Some(header) = state.header.covering(range) {
            state.intents = state.intents.saturating_add(state.header.intent.is_empty().into());
            self.store_header_durably(state, header).await?;
        }
        state.changed_from(range.start);
        Ok(())
    }

    async fn store_header_durably(
        &self,
        state: &mut ObjectMetadata,
        header: Header,
    ) -> Result<(), ObjectError> {
        let (file, bytes) = (self.checksums.clone(), header.encode());
        self.disk.sync(move || file.write_durably(0, &bytes)).await?;
        state.header = header;
        Ok(())
    }

    /// By how much filling `range` would raise the object's usage. Speculative blocks are no part of that yet.
    pub async fn unallocated(&self, range: Range<u64>) -> Result<u64, ObjectError> {
        self.count_own_blocks(&mut *self.state.write().await).await?;
        let data = self.data.clone();
        let end = self.disk.run(move || Ok(data.own_end()?)).await?.clamp(range.start, range.end);
        let within = if range.start < end { self.space_for(range.start..end).await? } else { 0 };
        Ok(within + (range.end - end))
    }

    /// The space that filling `range` takes, at most.
    pub async fn space_for(&self, range: Range<u64>) -> Result<u64, ObjectError> {
        if let Some(extents) = self.extents(range.clone()).await? {
            return Ok(extents.gaps(&range).map(|gap| gap.end - gap.start).sum());
        }
        let hole = self.seek_in(&self.data, SeekFrom::Hole(range.start)).await?.unwrap_or(range.start);
        // An earlier daemon's allocations show only in the number of blocks, which also counts those beyond the end.
        let (stat, allocated) = (self.data.stat()?, self.allocated.lock());
        let is_allocated =
            allocated.is_empty() && range.end <= stat.length && stat.blocks * 512 >= stat.length;
        if is_allocated || hole >= range.end {
            return Ok(0);
        }
        Ok(allocated.gaps(&(hole..range.end)).map(|gap| gap.end - gap.start).sum())
    }

    async fn extents(&self, range: Range<u64>) -> Result<Option<RangeSet<u64>>, ObjectError> {
        let data = self.data.clone();
        self.disk.run(move || Ok(data.extents(range)?)).await
    }

    /// A block's contents, padded with zeros.
    async fn verified_block(&self, state: &ObjectMetadata, block: u64) -> Result<Buffer, ObjectError> {
        let (buffer, blocks) = (Buffer::heap(BLOCK as usize), block..block + 1);
        if block * BLOCK >= state.length {
            return Ok(buffer);
        }
        let (buffer, _) = self.read_blocks(state, &blocks, buffer).await?;
        verify(state, block, &buffer, self.stored_checksums(&blocks).await?[0])?;
        Ok(buffer)
    }

    async fn read_blocks(
        &self,
        state: &ObjectMetadata,
        blocks: &Range<u64>,
        buffer: Buffer,
    ) -> Result<(Buffer, usize), ObjectError> {
        self.read_blocks_as(Caching::Keep, state, blocks, buffer).await
    }

    async fn read_blocks_as(
        &self,
        caching: Caching,
        state: &ObjectMetadata,
        blocks: &Range<u64>,
        buffer: Buffer,
    ) -> Result<(Buffer, usize), ObjectError> {
        let length = (state.length.min(blocks.end * BLOCK) - blocks.start * BLOCK) as usize;
        let (buffer, read) = match caching {
            Caching::Keep => self.disk.read(&self.data, blocks.start * BLOCK, buffer, length).await?,
            Caching::Bypass => {
                Box::pin(self.disk.read_directly(&self.data, blocks.start * BLOCK, buffer, length)).await?
            }
        };
        if read == length { Ok((buffer, length)) } else { Err(ObjectError::Truncated) }
    }

    async fn stored_checksums(&self, blocks: &Range<u64>) -> Result<Vec<u32>, ObjectError> {
        let length = (blocks.end - blocks.start) as usize * 4;
        let (bytes, _) = self
            .disk
            .read(&self.checksums, header::position(blocks.start), Buffer::heap(length), length)
            .await?;
        Ok(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect())
    }

    async fn store_checksums(&self, first: u64, checksums: &[u32]) -> Result<(), ObjectError> {
        self.disk
            .write(&self.checksums, header::position(first), header::encode_checksums(checksums).into())
            .await
    }

    async fn set_lengths(&self, length: u64) -> Result<(), ObjectError> {
        if length < u64::MAX {
            self.allocated.lock().remove(length..u64::MAX);
        }
        let (data, checksums) = (self.data.clone(), self.checksums.clone());
        let end = header::position(length.div_ceil(BLOCK));
        self.disk
            .run_as(SyscallKind::Long, move || {
                Ok(data.resize(length).and_then(|()| checksums.resize(end))?)
            })
            .await
    }

    async fn fallocate(
        &self,
        file: &SharedFile,
        flags: FallocateFlags,
        range: Range<u64>,
    ) -> Result<(), ObjectError> {
        let file = file.clone();
        self.disk.run_as(SyscallKind::Long, move || Ok(file.allocate(flags, range)?)).await
    }

    async fn seek_in(&self, file: &SharedFile, from: SeekFrom) -> Result<Option<u64>, ObjectError> {
        let file = file.clone();
        self.disk.run(move || Ok(file.find(from)?)).await
    }
}

/// Reads the header of a checksum file. Blocks.
pub fn read_header(checksums: &dyn StoredFile) -> Result<Header, ObjectError> {
    let mut bytes = [0; HEADER_BYTES];
    checksums.read_fully(0, &mut bytes)?;
    Header::decode(&bytes).ok_or(ObjectError::BadHeader)
}

fn verify(state: &ObjectMetadata, block: u64, bytes: &[u8], stored: u32) -> Result<(), ObjectError> {
    let actual = checksum::of_block(bytes);
    if state.expected_checksum(block, stored, actual) != actual {
        Err(ObjectError::Corrupt(block))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
