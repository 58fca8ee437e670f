//! What the metadata server knows of a file's objects: which may exist, and their lengths and times while nobody writes.

use crate::model::{Error, Inode, Layout, ObjectId, ObjectRecord, ObjectStat, ObjectState, record};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{MetaReply, SetTimes};
use rustix::io::Errno;

/// A growing file gets its objects in steps of this factor (1, 4, 16, ...), because each step costs a sync.
const GROWTH: u32 = 4;

impl<S: Store> MetadataTransaction<'_, S> {
    /// Notes that size and mtime have to be fetched from the objects. The caller stores the inode.
    pub(crate) fn mark_stale(&mut self, inode: &mut Inode) {
        let Some(map) = inode.objects.as_mut().filter(|map| !map.inline.growable) else { return };
        map.stale = true;
        map.advance(self.now);
        self.write(
            record::refresh_key(inode.ino),
            if inode.writers == 0 { record::CLOSED.to_vec() } else { Vec::new() },
        );
    }

    /// Assigns servers to object `stripe` and the next ones, so that they may be written.
    pub(crate) fn assign(&mut self, ino: u64, stripe: u32) -> Result<MetaReply, Error> {
        let mut inode = self.inode(ino)?;
        let count =
            inode.layout.as_ref().map(Layout::count).filter(|count| stripe < *count).ok_or(Errno::INVAL)?;
        if inode.placed_object(stripe).is_none() {
            (stripe..(stripe * GROWTH).clamp(1, count))
                .try_for_each(|stripe| self.add_object(&mut inode, stripe))?;
            self.mark_stale(&mut inode);
            self.put(&inode);
        }
        Ok(Self::reply(&inode))
    }

    /// Adds an object to the map. If its server has gone since the layout was chosen, it gets another.
    pub(crate) fn add_object(&self, inode: &mut Inode, stripe: u32) -> Result<(), Error> {
        let copies = if inode.copies == 0 { self.copies } else { inode.copies } as usize;
        let (layout, map) = inode.layout.as_mut().zip(inode.objects.as_mut()).ok_or(Errno::INVAL)?;
        if map.get(stripe).is_some() {
            return Ok(());
        }
        let stores = self.topology.copies_in(ObjectId { ino: inode.ino, stripe }, layout, map, copies);
        let (primary, replicas) = stores.split_first().ok_or(Errno::NOTCONN)?;
        layout.osts[stripe as usize] = primary.0;
        let replicas = replicas.iter().map(|store| store.0).collect();
        map.inline.growable = false;
        map.advance(self.now);
        map.objects.push(ObjectRecord { replicas, assigned: map.version, ..ObjectRecord::new(stripe) });
        Ok(())
    }

    pub(crate) fn set_times(&mut self, times: &SetTimes) -> Result<MetaReply, Error> {
        let mut inode = self.inode(times.set.ino)?;
        if let Some(map) = inode.objects.as_mut().filter(|map| map.stale) {
            map.update(&times.stats);
            self.mark_stale(&mut inode);
            self.put(&inode);
        }
        self.setattr(&times.set)
    }

    /// Records the `stats` of all objects that the file had at `version`. `synced`: they were made durable first.
    pub(crate) fn record_stats(
        &mut self,
        ino: u64,
        version: u64,
        stats: &[ObjectStat],
        synced: bool,
    ) -> Result<(), Error> {
        let Some(mut inode) = self.stored_inode(ino)? else { return Ok(()) };
        let before = inode.clone();
        let Some(map) = &mut inode.objects else { return Ok(()) };
        let is_final = inode.writers == 0 && map.version == version;
        for stat in stats {
            let Some(object) = map.get_mut(stat.stripe) else { continue };
            match stat.state() {
                ObjectState::Present => object.durable |= synced,
                ObjectState::Lost => object.durable = true,
                ObjectState::Absent if is_final && synced && !object.durable => {
                    // A stale copy may have data, which must not appear when the object is assigned again.
                    let stale = record::stale_prefix(ObjectId { ino, stripe: stat.stripe });
                    if self.scan(&stale, &stale, 1)?.is_empty() {
                        map.objects.retain(|object| object.stat.stripe != stat.stripe)
                    }
                }
                ObjectState::Absent => {}
            }
        }
        if is_final {
            map.stale = false;
            if let Some(written) = map.update(stats) {
                (inode.mtime, inode.ctime) = (written, inode.ctime.max(written));
            }
            if synced || map.objects.is_empty() {
                self.erase(record::refresh_key(ino));
            }
        }
        // Store the inode only if it has changed: any write revokes the readers' caches.
        if inode != before {
            self.put(&inode);
        }
        Ok(())
    }
}
