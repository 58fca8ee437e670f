//! Writing an object. Writes that have queued for its lock go to a disk thread together, because a hand-off costs as much as a
//! small write.

use super::{ChangeOrder, Object, ObjectMetadata};
use crate::model::{BLOCK, Error, checksum};
use crate::ost::direct::{self, Caching};
use crate::ost::{ObjectError, header};
use crate::rpc::TRANSFER_BYTES_MAX;
use bytes::Bytes;
use std::ops::Range;
use tokio::sync::oneshot;

pub(super) struct BlockWrite {
    pub offset: u64,
    /// Not empty.
    pub bytes: Bytes,
    /// See [`checksum::of_range`].
    pub checksums: Vec<u32>,
    pub caching: Caching,
}

impl BlockWrite {
    fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }

    fn shares_block_with(&self, other: &BlockWrite) -> bool {
        let [own, other] = [self, other].map(|write| checksum::blocks(&write.range()));
        own.start < other.end && other.start < own.end
    }
}

pub(super) struct QueuedWrite {
    write: BlockWrite,
    order: ChangeOrder,
    done: oneshot::Sender<Result<(), ObjectError>>,
}

impl Object {
    /// Writes `bytes`, which are not empty and have these `checksums`. Concurrent writes may be applied in any order.
    pub async fn write(
        &self,
        offset: u64,
        bytes: Bytes,
        checksums: Vec<u32>,
        order: ChangeOrder,
        caching: Caching,
    ) -> Result<(), ObjectError> {
        let (done, mut result) = oneshot::channel();
        self.queued.lock().push(QueuedWrite {
            write: BlockWrite { offset, bytes, checksums, caching },
            order,
            done,
        });
        loop {
            tokio::select! {
                biased;
                result = &mut result => return result.map_err(|_| Error::Stopped)?,
                mut state = self.state.write() => self.write_queued(&mut state).await,
            }
        }
    }

    /// Takes the oldest writes that share no block, so that each one's checksums can be computed before any is written.
    fn next_batch(&self) -> Vec<QueuedWrite> {
        let (mut queued, mut batch, mut bytes) = (self.queued.lock(), Vec::<QueuedWrite>::new(), 0);
        // A cancelled write has lost its range lock.
        for next in std::mem::take(&mut *queued).into_iter().filter(|next| !next.done.is_closed()) {
            if bytes >= TRANSFER_BYTES_MAX
                || batch.iter().any(|other| other.write.shares_block_with(&next.write))
            {
                queued.push(next);
            } else {
                bytes += next.write.bytes.len();
                batch.push(next);
            }
        }
        batch
    }

    async fn write_queued(&self, state: &mut ObjectMetadata) {
        let (mut earlier, mut writes, mut waiters) = (state.changed_at, Vec::new(), Vec::new());
        for QueuedWrite { mut write, order, done } in self.next_batch() {
            let before = state.version;
            match self.prepare_write(state, &mut write).await {
                Ok(()) => {
                    let is_overwrite = write.range().end <= state.header.stable_length;
                    waiters.push((is_overwrite.then_some(before..state.version), order, done));
                    writes.push(write);
                }
                Err(fault) => drop(done.send(Err(fault))),
            }
        }
        let (now, results) = (state.changed_at, self.store_writes(state, writes).await);
        for (result, (overwrite, order, done)) in results.into_iter().zip(waiters) {
            if result.is_ok() {
                if let Some(Range { start, end }) = overwrite {
                    state.overwrites =
                        if state.overwrites.end == start { state.overwrites.start } else { start }..end;
                }
                earlier = if order.time == 0 { now } else { earlier.max(Some(order.time)) };
                self.note(state, ChangeOrder { time: earlier.unwrap_or(0), ..order });
            }
            let _ = done.send(result);
        }
    }

    pub(super) async fn write_locked(
        &self,
        state: &mut ObjectMetadata,
        mut write: BlockWrite,
    ) -> Result<(), ObjectError> {
        self.prepare_write(state, &mut write).await?;
        self.store_writes(state, vec![write]).await.into_iter().collect()
    }

    /// Turns the checksums of partial blocks into those of whole ones, and sets the write intent.
    async fn prepare_write(
        &self,
        state: &mut ObjectMetadata,
        write: &mut BlockWrite,
    ) -> Result<(), ObjectError> {
        let (range, offset) = (write.range(), write.offset);
        let blocks = checksum::blocks(&range);
        for block in [blocks.start, blocks.end - 1].into_iter().take(write.checksums.len()) {
            let start = block * BLOCK;
            let part = range.start.max(start)..range.end.min(start + BLOCK);
            if part.start > start || part.end < state.length.min(start + BLOCK) {
                let mut merged = self.verified_block(state, block).await?;
                merged[(part.start - start) as usize..(part.end - start) as usize].copy_from_slice(
                    &write.bytes[(part.start - offset) as usize..(part.end - offset) as usize],
                );
                write.checksums[(block - blocks.start) as usize] = checksum::of_block(&merged);
            }
        }
        self.begin_change(state, &range).await
    }

    /// Returns the result of each write.
    async fn store_writes(
        &self,
        state: &mut ObjectMetadata,
        writes: Vec<BlockWrite>,
    ) -> Vec<Result<(), ObjectError>> {
        let ranges: Vec<_> = writes.iter().map(BlockWrite::range).collect();
        state.note_growth(ranges.iter().map(|range| range.end).max().unwrap_or(0));
        ranges.iter().for_each(|range| state.note_written(range.clone()));
        let (data, sums) = (self.data.clone(), self.checksums.clone());
        let store = move |BlockWrite { offset, bytes, checksums, caching }| -> Result<(), ObjectError> {
            match caching {
                Caching::Keep => data.write_fully(offset, &bytes)?,
                Caching::Bypass => direct::write(&*data, offset, &bytes)?,
            }
            Ok(sums.write_fully(header::position(offset / BLOCK), &header::encode_checksums(&checksums))?)
        };
        let stored = self.disk.run(move || Ok(writes.into_iter().map(store).collect())).await;
        let mut results: Vec<_> = stored.unwrap_or_else(|fault| vec![Err(fault); ranges.len()]);
        let ends =
            ranges.iter().zip(&results).filter(|(_, result)| result.is_ok()).map(|(range, _)| range.end);
        state.length = ends.fold(state.length, u64::max);
        for (range, result) in ranges.iter().zip(&mut results).filter(|(_, result)| result.is_err()) {
            // Bytes that a failed write appended are cut off. Its other bytes are in an unknown state.
            let blocks = checksum::blocks(range);
            state.unverified.push(blocks.start..blocks.end.min(state.length.div_ceil(BLOCK)));
            if let Err(fault) = self.set_lengths(state.length).await {
                *result = Err(fault);
            }
        }
        results
    }
}
