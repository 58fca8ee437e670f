//! One open object: a data file and a checksum file, kept consistent across crashes (see [`super::header`]).
//!
//! Invariant: outside the `unverified` ranges the stored checksums are those of what was written, and the header on disk
//! covers every block that was changed since its last sync.

use super::disk::{Disk, read_fully};
use super::header::{self, HEADER_BYTES, Header};
use super::{Fault, space};
use crate::buffers::Buffer;
use crate::checksum::{self, BLOCK, ZEROS};
use crate::clock::now_ns;
use crate::rpc::{AllocateMode, ObjectStat, ObjectState};
use bytes::Bytes;
use rustix::fs::{FallocateFlags, SeekFrom, Timespec, Timestamps};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::File;
use std::io::IoSlice;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use tokio::sync::RwLock;

const NANOS: i64 = 1_000_000_000;
/// Blocks whose checksums are recomputed in one step.
const RECOVERY_BLOCKS: u64 = 256;

pub struct Object {
    pub data: Arc<File>,
    pub checksums: Arc<File>,
    disk: Arc<Disk>,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    length: u64,
    header: Header,
    /// Blocks whose checksums have to be recomputed from the data, after a crash or a failed write.
    unverified: Vec<Range<u64>>,
    /// Counts changes.
    version: u64,
    synced_version: u64,
    /// The version at the start of the latest sync, and the lowest offset changed since.
    sync_started: (u64, u64),
    /// How often the intent was set. From the second time on fsync leaves it, or a database would sync twice per commit.
    intents: u32,
    /// The exact time of the last change, until it is stored. The filesystem's own stamps have the length of a clock tick.
    changed_at: Option<i64>,
    /// A sync has failed and data may be lost. The kernel reports that only once.
    sync_error: Option<Fault>,
}

impl State {
    fn is_verified(&self, block: u64) -> bool {
        !self.unverified.iter().any(|range| range.contains(&block))
    }

    fn changed_from(&mut self, offset: u64) {
        self.version += 1;
        self.sync_started.1 = self.sync_started.1.min(offset);
        self.changed_at = Some(now_ns());
    }
}

/// An object at the start of a sync.
pub struct Snapshot {
    version: u64,
    /// The header that holds once the sync has ended; `None` while checksums are being recomputed.
    header: Option<Header>,
    pub is_dirty: bool,
    /// Its directory entries may not be durable.
    pub is_new: bool,
}

/// The result of a read.
pub struct Data {
    pub buffer: Buffer,
    pub range: Range<usize>,
    pub checksums: Vec<u32>,
}

impl Object {
    /// Finds out what a crash may have left inconsistent. Blocks.
    pub fn load(data: File, checksums: File, disk: Arc<Disk>) -> Result<Object, Fault> {
        let header = read_header(&checksums)?;
        let stable = header.stable_length;
        // If synced bytes are gone, reading them fails.
        let length = data.metadata()?.len().max(stable);
        let end = length.div_ceil(BLOCK);
        if checksums.metadata()?.len() > header::position(end) {
            checksums.set_len(header::position(end))?;
        }
        let mut first = stable.div_ceil(BLOCK);
        if !stable.is_multiple_of(BLOCK) {
            let (mut stored, mut tail) = ([0; 4], ZEROS);
            read_fully(&checksums, header::position(first - 1), &mut stored)?;
            if length > stable || u32::from_le_bytes(stored) != header.tail {
                read_fully(&data, (first - 1) * BLOCK, &mut tail[..(stable % BLOCK) as usize])?;
                first -= u64::from(checksum::of_block(&tail) == header.tail);
            }
        }
        let mut unverified = vec![header.intent.start..header.intent.end.min(end), first..end];
        unverified.retain(|blocks| !blocks.is_empty());
        let version = u64::from(stable == 0 || !unverified.is_empty());
        let state = RwLock::new(State { length, header, unverified, version, ..State::default() });
        Ok(Object { data: Arc::new(data), checksums: Arc::new(checksums), disk, state })
    }

    /// Reads `wanted`, as far as the object reaches, into a buffer with room for all blocks that it touches. Whole blocks
    /// come with their stored checksums, for the client to verify. Partial ones are verified here.
    pub async fn read(&self, wanted: Range<u64>, buffer: Buffer) -> Result<Data, Fault> {
        let state = self.state.read().await;
        let wanted = wanted.start..wanted.end.min(state.length);
        if wanted.is_empty() {
            return Ok(Data { buffer, range: 0..0, checksums: Vec::new() });
        }
        let blocks = checksum::blocks(&wanted);
        let (buffer, length) = self.read_blocks(&state, &blocks, buffer).await?;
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
        Ok(Data { buffer, range, checksums })
    }

