//! A client's flush. The leader decodes its inodes, and reads those that they replace, before it takes its lock.

use super::{Batch, ChangedInode, Namespace, Store, changed_inodes, read_record};
use crate::model::{Error, Inode, NodeRecord, StoreNumber, record};
use crate::rpc::Flush;
use base::NodeId;
use prost::Message;

pub struct FlushedRows {
    pub rows: Batch,
    /// The inodes among them, once they have been compared with a store.
    inodes: Option<Vec<ChangedInode>>,
}

impl From<Flush> for FlushedRows {
    fn from(flush: Flush) -> FlushedRows {
        FlushedRows { rows: flush.rows.into_iter().map(|row| (row.key, row.value)).collect(), inodes: None }
    }
}

impl FlushedRows {
    pub fn has_inodes(&self) -> bool {
        self.rows.range(record::inode_key(0)..=record::inode_key(u64::MAX)).next().is_some()
    }

    /// The owner of the youngest inode, who has probably made the changes.
    pub fn user(&self) -> Option<u32> {
        let ChangedInode { old, new, .. } = self.inodes.as_ref()?.last()?;
        new.as_ref().or(old.as_ref()).map(|inode| inode.uid)
    }

    pub fn compared_with(self, store: &dyn Store) -> Result<FlushedRows, Error> {
        let inodes = changed_inodes(&self.rows, |ino| read_record(store, &record::inode_key(ino)))?;
        Ok(FlushedRows { inodes: Some(inodes), ..self })
    }

    /// Reads those of the replaced inodes again that `may_have_changed` since the comparison.
    pub fn refresh(
        &mut self,
        store: &dyn Store,
        may_have_changed: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Error> {
        for (inode, (key, _)) in self.inodes.iter_mut().flatten().zip(self.rows.range(record::inode_key(0)..))
        {
            if may_have_changed(key) {
                inode.old = read_record(store, key)?;
            }
        }
        Ok(())
    }
}

impl<S: Store> Namespace<S> {
    /// Commits a client's rows together with its node's record. Returns the inodes that were created (true) or
    /// destroyed. What is left in `flushed` can be freed without the lock.
    pub(crate) fn commit_flush(
        &mut self,
        flushed: &mut FlushedRows,
        node: NodeId,
        record: NodeRecord,
    ) -> Result<Vec<(u64, bool)>, Error> {
        let (mut counters, mut changed) = (self.change(0, |change| change.counters())?, Vec::new());
        let mut rows = std::mem::take(&mut flushed.rows);
        let mut changes = match flushed.inodes.take() {
            Some(inodes) => self.changes_with(&rows, inodes)?,
            None => self.changes_of(&rows)?,
        };
        let exists = |inode: &Option<Inode>| inode.as_ref().is_some_and(|inode| !inode.is_retained);
        for ChangedInode { ino, new, .. } in
            changes.inodes.iter().filter(|inode| exists(&inode.old) != exists(&inode.new))
        {
            counters.inodes = counters.inodes.saturating_add_signed(if exists(new) { 1 } else { -1 });
            changed.push((*ino, exists(new)));
        }
        rows.insert(record::COUNTERS.to_vec(), Some(counters.encode_to_vec()));
        rows.insert(record::store_key(StoreNumber::first_of(node)), Some(record.encode_to_vec()));
        self.commit_with(rows, &mut changes)?;
        flushed.inodes = Some(changes.inodes);
        Ok(changed)
    }
}
