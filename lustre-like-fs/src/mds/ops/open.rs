//! Open files: a file lives until its last name and its last handle are gone, whichever comes later.

use crate::error::Error;
use crate::mds::change::Change;
use crate::mds::record::{self, Inode};
use crate::mds::store::Store;
use crate::wire::{Handle, MetaReply};

/// The value in the record of a handle that is open for writing.
const WRITER: &[u8] = b"w";

impl<S: Store> Change<'_, S> {
    /// Records a handle. Idempotent.
    pub(crate) fn open(&mut self, handle: &Handle, writes: bool) -> Result<MetaReply, Error> {
        let mut inode = self.inode(handle.ino)?;
        if inode.is_regular() && self.read(&record::open_key(handle))?.is_none() {
            self.add_handle(&mut inode, handle, writes);
            self.put(&inode);
        }
        Ok(Self::reply(&inode))
    }

    /// The caller puts the inode.
    pub(crate) fn add_handle(&mut self, inode: &mut Inode, handle: &Handle, writes: bool) {
        self.write(record::open_key(handle), if writes { WRITER.to_vec() } else { Vec::new() });
        inode.handles += 1;
        if writes {
            inode.writers += 1;
            self.mark_stale(inode);
        }
    }

    /// Drops a handle and the locks taken through it. Idempotent.
    pub(crate) fn release(&mut self, handle: &Handle) -> Result<MetaReply, Error> {
        let Handle { ino, node, incarnation, .. } = *handle;
        self.drop_locks(ino, |lock| {
            (lock.owner.node, lock.owner.incarnation, lock.handle) == (node, incarnation, handle.handle)
        })?;
        let Some(mut inode) = self.record::<Inode>(&record::inode_key(ino))? else {
            return Ok(MetaReply::default());
        };
        let key = record::open_key(handle);
        let recorded = self.read(&key)?;
        if let Some(kind) = &recorded {
            self.erase(key);
            inode.handles = inode.handles.saturating_sub(1);
            inode.writers = inode.writers.saturating_sub((kind == WRITER).into());
        }
        if inode.nlink == 0 && inode.handles == 0 {
            self.destroy(&inode)?;
            return Ok(MetaReply::default());
        }
        // An unknown handle may be a writer's whose record a power cut has lost.
        if recorded.is_none_or(|kind| kind == WRITER) {
            self.mark_stale(&mut inode);
        }
        self.put(&inode);
        Ok(MetaReply::default())
    }
}