    /// Writes `bytes`, which are not empty and have these `checksums` (see [`checksum::of_range`]).
    /// `time` is that of the change, or 0 for now. Returns the space that objects may still use.
    pub async fn write(
        &self,
        offset: u64,
        bytes: Bytes,
        checksums: Vec<u32>,
        time: i64,
    ) -> Result<u64, Fault> {
        let mut state = self.state.write().await;
        let (usable, earlier) =
            (self.check_space(offset..offset + bytes.len() as u64).await?, state.changed_at);
        self.write_locked(&mut state, offset, bytes, checksums).await?;
        if time != 0 {
            state.changed_at = earlier.max(Some(time));
        }
        Ok(usable)
    }

    async fn write_locked(
        &self,
        state: &mut State,
        offset: u64,
        bytes: Bytes,
        mut checksums: Vec<u32>,
    ) -> Result<(), Fault> {
        let range = offset..offset + bytes.len() as u64;
        let blocks = checksum::blocks(&range);
        for block in [blocks.start, blocks.end - 1].into_iter().take(checksums.len()) {
            let start = block * BLOCK;
            let part = range.start.max(start)..range.end.min(start + BLOCK);
            if part.start > start || part.end < state.length.min(start + BLOCK) {
                let mut merged = self.verified_block(state, block).await?;
                merged[(part.start - start) as usize..(part.end - start) as usize]
                    .copy_from_slice(&bytes[(part.start - offset) as usize..(part.end - offset) as usize]);
                checksums[(block - blocks.start) as usize] = checksum::of_block(&merged);
            }
        }
        self.begin_change(state, &range).await?;
        let (data, stored) = tokio::join!(
            self.disk.write(&self.data, offset, bytes),
            self.store_checksums(blocks.start, &checksums)
        );
        if let Err(fault) = data.and(stored) {
            // What was added is taken back. What was overwritten is in an unknown state.
            state.unverified.push(blocks.start..blocks.end.min(state.length.div_ceil(BLOCK)));
            self.set_lengths(state.length).await?;
            return Err(fault);
        }
        state.length = state.length.max(range.end);
        Ok(())
    }

    pub async fn truncate(&self, length: u64) -> Result<(), Fault> {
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
        self.set_lengths(length).await?;
        state.length = length;
        if length == 0 {
            state.sync_error = None;
        }
        self.store_checksums(block, &tail).await.inspect_err(|_| state.unverified.push(block..block + 1))
    }

    /// fallocate(2) of a range that is not empty.
    pub async fn allocate(&self, mode: AllocateMode, range: Range<u64>) -> Result<(), Fault> {
        let mut state = self.state.write().await;
        if mode == AllocateMode::PunchHole {
            return self.punch(&mut state, range).await;
        }
        self.check_space(range.clone()).await?;
        let length = state.length;
        state.changed_from(length);
        // The size is set afterwards: a failed call may have allocated a part.
        self.fallocate(&self.data, FallocateFlags::KEEP_SIZE, range.clone()).await?;
        if mode == AllocateMode::Extend && range.end > length {
            self.set_lengths(range.end).await?;
            state.length = range.end;
        }
        Ok(())
    }

