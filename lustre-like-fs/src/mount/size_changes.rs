//! Keeps the kernel from caching a file's size while a system call on this node changes it.
//!
//! The daemon has the new size before that call returns, and the kernel may report the size in a reply without storing
//! it: it discards a reply that another has overtaken. The next stat(2) would then find the older size in the cache.
//!
//! Invariant: from the first request of such a call until its return, the kernel has no valid attributes of the file.

use fuse::{Header, Operation};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::num::NonZeroU32;

/// A file's latest write. A write that extends a file excludes all others, so the earlier ones have their size stored.
#[derive(Clone, Copy)]
struct LatestWrite {
    handle: u64,
    /// `None` outside the mount's pid namespace.
    thread: Option<NonZeroU32>,
    /// The kernel discards all replies by itself while it extends a file through the page cache.
    is_paged: bool,
}

impl LatestWrite {
    /// A thread that makes another system call has returned from its write. One that extends a file is never asynchronous.
    fn is_by(&self, thread: u32) -> bool {
        self.thread.is_some_and(|own| own.get() == thread)
    }
}

/// The files whose attributes were invalidated for a write, and have not been given to the kernel's cache since.
#[derive(Default)]
pub struct SizeChanges(Mutex<HashMap<u64, LatestWrite>>);

impl SizeChanges {
    /// Called for every request, before it is executed. `invalidate` drops the kernel's attributes of the file.
    pub fn note(&self, header: &Header, operation: &Operation, invalidate: impl FnOnce()) {
        let ino = header.nodeid;
        match *operation {
            // The write-back of a mapping stays within the size.
            Operation::Write { fh, lock_owner, cached: false, .. } => {
                let (thread, is_paged) = (NonZeroU32::new(header.pid), lock_owner.is_none());
                // The lock makes the other pieces of an asynchronous write wait for the invalidation.
                let mut writes = self.0.lock();
                if writes.insert(ino, LatestWrite { handle: fh, thread, is_paged }).is_none() {
                    invalidate();
                }
            }
            // The kernel discards all replies until these return.
            Operation::SetAttr(fuse::SetAttr { size: Some(_), .. }) | Operation::Fallocate { .. } => {
                invalidate()
            }
            Operation::Flush { .. } | Operation::Fsync { .. } => {
                self.end(ino, |write| write.is_by(header.pid));
            }
            Operation::Release { fh, .. } => _ = self.end(ino, |write| write.handle == fh),
            _ => {}
        }
    }

    /// Forgets the file's latest write if `has_ended` says so. False if one remains.
    fn end(&self, ino: u64, has_ended: impl FnOnce(&LatestWrite) -> bool) -> bool {
        let mut writes = self.0.lock();
        let has_ended = writes.get(&ino).is_none_or(has_ended);
        if has_ended {
            writes.remove(&ino);
        }
        has_ended
    }

    /// Whether a reply to the thread may let the kernel cache the attributes. If so, the next write invalidates them.
    pub fn may_cache(&self, ino: u64, thread: u32) -> bool {
        self.end(ino, |write| write.is_paged || write.is_by(thread))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: u64 = 7;

    fn request(changes: &SizeChanges, pid: u32, operation: Operation) -> bool {
        let (header, mut is_invalidated) = (Header { unique: 1, nodeid: INO, uid: 0, gid: 0, pid }, false);
        changes.note(&header, &operation, || is_invalidated = true);
        is_invalidated
    }

    fn write(lock_owner: Option<u64>) -> Operation {
        Operation::Write { fh: 3, offset: 0, data: vec![0].into(), flags: 0, lock_owner, cached: false }
    }

    #[test]
    fn nothing_is_cached_until_a_direct_write_has_returned() {
        let changes = SizeChanges::default();
        assert!(request(&changes, 10, write(Some(1))) && !request(&changes, 11, write(Some(1))));
        request(&changes, 10, Operation::Flush { fh: 3, lock_owner: 1 });
        request(&changes, 0, Operation::Release { fh: 4, flags: 0, lock_owner: None });
        assert_eq!([10, 0, 11, 10].map(|thread| changes.may_cache(INO, thread)), [false, false, true, true]);

        assert!(request(&changes, 0, write(Some(1))) && !changes.may_cache(INO, 0));
        request(&changes, 0, Operation::Release { fh: 3, flags: 0, lock_owner: None });
        assert!(changes.0.lock().is_empty());
    }

    #[test]
    fn a_paged_write_invalidates_only_what_may_be_cached() {
        let changes = SizeChanges::default();
        assert!(request(&changes, 10, write(None)) && !request(&changes, 10, write(None)));
        assert!(changes.may_cache(INO, 11) && request(&changes, 10, write(None)));
    }
}
