//! Open files: a file lives until its last name and its last handle are gone, whichever comes later.

use crate::model::{Error, Handle, Inode, record};
use crate::namespace::{MetadataTransaction, Row, Store};
use crate::rpc::{CACHING_HANDLE, EXECUTING_HANDLE, MetaReply};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    /// Records a handle. Idempotent. A reader leaves the inode as it is, so a client can do this under a shared lock.
    pub(crate) fn open(&mut self, handle: &Handle, writes: bool) -> Result<MetaReply, Error> {
        let mut inode = self.inode(handle.ino)?;
        if inode.is_regular() && self.read(&record::open_key(handle))?.is_none() {
            if inode.nlink == 0
                && (inode.trashed > 0 || inode.may_get_name_back())
                && !self.is_open(inode.ino)?
            {
                return Err(Errno::NOENT.into());
            }
            if self.is_busy(&inode, handle, writes)? {
                return Err(Errno::TXTBSY.into());
            }
            if writes {
                self.note_writer(&mut inode, handle)?;
            }
            self.add_handle(&mut inode, handle, writes);
            if writes {
                self.put(&inode);
            }
        }
        Ok(Self::reply(&inode))
    }

    /// Whether another node runs what is to be written, or writes what is to be run. Within a node the kernel checks that.
    fn is_busy(&self, inode: &Inode, handle: &Handle, writes: bool) -> Result<bool, Error> {
        let executes = |handle: &Handle| !handle.handle & (CACHING_HANDLE | EXECUTING_HANDLE) == 0;
        if !(if writes { inode.mode & 0o111 != 0 } else { inode.writers > 0 && executes(handle) }) {
            return Ok(false);
        }
        let conflicts = |(key, value): &Row| {
            let other = record::open_of_key(key).filter(|other| other.node != handle.node);
            other.is_some_and(
                |other| if value == record::WRITER { !writes } else { writes && executes(&other) },
            )
        };
        let prefix = record::opens_prefix(inode.ino);
        Ok(self.scan(&prefix, &prefix, usize::MAX)?.iter().any(conflicts))
    }

    /// Records a handle. If it `writes`, the caller stores the inode.
    pub(crate) fn add_handle(&mut self, inode: &mut Inode, handle: &Handle, writes: bool) {
        self.write(record::open_key(handle), record::handle_value(writes));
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
        self.close(handle)
    }

    /// Drops a handle. Idempotent.
    pub(crate) fn close(&mut self, handle: &Handle) -> Result<MetaReply, Error> {
        let Some(mut inode) = self.stored_inode(handle.ino)? else {
            return Ok(MetaReply::default());
        };
        let key = record::open_key(handle);
        let recorded = self.read(&key)?;
        if let Some(kind) = &recorded {
            self.erase(key);
            inode.writers = inode.writers.saturating_sub((kind == record::WRITER).into());
        }
        if !inode.is_wanted() && !self.is_open(inode.ino)? {
            self.destroy(&inode)?;
        } else if recorded.is_some_and(|kind| kind == record::WRITER) {
            self.mark_stale(&mut inode);
            self.put(&inode);
        }
        Ok(MetaReply::default())
    }
}
