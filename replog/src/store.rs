//! The store: segment files with the entries and the hard state, and the newest snapshot.
//!
//! ```text
//!   identity                    the disk id
//!   log-0000000000000007        segments of atomic frames, one frame per group commit
//!   log-0000000000000008
//!   snapshot-000000000000a120   the state after that entry
//!   incoming, making            partial snapshots; discarded on opening
//! ```
//!
//! Invariant: writes survive a crash, whole and in order, once [`Store::commit`] has returned. After an error nothing more is
//! written, because a failed sync leaves the file in an unknown state.

mod checksum;
pub mod disk;
mod execute;
mod frame;
mod open;
mod snapshot;
mod waiting;

pub use disk::{Directory, Disk};
pub use execute::{CHUNK_BYTES, DiskOutcome};
pub use waiting::WaitingDirectory;

#[doc(hidden)]
pub use crate::compat::store::*;

use crate::entry::{DiskWrite, HardState, SnapshotMeta};
use crate::error::Error;
use crate::ids::{DiskId, Index, LogId};
use crate::voters::Voters;
use bytes::Bytes;
use frame::{Record, frame, put_record};
use snapshot::{PartialSnapshot, SnapshotFile};
use std::collections::VecDeque;
use std::io;

/// The size at which the store starts a new segment.
pub const SEGMENT_BYTES_MAX: u64 = 8 << 20;

const IDENTITY: &str = "identity";
const INCOMING: &str = "incoming";
const MAKING: &str = "making";
const TEMPORARY: [&str; 3] = [INCOMING, MAKING, "identity.new"];

/// One segment file.
#[derive(Clone, Copy, Debug)]
struct Segment {
    number: u64,
    /// The highest entry index in the segment.
    last: Index,
}

impl Segment {
    fn name_of(number: u64) -> String {
        format!("log-{number:016x}")
    }

    fn number_of(name: &str) -> Option<u64> {
        u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
    }
}

/// A member's persistent storage.
#[derive(Debug)]
pub struct Store<D> {
    disk: D,
    id: DiskId,
    segments: VecDeque<Segment>,
    /// The length of the last segment, in bytes.
    length: u64,
    /// The number of the next frame.
    frame: u64,
    body: Vec<u8>,
    body_last: Index,
    unsynced: bool,
    hard: HardState,
    snapshot: SnapshotFile,
    incoming: Option<PartialSnapshot>,
    broken: Option<String>,
}

fn failed(action: &'static str, file: &str, source: io::Error) -> Error {
    Error::Disk { action, file: file.to_owned(), source }
}

/// Durably creates an empty segment, and returns its length.
fn begin_segment<D: Disk>(disk: &mut D, id: DiskId, number: u64) -> Result<u64, Error> {
    let name = Segment::name_of(number);
    let header = open::segment_header(id, number);
    let made = disk.create(&name).and_then(|()| disk.append(&name, &header)).and_then(|()| disk.sync(&name));
    made.and_then(|()| disk.sync_dir()).map_err(|source| failed("create", &name, source))?;
    Ok(header.len() as u64)
}

impl<D: Disk> Store<D> {
    /// Creates a store in an empty directory. `first` is the initial configuration for a founding member, and `None` for a member
    /// that joins later.
    ///
    /// # Errors
    /// [`Error::StoreExists`], [`Error::Disk`].
    pub fn create(disk: &mut D, id: DiskId, first: Option<Voters>) -> Result<(), Error> {
        let names = disk.list().map_err(|source| failed("list", "the directory", source))?;
        if names.iter().any(|name| name == IDENTITY) {
            return Err(Error::StoreExists);
        }
        let meta = SnapshotMeta { voters: first.unwrap_or_default(), ..SnapshotMeta::default() };
        write_snapshot(disk, &meta, &[])?;
        begin_segment(disk, id, 1)?;
        let temporary = "identity.new";
        let bytes = open::identity_file(id);
        let made = disk.create(temporary).and_then(|()| disk.append(temporary, &bytes));
        let made = made.and_then(|()| disk.sync(temporary)).and_then(|()| disk.rename(temporary, IDENTITY));
        made.and_then(|()| disk.sync_dir()).map_err(|source| failed("create", IDENTITY, source))
    }

    /// The store's identity.
    pub fn id(&self) -> DiskId {
        self.id
    }

    /// The position and configuration of the newest snapshot.
    pub fn snapshot(&self) -> &SnapshotMeta {
        &self.snapshot.meta
    }

