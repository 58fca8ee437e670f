//! Records what the leader has seen of a file's objects, so that the leader need not take the file's lock for that.

use super::CacheState;
use crate::model::{Attr, ObjectState, record};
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
        if !seen.is_synced && entry.synced_version == seen.version {
            return Some(false);
        }
        // After a lost write, the pages may have data that the file lacks.
        if self.log.contents.failures.contains_key(&ino)
            || seen.stats.iter().any(|stat| stat.state() == ObjectState::Lost)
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
        let differs = shown.as_ref().is_some_and(|shown| contents(shown) != contents(&inode.attr()));
        // Nobody will hear of the loss of a write any more, so its pages go. The next open drops a closed file's.
        let drops_pages = is_final && entry.may_have_pages() && (!entry.is_unwritten() || shown.is_none());
        if (is_final && differs) || (drops_pages && entry.is_open(ino)) {
            return None;
        }
        let mut writes = change.into_batch();
        if !writes.is_empty() {
            // Only a changed inode keeps the lock from being given up before the other rows are flushed.
            writes.insert(record::inode_key(ino), Some(prost::Message::encode_to_vec(&inode)));
            self.commit(writes, None);
        }
        let (entry, blocks) =
            (self.records.entries.get_mut(&ino)?, seen.stats.iter().map(|stat| stat.blocks).sum());
        entry.pages.take_if(|_| drops_pages);
        if is_final {
            entry.settle(if seen.is_synced { seen.version } else { 0 });
        } else if shown.as_ref().is_some_and(|shown| shown.blocks < u64::min(blocks, shown.size / 512)) {
            // Only the stores know how much of its holes the writes have filled.
            self.set_extent(ino, None);
        }
        Some(self.attributes(ino) != shown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::records::{CachedInode, SizeAndMtime};
    use crate::model::{Inode, Layout, ObjectMap, ObjectRecord, ObjectStat, REGULAR};
    use crate::rpc::LockRef;
    use prost::Message;

    const SIZE: u64 = 1 << 20;

    /// A cache that has written 8 blocks of inode 7 through its pages.
    fn written(writers: u32) -> CacheState {
        let mut state = CacheState::new(base::NodeId(1), Box::new(vec![0; 10_000]));
        let objects = Some(ObjectMap {
            version: 3,
            stale: true,
            objects: vec![ObjectRecord::new(0)],
            ..Default::default()
        });
        let layout = Some(Layout { stripe_size: SIZE, osts: vec![1] });
        let inode = Inode { ino: 7, mode: REGULAR, nlink: 1, writers, objects, layout, ..Inode::default() };
        state.records.insert(LockRef { ino: 7, number: 5 }, Default::default(), CachedInode::complete);
        state.commit([(record::inode_key(7), Some(inode.encode_to_vec()))].into(), None);
        state.set_extent(7, Some(SizeAndMtime { size: SIZE, blocks: 8, mtime: 9, ctime: 9 }));
        state.add_pages(7, 0..SIZE);
        state
    }

    fn seen(length: u64, blocks: u64, is_synced: bool) -> Confirmation {
        let stats =
            vec![ObjectStat { stripe: 0, state: ObjectState::Present.into(), length, blocks, mtime: 9 }];
        Confirmation { ino: 7, version: 3, stats, is_synced, number: 5 }
    }

    #[test]
    fn an_open_file_keeps_its_pages_and_has_its_filled_holes_counted() {
        let mut state = written(1);
        assert_eq!([8, 16].map(|blocks| state.confirm(&seen(SIZE, blocks, true))), [Some(false), Some(true)]);
        assert!(state.has_pages(7, &(0..1)) && state.attributes(7).is_none());
    }

    #[test]
    fn a_closed_file_loses_its_written_pages_and_takes_no_outdated_look() {
        let mut state = written(0);
        assert_eq!(state.confirm(&Confirmation { number: 4, ..seen(SIZE, 8, false) }), None);
        assert_eq!(state.confirm(&seen(SIZE - 1, 8, false)), None);
        assert_eq!((state.confirm(&seen(SIZE, 8, false)), state.has_pages(7, &(0..1))), (Some(false), false));
        state.add_pages(7, 0..SIZE);
        assert_eq!(
            [seen(SIZE, 16, true), seen(SIZE, 8, false)].map(|seen| state.confirm(&seen)),
            [Some(true), Some(false)]
        );
        assert!(state.has_pages(7, &(0..1)) && state.attributes(7).unwrap().blocks == 16);
    }
}
