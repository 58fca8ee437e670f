//! What an object does before and after its files are synced, and after a crash.

use super::{Object, ObjectMetadata};
use crate::model::{BLOCK, checksum};
use crate::ost::ObjectError;
use crate::ost::header::{Header, STAMP_AT, TimedStamp};
use crate::ost::watchdog::SyscallKind;
use crate::peers::Buffer;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::ops::Range;

/// Blocks whose checksums are recomputed in one step.
const RECOVERY_BLOCKS: u64 = 256;

/// An object at the start of a sync.
pub struct SyncSnapshot {
    version: u64,
    /// The header that holds once the sync has ended; `None` while checksums are being recomputed.
    header: Option<Header>,
    stamp: TimedStamp,
    /// Both files have to be synced; the next field is for the checksum file alone.
    pub is_dirty: bool,
    pub has_new_stamp: bool,
    /// The object's directory entries may not be durable.
    pub is_new: bool,
}

/// How many changes an object has had.
#[derive(Clone, Copy, PartialEq)]
pub struct ChangeCount(u64);

/// Keeps concurrent syncs from replacing a stamp in the checksum file by an older one.
#[derive(Default)]
pub struct StampWriter {
    latest: Mutex<TimedStamp>,
    /// Held during the system call, so only by threads that may block.
    writing: Mutex<()>,
}

impl StampWriter {
    fn write_latest(&self, write: impl FnOnce(&[u8]) -> Result<(), Errno>) -> Result<(), Errno> {
        let _alone = self.writing.lock();
        let bytes = self.latest.lock().encode();
        write(&bytes)
    }
}

impl Object {
    /// Recomputes some of the checksums that a crash left in doubt. Returns how many differed; `None` if none are left.
    pub async fn recover_step(&self) -> Result<Option<usize>, ObjectError> {
        let mut state = self.state.write().await;
        let Some(Range { start, end }) = state.unverified.last().cloned() else { return Ok(None) };
        let end = end.min(state.length.div_ceil(BLOCK));
        let start = self.next_used(start).await?.unwrap_or(end);
        let (blocks, mut differed) = (start..end.min(start + RECOVERY_BLOCKS), 0);
        if !blocks.is_empty() {
            let buffer = Buffer::heap(((blocks.end - start) * BLOCK) as usize);
            let (buffer, length) = self.read_blocks(&state, &blocks, buffer).await?;
            let actual = checksum::of_range(0, &buffer[..length]);
            let mut checksums = self.stored_checksums(&blocks).await?;
            for ((block, stored), actual) in blocks.clone().zip(&mut checksums).zip(actual) {
                let expected = state.expected_checksum(block, *stored, actual);
                differed += usize::from(std::mem::replace(stored, expected) != expected);
            }
            if differed > 0 {
                self.store_checksums(start, &checksums).await?;
            }
        }
        state.version += 1;
        state.unverified.pop();
        if blocks.end < end {
            state.unverified.push(blocks.end..end);
        }
        Ok(Some(differed))
    }

    /// Makes the data and the stamp durable with one flush of the disk, if all unsynced changes are overwrites within a write
    /// intent that stays set. Their checksums can wait for the next full sync, because a crash has them recomputed anyway.
    /// False if a full sync is needed.
    pub async fn sync_overwrites(&self) -> Result<bool, ObjectError> {
        let state = self.state.read().await;
        let (version, length) = (state.version, state.length);
        let has_only_overwrites =
            state.overwrites.end == version && state.overwrites.contains(&state.synced_version);
        if !has_only_overwrites || state.intents <= 1 || state.sync_error.is_some() {
            return Ok(false);
        }
        if state.data_synced_version == version {
            return Ok(true);
        }
        let (writer, data, checksums) =
            (self.stamp_writer.clone(), self.data.clone(), self.checksums.clone());
        *writer.latest.lock() = self.timed_stamp(&state);
        drop(state);
        let sync = move || {
            data.start_write_back(0..length);
            writer.write_latest(|bytes| checksums.overwrite_unflushed(STAMP_AT, bytes))?;
            #[cfg(test)]
            if crate::sim::has(crate::sim::CanaryBug::SyncsOnlyStamp) {
                return Ok(());
            }
            data.sync()
        };
        let result = self.disk.sync(sync).await;
        let mut state = self.state.write().await;
        state.data_synced_version = state.data_synced_version.max(version);
        state.sync_error = state.sync_error.take().or(result.err());
        state.sync_error.clone().map_or(Ok(true), Err)
    }

