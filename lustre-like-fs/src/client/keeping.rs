//! Copies the chunks of an object that a snapshot needs to their keeper, before a change overwrites them.
//!
//! Any number of clients may do that at once, without a lock. Each reads the chunks, and then hears from the leader
//! that they are still unkept. So nobody has overwritten them, and all write the same bytes. Nothing here waits for a
//! cache lock, because a revocation may be waiting for the change.

use super::file::{File, ObjectIo};
use super::{Client, must_retry};
use crate::checksum;
use crate::error::Error;
use crate::file_mutex::FileMutex;
use crate::rpc::{
    CHUNK_BYTES, Chunks, Extent, ObjectCall, ObjectId, ObjectRef, ObjectRequest, SnapshotCall,
    SnapshotResponse, TRANSFER_BYTES_MAX,
};
use crate::snapshot_id::SnapshotId;
use bytes::Bytes;
use parking_lot::Mutex;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The chunks of one step are read and written together.
const STEP_BYTES: u64 = TRANSFER_BYTES_MAX as u64;
/// Forgetting an object only costs a refused change.
const OBJECTS_MAX: usize = 16_384;
/// The pause while a snapshot is being taken.
const RETRY_PAUSE: Duration = Duration::from_millis(3);
/// Moving a keeper waits for a new leader's revocations, which may be waiting for this change.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// What this client knows of the objects for which a primary has refused a change.
#[derive(Default)]
pub struct KeptChunks {
    objects: Mutex<HashMap<ObjectId, FreeBytes>>,
    /// Spares the changes of this node to copy the same step twice.
    steps: FileMutex,
}

/// The bytes of an object that no snapshot up to `epoch` needs.
#[derive(Default)]
struct FreeBytes {
    epoch: SnapshotId,
    ranges: RangeSet<u64>,
}

impl KeptChunks {
    pub fn is_shared(&self, object: ObjectId) -> bool {
        self.objects.lock().contains_key(&object)
    }

    /// The epoch for which all of the range is free, or else the first bytes that are not known to be.
    fn check(&self, object: ObjectId, range: &Range<u64>) -> Result<SnapshotId, Range<u64>> {
        let objects = self.objects.lock();
        let known = objects.get(&object).ok_or(range.clone())?;
        known.ranges.gaps(range).next().map_or(Ok(known.epoch), Err)
    }

    /// Takes the leader's reply about the `asked` chunks. What a later snapshot says replaces what an earlier one has.
    fn learn(&self, asked: &Chunks, reply: &SnapshotResponse) {
        let mut objects = self.objects.lock();
        if objects.len() >= base::limits::shrinkable(OBJECTS_MAX, 64) {
            objects.clear();
        }
        let (known, epoch) = (objects.entry(asked.object.into()).or_default(), SnapshotId(reply.epoch));
        if known.epoch < epoch {
            *known = FreeBytes { epoch, ranges: RangeSet::new() };
        }
        if known.epoch == epoch {
            known.ranges.insert(reply.length..u64::MAX);
            let free = asked.numbers.iter().filter(|number| !reply.unkept.numbers.contains(number));
            known.ranges.extend(free.map(|number| number * CHUNK_BYTES..(number + 1) * CHUNK_BYTES));
        }
    }
}

impl Client {
    /// Returns the snapshot up to which none needs these bytes of the object any more. `is_refused`: there is a later
    /// one than this client has known.
    pub(super) async fn keep_old_data(
        &self,
        file: &File,
        object: ObjectRef,
        range: Range<u64>,
        is_refused: bool,
    ) -> Result<SnapshotId, Error> {
        let (mut must_ask, range) = (is_refused, range.start..range.end.max(range.start.saturating_add(1)));
        loop {
            let gap = match self.kept.check(object.into(), &range) {
                Ok(epoch) if !must_ask => return Ok(epoch),
                Ok(_) => range.clone(),
                Err(gap) => gap,
            };
            let step = gap.start / STEP_BYTES;
            let _turn = self.kept.steps.lock(object.ino ^ u64::from(object.stripe) << 48 ^ step << 24).await;
            let gap = gap.start..gap.end.min((step + 1).saturating_mul(STEP_BYTES));
            if must_ask || self.kept.check(object.into(), &gap).is_err() {
                let numbers = (gap.start / CHUNK_BYTES..gap.end.div_ceil(CHUNK_BYTES)).collect();
                match self.keep_step(file, Chunks { object, numbers, ..Chunks::default() }).await {
                    Err(Error::Errno(Errno::AGAIN)) => sleep(RETRY_PAUSE).await,
                    result => must_ask = result.map(|()| false)?,
                }
            }
        }
    }

