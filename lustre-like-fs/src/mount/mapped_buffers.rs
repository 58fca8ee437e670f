//! Direct reads whose buffer is a shared mapping of this filesystem.
//!
//! The kernel pins the buffer's pages before it sends the request. If another node takes its turn with the mapping meanwhile, they are
//! written back and unmapped, and the reply goes to pages that nobody sees. So such a reader first gets its data by address.

use super::io_calls::IoCall;
use super::{Requester, processes};
use crate::cache::unmappings::{MappedGuard, UnmappingCount};
use crate::model::Error;
use base::limits::shrinkable;
use bytes::Bytes;
use fuse::{CallReader, ThreadCall};
use parking_lot::Mutex;
use procfs_core::FromRead;
use procfs_core::process::{MMPermissions, MemoryMaps};
use rustix::io::Errno;
use service::task::spawn_blocking;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// A turn can also come during the copy.
const ATTEMPTS_MAX: usize = 8;
/// A thread that has been forgotten has its mappings examined again.
const THREADS_MAX: usize = 4_096;

/// What a mount has seen of writable mappings.
#[derive(Default)]
pub struct MappingActivity {
    may_exist: AtomicBool,
    /// The inode of each open handle through which the kernel may have writable pages.
    handles: Mutex<HashMap<u64, u64>>,
    /// By thread, the count before the reply to its last read. It has pinned the buffer of its present read later.
    last_reads: Mutex<HashMap<u32, UnmappingCount>>,
}

impl MappingActivity {
    /// The last daemon has left pages. Their handles show at the first write-back.
    pub fn note_inherited_pages(&self) {
        self.may_exist.store(true, Relaxed);
    }

    pub fn note_writable_pages(&self, ino: u64, handle: u64) {
        self.handles.lock().insert(handle, ino);
        self.may_exist.store(true, Relaxed);
    }

    pub fn release(&self, handle: u64) {
        self.handles.lock().remove(&handle);
    }

    /// False if there has never been a writable page.
    pub fn may_exist(&self) -> bool {
        self.may_exist.load(Relaxed)
    }

    /// Returns the count of the thread's previous read.
    fn note_read(&self, thread: u32, count: UnmappingCount) -> Option<UnmappingCount> {
        let mut last_reads = self.last_reads.lock();
        if last_reads.len() >= shrinkable(THREADS_MAX, 0) {
            last_reads.clear();
        }
        last_reads.insert(thread, count)
    }

    /// Makes sure that the data of a direct read arrives also in a buffer that is a mapping. The result is to be held until the
    /// reply has been sent.
    pub(super) async fn protect_buffer(
        &self,
        from: Requester<'_>,
        offset: u64,
        pieces: &[Bytes],
        flags: i32,
    ) -> Result<Option<MappedGuard>, Error> {
        let (access, thread) = (&**from.processes, from.header.pid);
        let cache = from.client.cache().filter(|_| thread != 0 && !self.handles.lock().is_empty());
        let Some(cache) = cache else { return Ok(None) };
        let previous = self.note_read(thread, cache.kernel.unmappings.count());
        // With O_DIRECT the kernel pins the buffers of several requests before the first is answered.
        let guard = previous
            .filter(|_| flags & libc::O_DIRECT == 0)
            .and_then(|count| cache.kernel.unmappings.none_since(count));
        if guard.is_some() {
            return Ok(guard);
        }
        let inos: Vec<u64> = self.handles.lock().values().copied().collect();
        let task = access.procfs().join(thread.to_string());
        let examined = task.clone();
        let ranges = spawn_blocking(move || writable_mappings(&examined, |ino| inos.contains(&ino)));
        let ranges = ranges.await.map_err(|_| Errno::IO)?;
        if !ranges.is_empty() {
            let (call, ino, data) =
                (processes::system_call(access, thread).await, from.header.nodeid, pieces.concat());
            let copied =
                spawn_blocking(move || copy_by_address(&task, call, ino, offset, &data, &ranges)).await;
            copied.map_err(|_| Errno::IO)?.map_err(|error| {
                tracing::error!(ino, thread, %error, "a read into a shared mapping fails");
                Errno::IO
            })?;
        }
        Ok(None)
    }
}