    /// To be called before its files are synced.
    pub async fn begin_sync(&self) -> Result<SyncSnapshot, ObjectError> {
        let mut state = self.state.write().await;
        let (length, is_dirty) = (state.length, state.version != state.synced_version);
        let mut tail = state.header.tail;
        if is_dirty || length != state.header.stable_length {
            tail = self.stored_checksums(&checksum::blocks(&(length..length))).await?.pop().unwrap_or(0);
        }
        let stamp = self.timed_stamp(&state);
        // A corrupt stamp stays so until there is a true one, or the copy would pass for an old one.
        if stamp != state.written_stamp && !stamp.stamp.is_unreadable {
            let (writer, file) = (self.stamp_writer.clone(), self.checksums.clone());
            *writer.latest.lock() = stamp;
            let write = move || Ok(writer.write_latest(|bytes| file.write_fully(STAMP_AT, bytes))?);
            self.disk.run_gathered(SyscallKind::Transfer, write).await?;
            state.written_stamp = stamp;
        }
        state.sync_started = (state.version, u64::MAX);
        Ok(SyncSnapshot {
            version: state.version,
            header: state.unverified.is_empty().then_some(Header {
                stable_length: length,
                intent: 0..0,
                tail,
            }),
            stamp,
            is_dirty,
            has_new_stamp: stamp != state.synced_stamp,
            is_new: state.header.stable_length == 0,
        })
    }

    /// Narrows the header after a sync. `idle`: no more overwrites are expected.
    pub async fn end_sync(
        &self,
        snapshot: SyncSnapshot,
        result: Result<(), ObjectError>,
        idle: bool,
    ) -> Result<(), ObjectError> {
        let mut state = self.state.write().await;
        state.synced_version = state.synced_version.max(snapshot.version);
        state.sync_error = state.sync_error.take().or(result.err());
        state.sync_error.clone().map_or(Ok(()), Err)?;
        state.synced_stamp = snapshot.stamp;
        let (latest, changed_from) = state.sync_started;
        let Some(mut header) = snapshot.header.filter(|_| latest == snapshot.version) else { return Ok(()) };
        if changed_from < header.stable_length {
            header = state.header.stable_below(changed_from);
        } else if !idle && state.intents > 1 {
            header.intent = state.header.intent.clone();
        }
        // The old header covers more, so the new one need not be durable, and may fail to be written.
        if header != state.header && header.stable_length >= state.header.stable_length {
            let (file, bytes) = (self.checksums.clone(), header.encode());
            let _ =
                self.disk.run_gathered(SyscallKind::Transfer, move || Ok(file.write_fully(0, &bytes)?)).await;
            state.header = header;
        }
        Ok(())
    }

    /// Makes the header durable that the last sync has narrowed.
    pub async fn sync_header(&self) -> Result<(), ObjectError> {
        let mut state = self.state.write().await;
        let header = state.header.clone();
        self.store_header_durably(&mut state, header).await
    }

    /// The next sync stores it.
    pub fn set_sync_tag(&self, tag: u32) {
        self.stamp.lock().sync_tag = tag;
    }

    pub async fn changes(&self) -> ChangeCount {
        ChangeCount(self.state.read().await.marks)
    }

    /// Sets the copy's version, after a sync that began at the change count `changes`. The next sync stores it.
    pub async fn set_version(&self, version: u64, changes: ChangeCount) {
        let state = self.state.write().await;
        let mut stamp = self.stamp.lock();
        (stamp.version, stamp.is_changed) = (stamp.version.max(version), ChangeCount(state.marks) != changes);
        stamp.is_unreadable = false;
    }

    /// Whether closing the object loses nothing.
    pub fn can_close(&self) -> bool {
        self.state.try_read().is_ok_and(|state| {
            let is_synced =
                state.version == state.synced_version && self.timed_stamp(&state) == state.synced_stamp;
            is_synced && state.unverified.is_empty() && state.sync_error.is_none()
        })
    }

    fn timed_stamp(&self, state: &ObjectMetadata) -> TimedStamp {
        TimedStamp { stamp: self.stamp(), mtime: state.changed_at.unwrap_or(state.mtime) }
    }
}