    /// For a change that takes several requests to remove these bytes of a file: if there is no room for the old data,
    /// it must fail before the first.
    pub(super) async fn keep_before_removal(&self, file: &File, range: Range<u64>) -> Result<(), Error> {
        if self.cache().is_some_and(|cache| !cache.state().may_have_snapshots) {
            return Ok(());
        }
        for record in &file.map.objects {
            let object = record.reference(file.attr.ino);
            let range = file.layout.object_range(object.stripe, range.clone());
            if !range.is_empty() {
                match self.keep_old_data(file, object, range, true).await {
                    // The leader is of a release without snapshots.
                    Err(Error::Errno(Errno::NOSYS)) => break,
                    kept => _ = kept?,
                }
            }
        }
        Ok(())
    }

    /// Asks which of the chunks are unkept, and keeps the first run of those.
    async fn keep_step(&self, file: &File, asked: Chunks) -> Result<(), Error> {
        let reply = self.call_snapshots(SnapshotCall::Unkept(asked.clone())).await?;
        self.kept.learn(&asked, &reply);
        let Some(numbers) = reply.unkept.numbers.chunk_by(|one, next| one + 1 == *next).next() else {
            return Ok(());
        };
        let mut chunks = Chunks { numbers: numbers.to_vec(), snapshot: reply.unkept.snapshot, ..asked };
        let offset = numbers[0] * CHUNK_BYTES;
        let extent =
            Extent { offset, length: (numbers.len() as u64 * CHUNK_BYTES).min(reply.length - offset) };
        let bytes = match self.read_exactly(&file.clone().for_old_data(), chunks.object.stripe, extent).await
        {
            Ok(bytes) => bytes,
            Err(error) => {
                // Another client may have kept and truncated them meanwhile, or the snapshot was abandoned.
                let now = self.call_snapshots(SnapshotCall::Unkept(chunks.clone())).await?.unkept;
                return Err(if (now.snapshot, &now.numbers) == (chunks.snapshot, &chunks.numbers) {
                    error
                } else {
                    Errno::AGAIN.into()
                });
            }
        };
        let mut written = Ok(());
        if bytes.chunks(checksum::ZEROS.len()).any(|block| *block != checksum::ZEROS[..block.len()]) {
            let number = self.caller(0, 0).operation.sequence;
            chunks.handle = Some(self.handle(0, number));
            let keeper = self
                .call_snapshots(SnapshotCall::OpenKeeper(chunks.clone()))
                .await?
                .inodes
                .pop()
                .ok_or(Errno::IO)?;
            chunks.handle = Some(self.handle(keeper.ino, number));
            written = self.write_keeper(&File::of_inode(keeper)?, offset, bytes).await;
        }
        let recorded = Chunks {
            numbers: if written.is_ok() { chunks.numbers.clone() } else { Vec::new() },
            ..chunks.clone()
        };
        let reply = loop {
            let reply = self.call_snapshots(SnapshotCall::Kept(recorded.clone())).await;
            if !must_retry(&reply).await {
                break reply?;
            }
        };
        self.kept.learn(&recorded, &reply);
        match written {
            // The keeper is destroyed with its snapshot.
            Err(_) if reply.unkept.snapshot != chunks.snapshot => Err(Errno::AGAIN.into()),
            written => written,
        }
    }

    /// Returns when all copies of the keeper have the bytes durably.
    async fn write_keeper(&self, keeper: &File, offset: u64, bytes: Bytes) -> Result<(), Error> {
        let (object, checksums) = (keeper.object(0).ok_or(Errno::IO)?, checksum::of_range(offset, &bytes));
        let request = ObjectRequest {
            checksums,
            syncs: true,
            grant: Some(self.grant_request(false)),
            may_lack_room: !self.has_room_in(keeper, 0),
            ..ObjectRequest::new(object, ObjectCall::Write(offset))
        };
        let payload = self.read_buffers.share(bytes);
        let (exposure, mut has_moved) = (payload.expose(), false);
        loop {
            let io = ObjectIo {
                request: request.clone(),
                bulk: payload.bytes.clone(),
                buffer: Some(0..payload.bytes.len()),
                exposure: &exposure,
                skip: 0,
            };
            match Box::pin(self.call_noting_room(keeper, io)).await {
                Err(Error::Errno(Errno::NOSPC))
                    if !has_moved && timeout(MOVE_TIMEOUT, self.make_room(object.ino)).await == Ok(true) =>
                {
                    has_moved = true
                }
                result => return Ok(result?.is_synced.then_some(()).ok_or(Errno::IO)?),
            }
        }
    }
}
