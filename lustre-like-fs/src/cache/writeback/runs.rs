//! Consecutive buffers of a file, which are sent together. A request costs the daemons as much as a MiB of its data.

use crate::cache::IoGuard;
use crate::peers::WritePayload;
use crate::rpc::{TRANSFER_BYTES_MAX, WRITE_BYTES_MAX};
use fuse::RetainedWrite;
use std::ops::Range;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Before this offset a run has one buffer, so that a short file is on its way before it is closed.
pub const STREAM_START: u64 = WRITE_BYTES_MAX as u64;
/// Such a buffer is sent when it has this size.
const FULL_BYTES: u64 = 512 << 10;
/// A write of this size is not copied into an existing buffer.
pub const LARGE_BYTES: u64 = FULL_BYTES / 2;
const BUFFERS_MAX: usize = 8;

/// The buffers that a run needs from this write on. It takes their permits at once, because in a shortage the streams
/// would otherwise take turns, and none would complete its run.
pub fn expected_buffers(offset: u64, length: u64) -> usize {
    let is_stream = offset >= STREAM_START && length >= LARGE_BYTES;
    let left = WRITE_BYTES_MAX - (offset % WRITE_BYTES_MAX as u64) as usize;
    if is_stream { left.div_ceil(TRANSFER_BYTES_MAX) } else { 1 }
}

pub struct Buffer {
    pub write: RetainedWrite,
    pub _lock: IoGuard,
}

pub struct Run {
    earlier: Vec<Buffer>,
    pub last: Buffer,
    /// One for each buffer, and those for the writes that are expected. A write that goes through may have none.
    permits: Option<OwnedSemaphorePermit>,
    pub begun: Instant,
    /// The length of the latest write.
    pub latest_bytes: usize,
}

impl Run {
    pub fn new(first: Buffer, permits: Option<OwnedSemaphorePermit>) -> Run {
        Run { earlier: Vec::new(), last: first, permits, begun: Instant::now(), latest_bytes: 0 }
    }

    pub fn push(&mut self, next: Buffer, permits: Option<OwnedSemaphorePermit>) {
        self.permits.iter_mut().zip(permits).for_each(|(own, more)| own.merge(more));
        self.earlier.push(std::mem::replace(&mut self.last, next));
    }

    fn buffers(&self) -> impl Iterator<Item = &Buffer> {
        self.earlier.iter().chain([&self.last])
    }

    pub fn range(&self) -> Range<u64> {
        self.earlier.first().unwrap_or(&self.last).write.range().start..self.last.write.range().end
    }

    /// The number of its buffers.
    pub fn count(&self) -> usize {
        self.earlier.len() + 1
    }

    pub fn has_spare_permit(&self) -> bool {
        self.permits.as_ref().is_some_and(|permits| permits.num_permits() > self.count())
    }

    /// Gives up the permits without a buffer, and returns how many are left.
    pub fn close(&mut self) -> usize {
        let count = self.count();
        self.permits = self.permits.take().and_then(|mut permits| permits.split(count));
        self.permits.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// The kernel cuts the largest write short by less than a page if the program's memory is not aligned. The rest
    /// follows.
    pub fn is_cut(&self) -> bool {
        (1..rustix::param::page_size()).contains(&TRANSFER_BYTES_MAX.saturating_sub(self.latest_bytes))
    }

    /// Whether more data is likely to follow at once.
    pub fn is_growing(&self) -> bool {
        let Range { start, end } = self.range();
        self.is_cut() || (start >= STREAM_START && end - start >= LARGE_BYTES)
    }

    /// A stream's runs end where the default stripes do.
    pub fn is_complete(&self) -> bool {
        let Range { start, end } = self.range();
        let is_full = match start >= STREAM_START {
            true => end >= (start + 1).next_multiple_of(WRITE_BYTES_MAX as u64),
            false => self.latest_bytes as u64 >= LARGE_BYTES || end - start >= FULL_BYTES,
        };
        (is_full && !self.is_cut()) || self.count() >= BUFFERS_MAX
    }

    pub fn payload(&self, endpoint: Option<&fabric::Endpoint>) -> WritePayload {
        let data = self.buffers().map(|buffer| buffer.write.data());
        data.map(|(slot, bytes)| WritePayload::in_slot(endpoint, &slot, bytes)).collect()
    }

    /// Frees the journal slots, and only then the locks and the permits.
    pub fn finish(self) {
        self.earlier.into_iter().chain([self.last]).for_each(|buffer| buffer.write.finish());
    }
}
