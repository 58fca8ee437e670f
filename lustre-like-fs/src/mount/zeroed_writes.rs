//! Restores the bytes of a paged write that the kernel has zeroed before the daemon could read the request.
//!
//! Such a request takes its data from the page cache only when it is read. Since Linux 6.17 a write-back zeroes its
//! page beyond the kernel's size, which the write has not raised yet. The only other copy of the bytes is then the
//! program's buffer, which stays as it is until the reply.

use super::io_calls::IoCall;
use super::{Requester, processes};
use crate::host;
use bytes::Bytes;
use fuse::ThreadCall;
use rustix::io::Errno;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Reading a process's memory can wait for one of its page faults, and that for a page which this write keeps locked.
/// The write then fails.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a system call's write that one request carries.
struct WritePart {
    ino: u64,
    range: Range<u64>,
    is_append: bool,
}

/// Bytes from a program's buffers.
struct Original {
    bytes: Vec<u8>,
    /// They are those of an append's first request, and it has several.
    is_guessed: bool,
}

impl WritePart {
    /// Where the part begins in the call's `total` bytes. An append does not show where it has begun.
    fn position(&self, call_offset: u64, total: u64) -> Option<u64> {
        let last = total.checked_sub(self.range.end - self.range.start)?;
        let position = if self.is_append { 0 } else { self.range.start.checked_sub(call_offset)? };
        (position <= last).then_some(position)
    }

    /// The bytes at `wanted` of this part. `None` if the thread's buffers cannot be seen. Blocks.
    fn read_original(&self, task: &Path, call: ThreadCall, wanted: Range<usize>) -> Option<Original> {
        let write = IoCall::write(task, call).filter(|write| write.ino == self.ino)?;
        let memory = File::open(task.join("mem")).ok()?;
        let buffers = write.buffers(&memory).ok()?;
        let total = buffers.iter().try_fold(0_u64, |sum, (_, length)| sum.checked_add(*length))?;
        let mut skip = self.position(write.offset, total)? + wanted.start as u64;
        let mut bytes = vec![0; wanted.len()];
        let mut rest = &mut bytes[..];
        for (address, length) in buffers {
            let skipped = skip.min(length);
            let part = rest.split_off_mut(..rest.len().min((length - skipped) as usize))?;
            memory.read_exact_at(part, address.saturating_add(skipped)).ok()?;
            skip -= skipped;
        }
        Some(Original { bytes, is_guessed: self.is_append && total > self.range.end - self.range.start })
    }
}

/// A request's flags do not show `RWF_APPEND`.
fn asks_to_append(call: ThreadCall) -> bool {
    matches!(call, ThreadCall::Known { number: libc::SYS_pwritev2, arguments: [.., flags] }
        if flags & libc::RWF_APPEND as u64 != 0)
}

/// Whether `received` is `original`, except that some bytes have become zeros.
fn is_zeroed(received: &[u8], original: &[u8]) -> bool {
    received != original && received.iter().zip(original).all(|(now, before)| *now == 0 || now == before)
}

impl Requester<'_> {
    /// The part of a paged write's `data` that the kernel may have zeroed.
    pub(super) fn doubtful_bytes(&self, offset: u64, data: &[u8]) -> Option<Range<usize>> {
        self.client
            .cache()?
            .kernel
            .with_paged_file(self.header.nodeid, |file| file.doubtful_bytes(offset, data))?
    }

    /// The write's original data, if the kernel has zeroed some of the `doubtful` bytes.
    pub(super) async fn original_data(
        &self,
        offset: u64,
        data: &[u8],
        doubtful: Range<usize>,
        flags: i32,
    ) -> Result<Option<Bytes>, Errno> {
        let (ino, _parked) = (self.header.nodeid, self.pending.park());
        let Some(thread) = self.thread() else { return Ok(None) };
        let call = processes::system_call(&**self.processes, thread).await;
        let is_append = flags & libc::O_APPEND != 0 || asks_to_append(call);
        let part = WritePart { ino, range: offset..offset + data.len() as u64, is_append };
        let (task, wanted) = (self.directory_of(thread), doubtful.clone());
        let reading = host::spawn_blocking(move || part.read_original(&task, call, wanted));
        let refuse = |why: &str| {
            tracing::error!(
                ino,
                thread,
                "a write fails, because the kernel may have zeroed its bytes and {why}"
            );
            Err(Errno::IO)
        };
        let Ok(Ok(original)) = tokio::time::timeout(BUFFER_TIMEOUT, reading).await else {
            return refuse("its buffer cannot be read in time");
        };
        match original.filter(|original| is_zeroed(&data[doubtful.clone()], &original.bytes)) {
            None => Ok(None),
            Some(Original { is_guessed: true, .. }) => refuse("it is a divided append"),
            Some(Original { bytes, .. }) => {
                // The page keeps the zeros, so the write has to drop it.
                self.client.cache().inspect(|cache| cache.kernel.expect_stores(ino));
                Ok(Some([&data[..doubtful.start], &bytes, &data[doubtful.end..]].concat().into()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_found_only_within_its_call() {
        let part = |is_append| WritePart { ino: 1, range: 100..150, is_append };
        assert_eq!(part(true).position(7, 50), Some(0));
        assert_eq!(part(false).position(70, 80), Some(30));
        for (call_offset, total) in [(69, 80), (101, 80), (100, 49)] {
            assert_eq!(part(false).position(call_offset, total), None);
        }
    }

    #[test]
    fn a_buffer_counts_only_if_it_differs_in_nothing_but_zeros() {
        assert!(is_zeroed(b"a\0\0d", b"ab\0d"));
        assert!(!is_zeroed(b"a\0", b"a\0"));
        assert!(!is_zeroed(b"a\0", b"xb"));
    }
}
