//! One step of keeping: reads a run of chunks, writes it to the keeper, and has the leader record that.

use super::STEP_BYTES;
use crate::cache::Backend;
use crate::client::Client;
use crate::client::file::{File, ObjectIo};
use crate::model::{BLOCK, Error, Extent, ObjectRef, ObjectState, checksum};
use crate::peers::until_executed;
use crate::rpc::{CHUNK_BYTES, Chunks, ObjectCall, ObjectList, ObjectRequest, SnapshotCall};
use bytes::Bytes;
use rustix::io::Errno;
use std::time::Duration;
use tokio::time::timeout;

/// Moving a keeper waits for a new leader's revocations, which may be waiting for this change.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(CHUNK_BYTES / BLOCK == u64::BITS as u64 && STEP_BYTES.is_multiple_of(CHUNK_BYTES));

pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(checksum::ZEROS.len()).all(|block| checksum::ZEROS.starts_with(block))
}

impl Client {
    /// Asks which of the chunks are unkept, and keeps the first run of those.
    pub(super) async fn keep_step(&self, file: &File, asked: Chunks) -> Result<(), Error> {
        let reply = self.call_snapshots(SnapshotCall::Unkept(asked.clone())).await?;
        self.kept.learn(file.tree, &asked, &reply);
        let Some(numbers) = reply.unkept.numbers.chunk_by(|one, next| one + 1 == *next).next() else {
            return Ok(());
        };
        let mut chunks = Chunks { numbers: numbers.to_vec(), snapshot: reply.unkept.snapshot, ..asked };
        let offset = numbers[0] * CHUNK_BYTES;
        let extent =
            Extent { offset, length: (numbers.len() as u64 * CHUNK_BYTES).min(reply.length - offset) };
        let mut bytes = self.read_old_data(&file.clone().for_old_data(), &mut chunks, extent).await?;
        // Chunks of zeros take no space, so they are recorded apart from those with data.
        let mut zeros = bytes.chunks(CHUNK_BYTES as usize).map(is_zero);
        let are_zeros = zeros.next().unwrap_or(true);
        chunks.numbers.truncate(1 + zeros.take_while(|is_zero| *is_zero == are_zeros).count());
        bytes.truncate(chunks.numbers.len() * CHUNK_BYTES as usize);
        let mut written = Ok(());
        if !are_zeros {
            let number = self.caller(0, 0).operation.sequence;
            chunks.handle = Some(self.handle(0, number));
            let keeper = self
                .call_snapshots(SnapshotCall::OpenKeeper(chunks.clone()))
                .await?
                .inodes
                .pop()
                .ok_or(Errno::IO)?;
            chunks.handle = Some(self.handle(keeper.ino, number));
            let sequence = self.write_keeper(&File::of_inode(keeper.clone())?, offset, bytes).await;
            written = sequence.map(|sequence| chunks.receipt = keeper.receipt(sequence));
        }
        let recorded = Chunks {
            numbers: if written.is_ok() { chunks.numbers.clone() } else { Vec::new() },
            ..chunks.clone()
        };
        let reply = until_executed(|| self.call_snapshots(SnapshotCall::Kept(recorded.clone()))).await?;
        self.kept.learn(file.tree, &recorded, &reply);
        match written {
            // The keeper is destroyed with its snapshot.
            Err(_) if reply.unkept.snapshot != chunks.snapshot => Err(Errno::AGAIN.into()),
            written => written,
        }
    }

    /// If the chunks are damaged, this returns what is left of the first, and notes its lost blocks.
    async fn read_old_data(&self, file: &File, chunks: &mut Chunks, extent: Extent) -> Result<Bytes, Error> {
        let error = match self.read_exactly(file, chunks.object.stripe, extent).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        // Another client may have kept and truncated them meanwhile, or the snapshot was abandoned.
        let now = self.call_snapshots(SnapshotCall::Unkept(chunks.clone())).await?.unkept;
        if (now.snapshot, &now.numbers) != (chunks.snapshot, &chunks.numbers) {
            return Err(Errno::AGAIN.into());
        }
        let object = chunks.object;
        let is_final = async || self.call_snapshots(SnapshotCall::HasAllCopies(object)).await.is_ok();
        if !matches!(error, Error::Errno(Errno::IO)) || !is_final().await {
            return Err(error);
        }
        let first = Extent { length: extent.length.min(CHUNK_BYTES), ..extent };
        let (bytes, lost_blocks) = Box::pin(self.salvage(file, object, first)).await?;
        (chunks.lost_blocks, chunks.numbers) = (lost_blocks, vec![chunks.numbers[0]]);
        if is_final().await { Ok(bytes) } else { Err(error) }
    }

    /// Reads a chunk with zeros in the place of the blocks that no copy has. Returns a bit for each of those.
    async fn salvage(&self, file: &File, object: ObjectRef, chunk: Extent) -> Result<(Bytes, u64), Error> {
        let stat = |other: ObjectRef| {
            (other.stripe == object.stripe).then(|| ObjectCall::Stat(ObjectList::of([other])))
        };
        let is_gone = match self.call_objects(file, stat).await {
            Ok(replies) => replies
                .iter()
                .flat_map(|(_, reply)| &reply.stats)
                .any(|stat| stat.state() == ObjectState::Lost),
            Err(Error::Errno(Errno::IO)) => true,
            Err(error) => return Err(error),
        };
        let (mut bytes, mut lost_blocks) = (vec![0; chunk.length as usize], 0);
        if is_gone {
            return Ok((bytes.into(), u64::MAX));
        }
        for (number, block) in (0..).zip(bytes.chunks_mut(BLOCK as usize)) {
            let extent = Extent { offset: chunk.offset + number * BLOCK, length: block.len() as u64 };
            match self.read_exactly(file, object.stripe, extent).await {
                Ok(read) => block.copy_from_slice(&read),
                Err(Error::Errno(Errno::IO)) => lost_blocks |= 1 << number,
                Err(error) => return Err(error),
            }
        }
        Ok((bytes.into(), lost_blocks))
    }

    /// Returns the write's sequence number, when all copies of the keeper have the bytes durably.
    pub(in crate::client) async fn write_keeper(
        &self,
        keeper: &File,
        offset: u64,
        bytes: Bytes,
    ) -> Result<u64, Error> {
        let (object, checksums) = (keeper.object(0).ok_or(Errno::IO)?, checksum::of_range(offset, &bytes));
        let request = ObjectRequest {
            checksums,
            syncs: true,
            grant: Some(self.grant_request(false)),
            may_lack_room: !self.has_room_in(keeper, 0),
            ..ObjectRequest::new(object, ObjectCall::Write(offset))
        };
        let io = ObjectIo { request, payload: bytes.into(), ..ObjectIo::default() };
        let (mut has_moved, mut stuck) = (false, None);
        loop {
            match Box::pin(self.call_noting_room(keeper, io.clone())).await {
                Err(Error::Errno(Errno::NOSPC))
                    if !has_moved && timeout(MOVE_TIMEOUT, self.make_room(object.ino)).await == Ok(true) =>
                {
                    has_moved = true
                }
                Err(Error::Errno(Errno::NOSPC)) if stuck.is_none() => {
                    (has_moved, stuck) = (true, Some(self.stuck(object.ino)))
                }
                Ok(response) => {
                    return Ok(response.is_synced.then_some(response.sequence).ok_or(Errno::IO)?);
                }
                Err(error) => return Err(error),
            }
        }
    }
}
