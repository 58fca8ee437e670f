//! Copies the chunks that a job is about to overwrite, and writes them back in a recovery.
//!
//! Invariant: the job overwrites a chunk only after the leader has recorded it. So a node that reads a chunk, and then
//! hears that it is unrecorded, has read the old data. Nodes that copy it at once all write the same bytes.

use crate::client::file::File;
use crate::client::{Client, ReleaseOnDrop};
use crate::model::undo::{CHUNKS_PER_REGION, Region};
use crate::model::{Error, Extent};
use crate::rpc::undo::{OldChunks, Restored, UndoCall, UndoResponse};
use crate::rpc::{CHUNK_BYTES, TRANSFER_BYTES_MAX};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ops::Range;

const CHUNKS_PER_STEP: u64 = TRANSFER_BYTES_MAX as u64 / CHUNK_BYTES;
/// So many chunks are copied at once. A sequential writer has them copied ahead, because each step costs two commits.
const WINDOW_CHUNKS: u64 = 32;
const _: () = assert!(CHUNKS_PER_REGION.is_multiple_of(WINDOW_CHUNKS) && CHUNKS_PER_STEP > 0);

/// The chunks that a node knows to be kept, by anchor, inode and region.
#[derive(Default)]
pub struct KnownRegions(Mutex<BTreeMap<(u64, u64, u64), u64>>);

impl KnownRegions {
    pub fn forget(&self, anchor: u64) {
        self.0.lock().retain(|(own, ..), _| *own != anchor);
    }

    fn has(&self, anchor: u64, ino: u64, chunk: u64) -> bool {
        self.0
            .lock()
            .get(&(anchor, ino, chunk / CHUNKS_PER_REGION))
            .is_some_and(|kept| kept & bit(chunk) != 0)
    }
}

fn bit(chunk: u64) -> u64 {
    1 << (chunk % CHUNKS_PER_REGION)
}

fn mask(chunks: &Range<u64>) -> u64 {
    chunks.clone().map(bit).sum()
}

/// The runs of the wanted chunks, each no longer than a step.
fn steps(chunks: Range<u64>, is_wanted: impl Fn(&u64) -> bool) -> Vec<Range<u64>> {
    let wanted = Vec::from_iter(chunks.filter(is_wanted));
    let runs = wanted.chunk_by(|one, next| one + 1 == *next && !next.is_multiple_of(CHUNKS_PER_STEP));
    runs.map(|run| run[0]..run[0] + run.len() as u64).collect()
}

fn extent_of(chunks: &Range<u64>, old_size: u64) -> Extent {
    let offset = chunks.start * CHUNK_BYTES;
    Extent { offset, length: old_size.min(chunks.end * CHUNK_BYTES).saturating_sub(offset) }
}

fn offset_in_keeper(chunks: &Range<u64>) -> u64 {
    chunks.start % CHUNKS_PER_REGION * CHUNK_BYTES
}