    /// Buffers a write, which is durable after the next [`Store::commit`].
    pub fn write(&mut self, write: &DiskWrite) {
        if let Some(hard) = write.hard {
            self.hard = hard;
            self.put(&Record::Hard(hard));
        }
        if let Some(from) = write.truncate {
            self.put(&Record::Truncate(from));
        }
        for entry in &write.entries {
            self.body_last = self.body_last.max(entry.stamp.index);
            self.put(&Record::Entry(entry.clone()));
        }
    }

    fn put(&mut self, record: &Record) {
        put_record(record, &mut self.body);
    }

    /// Makes all buffered writes durable, with one write and one sync.
    ///
    /// # Errors
    /// [`Error::Disk`]; the store is then unusable.
    pub fn commit(&mut self) -> Result<(), Error> {
        self.flush()?;
        self.guarded(Self::sync_last)
    }

    /// Writes the buffered records without syncing them.
    ///
    /// # Errors
    /// [`Error::Disk`]; the store is then unusable.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.guarded(Self::flush_frame)
    }

    fn flush_frame(&mut self) -> Result<(), Error> {
        if self.body.is_empty() {
            return Ok(());
        }
        // A new frame or segment may follow only a durable frame.
        self.sync_last()?;
        if self.length >= SEGMENT_BYTES_MAX {
            self.rotate()?;
        }
        let bytes = frame(self.id, self.frame, &self.body);
        let Some(last) = self.segments.back_mut() else { return Ok(()) };
        let name = Segment::name_of(last.number);
        last.last = last.last.max(self.body_last);
        self.unsynced = true;
        self.disk.append(&name, &bytes).map_err(|source| failed("write to", &name, source))?;
        self.length += bytes.len() as u64;
        self.frame += 1;
        self.body.clear();
        self.body_last = Index(0);
        Ok(())
    }

    /// Starts a new segment. It begins with the hard state, so that older segments can be deleted.
    fn rotate(&mut self) -> Result<(), Error> {
        let number = self.segments.back().map_or(1, |last| last.number + 1);
        self.length = begin_segment(&mut self.disk, self.id, number)?;
        self.segments.push_back(Segment { number, last: Index(0) });
        let mut body = Vec::with_capacity(self.body.len() + 64);
        put_record(&Record::Hard(self.hard), &mut body);
        body.append(&mut self.body);
        self.body = body;
        Ok(())
    }

    fn sync_last(&mut self) -> Result<(), Error> {
        if let Some(last) = self.segments.back().filter(|_| self.unsynced) {
            let name = Segment::name_of(last.number);
            self.disk.sync(&name).map_err(|source| failed("sync", &name, source))?;
            self.unsynced = false;
        }
        Ok(())
    }

    /// Stores a chunk of an incoming snapshot. Offset 0 starts a new snapshot; an out-of-order chunk is ignored.
    ///
    /// # Errors
    /// [`Error::Disk`]; the store is then unusable.
    pub fn take_chunk(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes: &[u8],
        size: u64,
    ) -> Result<(), Error> {
        self.guarded(|store| store.append_chunk(meta, offset, bytes, size))
    }

    fn append_chunk(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes: &[u8],
        size: u64,
    ) -> Result<(), Error> {
        let fault = |source| failed("write to", INCOMING, source);
        if offset == 0 {
            self.disk.create(INCOMING).map_err(fault)?;
            self.disk.append(INCOMING, &snapshot::header(meta, size)).map_err(fault)?;
            self.incoming = Some(PartialSnapshot { stamp: meta.stamp, size, length: 0, sum: 0 });
        }
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        if incoming.stamp == meta.stamp && incoming.length == offset {
            self.disk.append(INCOMING, bytes).map_err(fault)?;
            incoming.length += bytes.len() as u64;
            incoming.sum = checksum::crc32c_append(incoming.sum, bytes);
        }
        Ok(())
    }

    /// Makes the received snapshot the newest, and empties the log.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the snapshot is incomplete; [`Error::Disk`], and the store is then unusable.
    pub fn install(&mut self, meta: &SnapshotMeta) -> Result<(), Error> {
        self.commit()?;
        let whole =
            |incoming: &PartialSnapshot| incoming.stamp == meta.stamp && incoming.length == incoming.size;
        let Some(incoming) = self.incoming.take().filter(whole) else {
            return Err(Error::Malformed(format!("the received snapshot {:?} is incomplete", meta.stamp)));
        };
        self.guarded(|store| {
            let sum = incoming.sum.to_le_bytes();
            let made = store.disk.append(INCOMING, &sum).and_then(|()| store.disk.sync(INCOMING));
            made.map_err(|source| failed("write to", INCOMING, source))?;
            store.adopt(INCOMING, SnapshotFile::written(meta.clone(), incoming.size))
        })?;
        self.put(&Record::Reset(meta.stamp));
        self.commit()
    }

    /// Stores a locally made snapshot, unless the current one is at least as new.
    ///
    /// # Errors
    /// [`Error::Disk`]; the previous snapshot remains.
    pub fn save_snapshot(&mut self, meta: &SnapshotMeta, data: &[u8]) -> Result<(), Error> {
        self.check_usable()?;
        if meta.stamp.index <= self.snapshot.meta.stamp.index {
            return Ok(());
        }
        let bytes = snapshot::file(meta, data);
        let made = self.disk.create(MAKING).and_then(|()| self.disk.append(MAKING, &bytes));
        made.and_then(|()| self.disk.sync(MAKING)).map_err(|source| failed("write to", MAKING, source))?;
        self.adopt(MAKING, SnapshotFile::written(meta.clone(), data.len() as u64))
    }

    /// Renames a temporary file to be the newest snapshot, and deletes the previous one.
    fn adopt(&mut self, temporary: &str, file: SnapshotFile) -> Result<(), Error> {
        let (name, old) = (file.name(), self.snapshot.name());
        let named = self.disk.rename(temporary, &name).and_then(|()| self.disk.sync_dir());
        named.map_err(|source| failed("name", &name, source))?;
        self.snapshot = file;
        if old != name {
            self.disk.remove(&old).map_err(|source| failed("remove", &old, source))?;
        }
        Ok(())
    }

    /// Deletes the segments that hold no entry after `upto`, which a snapshot must cover.
    ///
    /// # Errors
    /// [`Error::Disk`]; the store is then unusable.
    pub fn trim(&mut self, upto: Index) -> Result<(), Error> {
        self.guarded(|store| store.remove_segments(upto))
    }

    fn remove_segments(&mut self, upto: Index) -> Result<(), Error> {
        while self.segments.len() > 1 && self.segments.front().is_some_and(|first| first.last <= upto) {
            let Some(first) = self.segments.pop_front() else { break };
            let name = Segment::name_of(first.number);
            // Sync after each removal, so that a crash leaves no gap.
            let removed = self.disk.remove(&name).and_then(|()| self.disk.sync_dir());
            removed.map_err(|source| failed("remove", &name, source))?;
        }
        Ok(())
    }

    /// Reads the data of the newest snapshot.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn read_snapshot(&self) -> Result<Bytes, Error> {
        let length = usize::try_from(self.snapshot.size).unwrap_or(usize::MAX);
        let whole = self.snapshot.read_chunk(&self.disk, 0, length);
        whole.map_err(|source| failed("read", &self.snapshot.name(), source))
    }

    /// Reads a chunk of the snapshot that ends at `stamp`, and its total size. `None` if that snapshot has been replaced.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub fn read_chunk(
        &self,
        stamp: LogId,
        offset: u64,
        length: usize,
    ) -> Result<Option<(Bytes, u64)>, Error> {
        if self.snapshot.meta.stamp != stamp {
            return Ok(None);
        }
        let chunk = self.snapshot.read_chunk(&self.disk, offset, length);
        let chunk = chunk.map_err(|source| failed("read", &self.snapshot.name(), source))?;
        Ok(Some((chunk, self.snapshot.size)))
    }

    /// Closes the store and returns its disk.
    pub fn into_disk(self) -> D {
        self.disk
    }

    fn check_usable(&self) -> Result<(), Error> {
        match &self.broken {
            Some(why) => Err(Error::Ended(why.clone())),
            None => Ok(()),
        }
    }

    /// Makes a change on which later ones depend. If it fails, the store refuses them: entries that follow a snapshot
    /// which was not installed would leave a gap in the log.
    fn guarded<T>(&mut self, change: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.check_usable()?;
        change(self).inspect_err(|error| _ = self.broken.get_or_insert_with(|| error.to_string()))
    }
}

/// Durably writes a complete snapshot file.
fn write_snapshot<D: Disk>(disk: &mut D, meta: &SnapshotMeta, data: &[u8]) -> Result<(), Error> {
    let name = snapshot::name_of(meta.stamp.index);
    let made = disk.create(MAKING).and_then(|()| disk.append(MAKING, &snapshot::file(meta, data)));
    let made = made.and_then(|()| disk.sync(MAKING)).and_then(|()| disk.rename(MAKING, &name));
    made.and_then(|()| disk.sync_dir()).map_err(|source| failed("create", &name, source))
}

#[cfg(test)]
#[path = "store/tests.rs"]
mod tests;