/// The addresses of a thread's writable shared mappings of those inodes that are meant; none if it cannot be seen. Blocks.
pub(super) fn writable_mappings(task: &Path, is_meant: impl Fn(u64) -> bool) -> Vec<Range<u64>> {
    let maps = MemoryMaps::from_file(task.join("maps")).into_iter().flatten();
    maps.filter(|map| map.perms.contains(MMPermissions::SHARED | MMPermissions::WRITE) && is_meant(map.inode))
        .map(|map| map.address.0..map.address.1)
        .collect()
}

/// Whether a thread's system call may be reading the file `ino`.
pub(super) fn may_be_reading(task: &Path, call: ThreadCall, ino: u64) -> bool {
    const OTHERS: [libc::c_long; 5] = [
        libc::SYS_sendfile,
        libc::SYS_splice,
        libc::SYS_copy_file_range,
        libc::SYS_io_submit,
        libc::SYS_io_uring_enter,
    ];
    matches!(call, ThreadCall::Known { number, .. } if OTHERS.contains(&number))
        || IoCall::read(task, call).is_some_and(|read| read.ino == ino)
}

/// Copies the `data` at `offset` of a file to those buffers of a thread's read that are shared mappings. Blocks, and
/// faults pages in.
///
/// # Errors
/// The data may not reach the reader, so its read must fail.
pub fn deliver_to_thread(thread: u32, ino: u64, offset: u64, data: &[u8]) -> std::io::Result<()> {
    let procfs = Path::new("/proc");
    let task = procfs.join(thread.to_string());
    match writable_mappings(&task, |_| true) {
        mappings if mappings.is_empty() => Ok(()),
        mappings => {
            copy_by_address(&task, CallReader::new(procfs, thread).wait(), ino, offset, data, &mappings)
        }
    }
}

/// The released form of [`deliver_to_thread`]. `call` is the text of the thread's `syscall` file.
pub fn deliver(task: &Path, call: &str, ino: u64, offset: u64, data: &[u8]) -> Option<()> {
    copy_by_address(task, ThreadCall::parse(call), ino, offset, data, &writable_mappings(task, |_| true)).ok()
}

/// Like [`deliver_to_thread`], for the mappings at these addresses. Does nothing if the thread is not in a read of this file.
fn copy_by_address(
    task: &Path,
    call: ThreadCall,
    ino: u64,
    offset: u64,
    mut data: &[u8],
    mappings: &[Range<u64>],
) -> std::io::Result<()> {
    if call == ThreadCall::Unknown && !mappings.is_empty() {
        return Err(std::io::Error::other(
            "the reader's system call cannot be seen, so its buffer is unknown",
        ));
    }
    let Some(read) = IoCall::read(task, call).filter(|read| read.ino == ino && read.offset <= offset) else {
        return Ok(());
    };
    let memory = File::options().read(true).write(true).open(task.join("mem"))?;
    let mut skip = offset - read.offset;
    for (address, length) in read.buffers(&memory)? {
        let skipped = skip.min(length);
        let (part, rest) = data.split_at(data.len().min((length - skipped) as usize));
        let first = address.saturating_add(skipped);
        for mapping in mappings {
            let (start, end) =
                (first.max(mapping.start), first.saturating_add(part.len() as u64).min(mapping.end));
            if start < end {
                store(&memory, start, &part[(start - first) as usize..(end - first) as usize])?;
            }
        }
        (skip, data) = (skip - skipped, rest);
    }
    Ok(())
}

fn store(memory: &File, address: u64, bytes: &[u8]) -> std::io::Result<()> {
    let mut found = vec![0; bytes.len()];
    for _ in 0..ATTEMPTS_MAX {
        memory.write_all_at(bytes, address)?;
        memory.read_exact_at(&mut found, address)?;
        if found == bytes {
            return Ok(());
        }
    }
    Err(std::io::Error::other("other nodes keep taking the buffer's pages"))
}