    async fn punch(&self, state: &mut State, range: Range<u64>) -> Result<(), Fault> {
        let start = range.start.next_multiple_of(BLOCK).min(range.end);
        let whole = start..(range.end / BLOCK * BLOCK).max(start);
        if !whole.is_empty() {
            let (blocks, punch) =
                (checksum::blocks(&whole), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
            self.begin_change(state, &whole).await?;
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
            if !zeros.is_empty() {
                self.write_locked(state, edge.start, zeros.into(), vec![0]).await?;
            }
        }
        Ok(())
    }

    /// SEEK_DATA or SEEK_HOLE; `None` if there is none before the end.
    pub async fn seek(&self, from: SeekFrom) -> Result<Option<u64>, Fault> {
        let state = self.state.read().await;
        match self.data.metadata()?.len() < state.length {
            true => Err(Fault::Truncated),
            false => self.seek_in(&self.data, from).await,
        }
    }

    pub async fn stat(&self, stripe: u32) -> Result<ObjectStat, Fault> {
        let mut state = self.state.write().await;
        self.store_time(&mut state).await?;
        let stat = self.data.metadata()?;
        let mtime = stat.mtime().saturating_mul(NANOS).saturating_add(stat.mtime_nsec());
        Ok(ObjectStat {
            stripe,
            state: ObjectState::Present.into(),
            length: state.length,
            blocks: stat.blocks(),
            mtime,
        })
    }

    /// Sets the time of the last change, which all copies share. 0 leaves it.
    pub async fn set_time(&self, time: i64) {
        if time != 0 {
            self.state.write().await.changed_at = Some(time);
        }
    }

    /// Stores the time of the last change, so that it outlasts this daemon.
    pub async fn keep_time(&self) -> Result<(), Fault> {
        self.store_time(&mut *self.state.write().await).await
    }

    async fn store_time(&self, state: &mut State) -> Result<(), Fault> {
        if let Some(at) = state.changed_at.take() {
            let (data, at) =
                (self.data.clone(), Timespec { tv_sec: at.div_euclid(NANOS), tv_nsec: at.rem_euclid(NANOS) });
            self.disk
                .run(move || {
                    Ok(rustix::fs::futimens(data, &Timestamps { last_access: at, last_modification: at })?)
                })
                .await?;
        }
        Ok(())
    }

    /// Recomputes some of the checksums that a crash left in doubt. Returns how many differed; `None` if none are left.
    pub async fn recover_step(&self) -> Result<Option<usize>, Fault> {
        let mut state = self.state.write().await;
        let Some(Range { start, end }) = state.unverified.last().cloned() else { return Ok(None) };
        let end = end.min(state.length.div_ceil(BLOCK));
        let data =
            self.seek_in(&self.data, SeekFrom::Data(start * BLOCK)).await?.map(|offset| offset / BLOCK);
        let stored = self.seek_in(&self.checksums, SeekFrom::Data(header::position(start))).await?;
        let start = stored
            .map(|offset| (offset - header::position(0)) / 4)
            .into_iter()
            .chain(data)
            .min()
            .unwrap_or(end);
        let (blocks, mut differed) = (start..end.min(start + RECOVERY_BLOCKS), 0);
        if !blocks.is_empty() {
            let buffer = Buffer::heap(((blocks.end - start) * BLOCK) as usize);
            let (buffer, length) = self.read_blocks(&state, &blocks, buffer).await?;
            let actual = checksum::of_range(0, &buffer[..length]);
            differed = self
                .stored_checksums(&blocks)
                .await?
                .iter()
                .zip(&actual)
                .filter(|(stored, actual)| stored != actual)
                .count();
            if differed > 0 {
                self.store_checksums(start, &actual).await?;
            }
        }
        state.version += 1;
        state.unverified.pop();
        if blocks.end < end {
            state.unverified.push(blocks.end..end);
        }
        Ok(Some(differed))
    }

    /// To be called before both files are synced.
    pub async fn begin_sync(&self) -> Result<Snapshot, Fault> {
        let mut state = self.state.write().await;
        let (length, is_dirty) = (state.length, state.version != state.synced_version);
        let mut tail = state.header.tail;
        if is_dirty || length != state.header.stable_length {
            tail = self.stored_checksums(&checksum::blocks(&(length..length))).await?.pop().unwrap_or(0);
        }
        state.sync_started = (state.version, u64::MAX);
        let header =
            state.unverified.is_empty().then_some(Header { stable_length: length, intent: 0..0, tail });
        Ok(Snapshot { version: state.version, header, is_dirty, is_new: state.header.stable_length == 0 })
    }

    /// Narrows the header after a sync. `idle`: no more overwrites are expected.
    pub async fn end_sync(
        &self,
        snapshot: Snapshot,
        result: Result<(), Fault>,
        idle: bool,
    ) -> Result<(), Fault> {
        let mut state = self.state.write().await;
        state.synced_version = state.synced_version.max(snapshot.version);
        state.sync_error = state.sync_error.take().or(result.err());
        state.sync_error.clone().map_or(Ok(()), Err)?;
        let (latest, changed_from) = state.sync_started;
        let Some(mut header) = snapshot.header.filter(|_| latest == snapshot.version) else { return Ok(()) };
        if changed_from < header.stable_length {
            header = state.header.stable_below(changed_from);
        } else if !idle && state.intents > 1 {
            header.intent = state.header.intent.clone();
        }
        // The old header covers more, so the new one need not be durable, and may fail to be written.
        if header != state.header && header.stable_length >= state.header.stable_length {
            let _ = self.disk.write(&self.checksums, 0, header.encode().to_vec().into()).await;
            state.header = header;
        }
        Ok(())
    }

    /// Whether closing it loses nothing.
    pub fn can_close(&self) -> bool {
        self.state.try_read().is_ok_and(|state| {
            state.version == state.synced_version && state.unverified.is_empty() && state.sync_error.is_none()
        })
    }

    async fn begin_change(&self, state: &mut State, range: &Range<u64>) -> Result<(), Fault> {
        if let Some(header) = state.header.covering(range) {
            state.intents = state.intents.saturating_add(state.header.intent.is_empty().into());
            self.store_header_durably(state, header).await?;
        }
        state.changed_from(range.start);
        Ok(())
    }

    async fn store_header_durably(&self, state: &mut State, header: Header) -> Result<(), Fault> {
        let (file, bytes) = (self.checksums.clone(), header.encode());
        self.disk
            .run(move || Ok(rustix::io::pwritev2(file, &[IoSlice::new(&bytes)], 0, ReadWriteFlags::DSYNC)?))
            .await?;
        state.header = header;
        Ok(())
    }

    /// ENOSPC if filling `range` could use up the disk's reserve. Holes before it need no space. Returns the usable bytes.
    pub async fn check_space(&self, range: Range<u64>) -> Result<u64, Fault> {
        let disk = space::from_statvfs(&rustix::fs::fstatvfs(&self.data)?);
        let usable = disk.available.saturating_sub(space::reserve(disk.total));
        if disk.total == 0 || range.end - range.start <= usable {
            return Ok(usable);
        }
        let hole = self.seek_in(&self.data, SeekFrom::Hole(range.start)).await?.unwrap_or(range.start);
        // Space from fallocate(2) looks like a hole until it is written.
        let stat = self.data.metadata()?;
        let allocated = stat.blocks() * 512 >= stat.len().max(range.end);
        if allocated || range.end.saturating_sub(hole) <= usable {
            Ok(usable)
        } else {
            Err(Errno::NOSPC.into())
        }
    }

    /// A block's contents, padded with zeros.
    async fn verified_block(&self, state: &State, block: u64) -> Result<Buffer, Fault> {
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
        state: &State,
        blocks: &Range<u64>,
        buffer: Buffer,
    ) -> Result<(Buffer, usize), Fault> {
        let length = (state.length.min(blocks.end * BLOCK) - blocks.start * BLOCK) as usize;
        let (buffer, read) = self.disk.read(&self.data, blocks.start * BLOCK, buffer, length).await?;
        if read == length { Ok((buffer, length)) } else { Err(Fault::Truncated) }
    }

    async fn stored_checksums(&self, blocks: &Range<u64>) -> Result<Vec<u32>, Fault> {
        let length = (blocks.end - blocks.start) as usize * 4;
        let (bytes, _) = self
            .disk
            .read(&self.checksums, header::position(blocks.start), Buffer::heap(length), length)
            .await?;
        Ok(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect())
    }

    async fn store_checksums(&self, first: u64, checksums: &[u32]) -> Result<(), Fault> {
        self.disk
            .write(&self.checksums, header::position(first), header::encode_checksums(checksums).into())
            .await
    }

    async fn set_lengths(&self, length: u64) -> Result<(), Fault> {
        let (data, checksums) = (self.data.clone(), self.checksums.clone());
        let end = header::position(length.div_ceil(BLOCK));
        self.disk.run(move || Ok(data.set_len(length).and_then(|()| checksums.set_len(end))?)).await
    }

    async fn fallocate(
        &self,
        file: &Arc<File>,
        flags: FallocateFlags,
        range: Range<u64>,
    ) -> Result<(), Fault> {
        let file = file.clone();
        let call = move || rustix::fs::fallocate(&file, flags, range.start, range.end - range.start);
        self.disk.run(|| Ok(rustix::io::retry_on_intr(call)?)).await
    }

    async fn seek_in(&self, file: &Arc<File>, from: SeekFrom) -> Result<Option<u64>, Fault> {
        let file = file.clone();
        let seek = move || match rustix::fs::seek(file, from) {
            Err(Errno::NXIO) => Ok(None),
            found => Ok(Some(found?)),
        };
        self.disk.run(seek).await
    }
}

/// Blocks.
pub fn read_header(checksums: &File) -> Result<Header, Fault> {
    let mut bytes = [0; HEADER_BYTES];
    read_fully(checksums, 0, &mut bytes)?;
    Header::decode(&bytes).ok_or(Fault::BadHeader)
}

fn verify(state: &State, block: u64, bytes: &[u8], stored: u32) -> Result<(), Fault> {
    if state.is_verified(block) && checksum::of_block(bytes) != stored {
        Err(Fault::Corrupt(block))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