impl Client {
    /// Returns when the job may change `range`. The caller holds the file's lock. If the old data does not fit or is
    /// damaged, the file gets a conflict instead.
    pub(crate) async fn keep_for_undo(
        &self,
        known: &KnownRegions,
        anchor: u64,
        ino: u64,
        old_size: u64,
        range: Range<u64>,
    ) -> Result<(), Error> {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::KeepsNoOldData) {
            return Ok(());
        }
        let (mut next, end) = (range.start / CHUNK_BYTES, range.end.min(old_size).div_ceil(CHUNK_BYTES));
        let is_unkept = |chunk: &u64| !known.has(anchor, ino, *chunk);
        while let Some(first) = (next..end).find(is_unkept) {
            let is_sequential =
                first >= CHUNKS_PER_STEP && !(first - CHUNKS_PER_STEP..first).any(|chunk| is_unkept(&chunk));
            let limit = if is_sequential { old_size.div_ceil(CHUNK_BYTES) } else { end };
            next = limit.min((first + 1).next_multiple_of(WINDOW_CHUNKS));
            let copies = Vec::from_iter(
                steps(first..next, is_unkept)
                    .into_iter()
                    .map(|step| self.copy_step(anchor, ino, old_size, step)),
            );
            for result in join_all(copies).await {
                let kept = match result {
                    // The leader has run out of inode numbers for the moment, or has given up the write.
                    Err(Error::Errno(Errno::AGAIN)) => {
                        next = first;
                        continue;
                    }
                    Err(Error::Errno(Errno::NOSPC | Errno::IO)) => {
                        self.call_undo(anchor, UndoCall::GiveUp(ino)).await.map(|_| u64::MAX)?
                    }
                    kept => kept?,
                };
                *known.0.lock().entry((anchor, ino, first / CHUNKS_PER_REGION)).or_default() |= kept;
            }
        }
        Ok(())
    }

    /// Returns all kept chunks of the region.
    async fn copy_step(&self, anchor: u64, ino: u64, old_size: u64, step: Range<u64>) -> Result<u64, Error> {
        let Extent { offset, length } = extent_of(&step, old_size);
        let bytes = Bytes::from(self.read_pooled(ino, offset, length as u32).await?.concat());
        let region = Region { number: step.start / CHUNKS_PER_REGION, ..Region::default() };
        let (mut chunks, mut written) = (OldChunks { ino, region, ..OldChunks::default() }, Ok(()));
        if bytes.len() as u64 == length && crate::client::keeping::is_zero(&bytes) {
            chunks.region.zeros = mask(&step);
        } else {
            (chunks.region.copied, chunks.handle) =
                (mask(&step), Some(self.handle(0, self.caller(0, 0).operation.sequence)));
            let opened = self.call_undo(anchor, UndoCall::OpenKeeper(chunks.clone())).await?;
            let region = opened.region.ok_or(Errno::IO)?;
            let write = async {
                let mut latest = 0;
                for run in steps(step, |chunk| region.kept() & bit(*chunk) == 0) {
                    let part = extent_of(&run, old_size);
                    let part = bytes
                        .get((part.offset - offset) as usize..(part.offset - offset + part.length) as usize);
                    let (keeper, part) = opened.keeper.clone().zip(part).ok_or(Errno::IO)?;
                    let (keeper, part) = (File::of_inode(keeper)?, bytes.slice_ref(part));
                    latest = latest.max(self.write_keeper(&keeper, offset_in_keeper(&run), part).await?);
                }
                Ok::<_, Error>(opened.keeper.as_ref().and_then(|keeper| keeper.receipt(latest)))
            };
            written = write.await.map(|receipt| chunks.receipt = receipt);
            chunks.region.keeper = region.keeper;
            if written.is_err() {
                chunks.region.copied = 0;
            }
        }
        let sent = chunks.region.kept();
        let kept = self.call_undo(anchor, UndoCall::Kept(chunks)).await?.region.ok_or(Errno::IO)?.kept();
        written?;
        Ok((sent & !kept == 0).then_some(kept).ok_or(Errno::AGAIN)?)
    }

    /// Gives a file its old size, data and mtime. Other writers get EBUSY meanwhile.
    pub(super) async fn restore_contents(&self, anchor: u64, ino: u64) -> Result<(), Error> {
        let handle = self.handle(ino, self.caller(0, 0).operation.sequence);
        let mut claim = ReleaseOnDrop { client: self, handle: Some(handle.clone()) };
        let claimed = self.call_undo(anchor, UndoCall::Claim(handle.clone())).await?.files.pop();
        let Some(old) = claimed.and_then(|file| file.record.contents) else { return Ok(()) };
        self.truncate(self.fetch_flushed(ino).await?, old.size).await?;
        let mut from = OldChunks { ino, ..OldChunks::default() };
        while let UndoResponse { region: Some(region), keeper, .. } =
            self.call_undo(anchor, UndoCall::NextRegion(from.clone())).await?
        {
            let keeper = keeper.map(File::of_inode).transpose()?.map(File::for_old_data);
            self.making_room(ino, || self.restore_region(ino, old.size, region, keeper.as_ref())).await?;
            from.region.number = region.number + 1;
        }
        self.sync(ino).await?;
        let stats = self.object_stats(ino).await?;
        self.call_undo(anchor, UndoCall::Restored(Restored { handle, stats })).await?;
        claim.handle = None;
        Ok(())
    }

    async fn restore_region(
        &self,
        ino: u64,
        old_size: u64,
        region: Region,
        keeper: Option<&File>,
    ) -> Result<(), Error> {
        const PUNCH: u32 = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).cast_unsigned();
        let all = region.number * CHUNKS_PER_REGION..(region.number + 1) * CHUNKS_PER_REGION;
        for step in steps(all.clone(), |chunk| region.zeros & bit(*chunk) != 0) {
            let Extent { offset, length } = extent_of(&step, old_size);
            self.allocate_open(ino, PUNCH, offset, length).await?;
        }
        for step in steps(all, |chunk| region.copied & bit(*chunk) != 0) {
            let Extent { offset, length } = extent_of(&step, old_size);
            let source = Extent { offset: offset_in_keeper(&step), length };
            let bytes = self.read_exactly(keeper.ok_or(Errno::IO)?, 0, source).await?;
            let _charge = self.charge_write(ino, Some(offset), length).await?;
            if self.write_open(ino, offset, &bytes.into()).await? < length {
                return Err(Errno::NOSPC.into());
            }
        }
        Ok(())
    }
}
