//! Direct reads whose buffer is a shared mapping of this filesystem.
//!
//! The kernel pins the buffer's pages before it sends the request. If another node takes its turn with the mapping meanwhile, they are
//! written back and unmapped, and the reply goes to pages that nobody sees. So such a reader first gets its data by address.

use crate::clock::steady_now;
use bytes::Buf;
use parking_lot::Mutex;
use procfs_core::FromRead;
use procfs_core::process::{MMPermissions, MemoryMaps};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Allows for the time from the pinning of a buffer until its request is read.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(1);
/// A turn can also come during the copy.
const ATTEMPTS_MAX: usize = 8;
const VECTOR_BYTES: usize = size_of::<libc::iovec>();

/// What a mount has seen of writable mappings.
#[derive(Default)]
pub struct MappingActivity {
    may_exist: AtomicBool,
    last_write_back: Mutex<Option<Duration>>,
}

impl MappingActivity {
    pub fn note_writable_pages(&self) {
        self.may_exist.store(true, Relaxed);
    }

    pub fn may_exist(&self) -> bool {
        self.may_exist.load(Relaxed)
    }

    pub fn note_write_back(&self) {
        self.note_writable_pages();
        *self.last_write_back.lock() = Some(steady_now());
    }

    /// For a read that arrived `then`. Pinning has made its pages dirty, so they are not unmapped without a write-back.
    pub fn may_have_unmapped(&self, then: Duration) -> bool {
        self.last_write_back.lock().is_some_and(|last| then < last + REQUEST_DELAY_MAX)
    }
}

/// A thread's read(2), or one of its variants.
struct ReadCall {
    ino: u64,
    offset: u64,
    /// Addresses and lengths.
    buffers: Vec<(u64, u64)>,
}

impl ReadCall {
    /// `call` is the text of the thread's `syscall` file.
    fn parse(task: &Path, memory: &File, call: &str) -> Option<ReadCall> {
        let mut words = call.split_ascii_whitespace();
        let number: libc::c_long = words.next()?.parse().ok()?;
        let mut argument = || u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok();
        let (fd, address, count, offset) = (argument()?, argument()?, argument()?, argument()?);
        let buffers = match number {
            libc::SYS_read | libc::SYS_pread64 => vec![(address, count)],
            libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2 if count <= libc::UIO_MAXIOV as u64 => {
                let mut vectors = vec![0; VECTOR_BYTES * count as usize];
                memory.read_exact_at(&mut vectors, address).ok()?;
                vectors.chunks(VECTOR_BYTES).map(|mut each| (each.get_u64_ne(), each.get_u64_ne())).collect()
            }
            _ => return None,
        };
        let info = std::fs::read_to_string(task.join(format!("fdinfo/{fd}"))).ok()?;
        let field =
            |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        let has_offset = !matches!(number, libc::SYS_read | libc::SYS_readv) && offset != u64::MAX;
        Some(ReadCall {
            ino: field("ino:")?,
            offset: if has_offset { offset } else { field("pos:")? },
            buffers,
        })
    }
}

/// Copies the `data` at `offset` of a file to those buffers of a thread's read that are shared mappings. `None` if the thread is in
/// no such call. Blocks, and faults pages in.
pub fn deliver(task: &Path, call: &str, ino: u64, offset: u64, mut data: &[u8]) -> Option<()> {
    let memory = File::options().read(true).write(true).open(task.join("mem")).ok()?;
    let read = ReadCall::parse(task, &memory, call).filter(|read| read.ino == ino)?;
    let (mut skip, maps) = (offset.checked_sub(read.offset)?, MemoryMaps::from_file(task.join("maps")).ok()?);
    for (address, length) in read.buffers {
        let skipped = skip.min(length);
        let (part, rest) = data.split_at(data.len().min((length - skipped) as usize));
        let first = address.checked_add(skipped)?;
        for map in maps.iter().filter(|map| map.perms.contains(MMPermissions::SHARED | MMPermissions::WRITE))
        {
            let (start, end) =
                (first.max(map.address.0), first.checked_add(part.len() as u64)?.min(map.address.1));
            if start < end {
                store(&memory, start, &part[(start - first) as usize..(end - first) as usize]);
            }
        }
        (skip, data) = (skip - skipped, rest);
    }
    Some(())
}

fn store(memory: &File, address: u64, bytes: &[u8]) {
    let mut found = vec![0; bytes.len()];
    for _ in 0..ATTEMPTS_MAX {
        let copied =
            memory.write_all_at(bytes, address).and_then(|()| memory.read_exact_at(&mut found, address));
        if copied.is_err() || found == bytes {
            return;
        }
    }
}
