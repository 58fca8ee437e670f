//! Records what the leader has seen of a file's objects, so that the leader need not take the file's lock for that.

use super::CacheState;
use crate::model::{Attr, record};
use crate::namespace::MetadataTransaction;
use crate::rpc::Confirmation;

impl CacheState {
    /// True if the file's attributes have changed. `None` if the leader has to revoke the lock after all.
    pub fn confirm(&mut self, seen: &Confirmation) -> Option<bool> {
        let (ino, topology) = (seen.ino, &self.settings.topology);
        let entry = self
            .records
            .exclusive(ino)
            .filter(|entry| !entry.is_being_revoked && entry.since <= seen.number)?;
        // After a lost write, the pages may have data that the file lacks.
        if self.log.contents.failures.contains_key(&ino)
            || self.has_pending_time(ino)
            || self.held.exceeds(self.held.credit)
        {
            return None;
        }
        let mut change = MetadataTransaction::new(&self.records, 0, (0, 0), topology);
        change.record_stats(ino, seen.version, &seen.stats, seen.is_synced).ok()?;
        let (shown, inode) = (entry.attributes(), change.inode(ino).ok()?);
        let is_final = inode.objects.as_ref().is_some_and(|map| !map.stale && map.version == seen.version);
        let contents = |attr: &Attr| (attr.size, attr.mtime);
        if is_final && shown.as_ref().is_some_and(|shown| contents(shown) != contents(&inode.attr())) {
            return None;
        }
        let mut writes = change.into_batch();
        if !writes.is_empty() {
            // Only a changed inode keeps the lock from being given up before the other rows are flushed.
            writes.insert(record::inode_key(ino), Some(prost::Message::encode_to_vec(&inode)));
            self.commit(writes, None);
        }
        self.records.entries.get_mut(&ino)?.extent.take_if(|_| is_final);
        Some(self.attributes(ino) != shown)
    }
}
