//! Restores the bytes of a paged write that the kernel has zeroed before the daemon could read the request.
//!
//! Such a request takes its data from the page cache only when it is read. Since Linux 6.17 a write-back zeroes its
//! page beyond the kernel's size, which the write has not raised yet. The only other copy of the bytes is then the
//! program's buffer, which stays as it is until the reply. A call without such a buffer, like sendfile(2), is
//! interrupted instead, so that the program repeats it.

use super::io_calls::IoCall;
use super::{Requester, processes};
use crate::host;
use bytes::Bytes;
use fuse::ThreadCall;
use procfs_core::FromRead;
use procfs_core::process::MemoryMaps;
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

    /// Whether any of these addresses maps bytes of the file that this part, or the zeroing, may have changed. Blocks.
    fn changes_any(&self, task: &Path, addresses: &[Range<u64>]) -> bool {
        let changed = self.range.start..self.range.end.next_multiple_of(host::page_bytes());
        let maps = MemoryMaps::from_file(task.join("maps")).into_iter().flatten();
        maps.filter(|map| map.inode == self.ino).any(|map| {
            addresses.iter().any(|source| {
                let (start, end) = (source.start.max(map.address.0), source.end.min(map.address.1));
                let in_file = |address: u64| map.offset.saturating_add(address - map.address.0);
                start < end && in_file(start) < changed.end && changed.start < in_file(end)
            })
        })
    }

    /// The original of the bytes `received` at `at` of this part. `None` if no buffer has it. Blocks.
    fn read_original(&self, task: &Path, call: ThreadCall, at: usize, received: &[u8]) -> Option<Original> {
        let write = IoCall::write(task, call).filter(|write| write.ino == self.ino)?;
        let memory = File::open(task.join("mem")).ok()?;
        let buffers = write.buffers(&memory).ok()?;
        let total = buffers.iter().try_fold(0_u64, |sum, (_, length)| sum.checked_add(*length))?;
        let mut skip = self.position(write.offset, total)? + at as u64;
        let mut bytes = vec![0; received.len()];
        let (mut rest, mut sources) = (&mut bytes[..], Vec::new());
        for (address, length) in buffers {
            let skipped = skip.min(length);
            let part = rest.split_off_mut(..rest.len().min((length - skipped) as usize))?;
            let first = address.saturating_add(skipped);
            memory.read_exact_at(part, first).ok()?;
            sources.push(first..first.saturating_add(part.len() as u64));
            skip -= skipped;
        }
        let is_guessed = self.is_append && total > self.range.end - self.range.start;
        (!is_zeroed(received, &bytes) || !self.changes_any(task, &sources))
            .then_some(Original { bytes, is_guessed })
    }
}

/// Whether `received` is `original`, except that some bytes have become zeros.
fn is_zeroed(received: &[u8], original: &[u8]) -> bool {
    received != original && received.iter().zip(original).all(|(now, before)| *now == 0 || now == before)
}

/// The kernel's size before a write, given the one that it has now. The last daemon may have raised that for a write
/// that `is_repeated`, to the write's end or to the end of a page.
fn size_before(written: &Range<u64>, size: Option<u64>, is_repeated: bool) -> u64 {
    let Some(size) = size else { return written.start };
    let may_be_raised =
        size == written.end || written.contains(&size) && size.is_multiple_of(host::page_bytes());
    if is_repeated && may_be_raised { written.start } else { size }
}

impl Requester<'_> {
    /// A new daemon knows neither a file's size in the kernel, nor whether its last page is valid. To be called
    /// before a write waits for anything.
    pub(super) fn protect_inherited_page(&self, handle: u64, written: &Range<u64>) {
        let ino = self.header.nodeid;
        let Some(cache) = self.client.cache().filter(|cache| cache.kernel.take_inherited(ino)) else {
            return;
        };
        let held = self.thread().and_then(|thread| processes::held_inode(&**self.processes, thread, ino));
        let is_repeated = self.cache_unless_repeated().is_none();
        let size = size_before(written, held.map(|(_, stat)| stat.stx_size), is_repeated);
        cache.kernel.note_paged_reader(ino, handle, None);
        cache.kernel.inherit_last_page(ino, size, is_repeated.then_some(written));
    }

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
        let is_append = flags & libc::O_APPEND != 0 || call.has_write_flag(libc::RWF_APPEND);
        let part = WritePart { ino, range: offset..offset + data.len() as u64, is_append };
        let (task, at, received) =
            (self.directory_of(thread), doubtful.start, data[doubtful.clone()].to_vec());
        let reading = host::spawn_blocking(move || part.read_original(&task, call, at, &received));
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
        match original {
            // Every write of such a thread looks like this, and few programs repeat an interrupted write(2).
            None if matches!(call, ThreadCall::Unknown | ThreadCall::Gone) => Ok(None),
            None => self.interrupt_if_zeroed(offset + at as u64, &data[doubtful]).await.map(|()| None),
            Some(Original { bytes, .. }) if !is_zeroed(&data[doubtful.clone()], &bytes) => Ok(None),
            Some(Original { is_guessed: true, .. }) => refuse("it is a divided append"),
            Some(Original { bytes, .. }) => {
                // The page keeps the zeros, so the write has to drop it.
                self.client.cache().inspect(|cache| cache.kernel.expect_stores(ino));
                Ok(Some([&data[..doubtful.start], &bytes, &data[doubtful.end..]].concat().into()))
            }
        }
    }

    /// Fails with `EINTR` if a write-back may have made the `bytes` at `offset`. It zeroes all of them or none.
    async fn interrupt_if_zeroed(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let tail = offset..offset + bytes.len() as u64;
        match self.client.cache().filter(|_| bytes.iter().all(|byte| *byte == 0)) {
            Some(cache) if cache.kernel.may_have_zeroed(self.header.nodeid, tail).await => Err(Errno::INTR),
            _ => Ok(()),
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
    fn a_size_that_the_last_daemon_may_have_raised_is_not_the_one_before_the_write() {
        let (page, written) = (host::page_bytes(), 100..host::page_bytes() + 100);
        let before = |size, is_repeated| size_before(&written, Some(size), is_repeated);
        assert_eq!(
            [50, 150, page, written.end, 2 * page].map(|size| before(size, true)),
            [50, 150, 100, 100, 2 * page]
        );
        assert_eq!([before(page, false), size_before(&written, None, false)], [page, 100]);
    }

    #[test]
    fn a_buffer_counts_only_if_it_differs_in_nothing_but_zeros() {
        assert!(is_zeroed(b"a\0\0d", b"ab\0d"));
        assert!(!is_zeroed(b"a\0", b"a\0"));
        assert!(!is_zeroed(b"a\0", b"xb"));
    }
}
