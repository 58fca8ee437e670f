//! Open files and directories of the cluster-wide /proc: each shows what was there when it was opened.

use super::binding::BoundInode;
use super::listing::Listing;
use bytes::Bytes;
use fuse::Errno;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// The most files and directories that may be open at once.
const OPEN_MAX: usize = 65_536;

/// The contents of an open file or directory.
#[derive(Clone, Debug)]
pub(crate) enum HandleState {
    /// A directory that has not been read yet.
    Unread,
    /// A directory's entries.
    Listing(Arc<Listing>),
    /// A file, its bytes, and whether its start was read. Rereading the start, as top(1) does, refreshes them.
    Content(BoundInode, Bytes, bool),
}

/// This daemon's open handles, and earlier daemons' handles that were used again.
pub(crate) struct HandleTable {
    next: AtomicU64,
    open: Mutex<HashMap<u64, (u64, HandleState)>>,
}

impl HandleTable {
    /// Numbering starts at the time in nanoseconds, so that an earlier daemon's handle, which may still be open, is never
    /// reissued.
    pub(crate) fn new() -> HandleTable {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        HandleTable { next: AtomicU64::new(now.as_nanos() as u64), open: Mutex::default() }
    }

    /// A new handle.
    pub(crate) fn open(&self, node: u64, opened: HandleState) -> Result<u64, Errno> {
        let fh = self.next.fetch_add(1, Ordering::Relaxed);
        self.keep(node, fh, opened)?;
        Ok(fh)
    }

    /// Sets what the handle holds.
    pub(crate) fn keep(&self, node: u64, fh: u64, opened: HandleState) -> Result<(), Errno> {
        let mut open = self.open.lock();
        if open.len() >= OPEN_MAX && !open.contains_key(&fh) {
            return Err(Errno::NFILE);
        }
        open.insert(fh, (node, opened));
        Ok(())
    }

    /// The handle's contents, if it is known and belongs to this inode.
    pub(crate) fn find(&self, node: u64, fh: u64) -> Option<HandleState> {
        let open = self.open.lock();
        let (of, opened) = open.get(&fh)?;
        (*of == node).then(|| opened.clone())
    }

    /// Forgets the handle.
    pub(crate) fn close(&self, fh: u64) {
        self.open.lock().remove(&fh);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_is_known_until_it_is_closed_and_only_for_its_node() {
        let handles = HandleTable::new();
        let fh = handles.open(fuse::ROOT_ID, HandleState::Unread).unwrap();
        assert!(handles.find(fuse::ROOT_ID, fh).is_some());
        assert!(handles.find(2, fh).is_none());
        handles.close(fh);
        assert!(handles.find(fuse::ROOT_ID, fh).is_none());
    }

    #[test]
    fn open_handles_are_limited() {
        let handles = HandleTable::new();
        for _ in 0..OPEN_MAX {
            handles.open(fuse::ROOT_ID, HandleState::Unread).unwrap();
        }
        assert_eq!(handles.open(fuse::ROOT_ID, HandleState::Unread).unwrap_err(), Errno::NFILE);
    }
}
