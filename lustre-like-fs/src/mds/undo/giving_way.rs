//! Gives up what is kept for recoveries when a store is full and the trash cannot help. Each file that is affected gets
//! a conflict in the same batch, so its job is warned at its next save, and refused a recovery until then.

use super::{ino_of, page};
use crate::mds::leader::Leader;
use crate::model::undo::{AnchorState, Obstacle, Region, RowKind, anchor_key};
use crate::model::{Error, Inode, StoreNumber, decode};
use crate::namespace::{Index, MetadataTransaction, Namespace, Store, read_all};
use crate::rpc::CHUNK_BYTES;
use prost::Message;
use rustix::io::Errno;

/// What a recovery would need of a file: the old data of a `region`, or without one the removed file itself.
struct KeptData {
    anchor: u64,
    ino: u64,
    region: Option<u64>,
    bytes: u64,
}

/// The anchors that no recovery is working on, those first that are the least likely to be needed.
pub fn unsealed_anchors(index: &Index) -> Vec<u64> {
    let in_state = |wanted| index.anchors.iter().filter(move |(_, state)| **state == wanted);
    [AnchorState::Removed, AnchorState::Refused, AnchorState::Open]
        .into_iter()
        .flat_map(in_state)
        .map(|(anchor, _)| *anchor)
        .collect()
}

/// Frees `needed` bytes on a store. ENOSPC, and nothing is given up, if all that the anchors keep would not do.
pub async fn give_way(
    leader: &Leader,
    anchors: &[u64],
    store: StoreNumber,
    needed: u64,
) -> Result<(), Error> {
    let (mut chosen, mut freed) = (Vec::new(), 0);
    for anchor in anchors {
        for data in kept_on(leader, *anchor, store).await? {
            freed += data.bytes;
            chosen.push(data);
            if freed >= needed {
                for data in &chosen {
                    leader.run(|change| change.give_up_kept(data)).await?;
                }
                tracing::warn!(freed, "space is short, so some jobs cannot go back to their last save");
                return leader.sync().await;
            }
        }
    }
    Err(Errno::NOSPC.into())
}

async fn kept_on(leader: &Leader, anchor: u64, store: StoreNumber) -> Result<Vec<KeptData>, Error> {
    let (mut all, mut from) = (Vec::new(), 0);
    while let inos = Vec::from_iter(page(leader, RowKind::Changed, anchor, from).await?.iter().map(ino_of))
        && let Some(last) = inos.last()
    {
        let each =
            leader.read(|namespace| read_all(inos.iter().map(|ino| namespace.kept_of(anchor, *ino, store))));
        all.extend(each.await?.into_iter().flatten());
        from = last + 1;
    }
    Ok(all)
}

impl<S: Store> Namespace<S> {
    /// The recorded bytes of a file on a store. `None` if it has no copy there, or if more than a record keeps it.
    fn freeable_bytes(&self, ino: u64, store: StoreNumber) -> Result<Option<u64>, Error> {
        let is_held = self.index.all_handles_of(ino).next().is_some() || self.snapshots_need_objects(ino)?;
        let inode = self.inode(ino)?.filter(|inode| inode.nlink == 0 && !is_held);
        let Some((map, layout)) = inode.and_then(|inode| inode.objects.zip(inode.layout)) else {
            return Ok(None);
        };
        let copies = map.objects.iter().filter(|object| object.stores(&layout).contains(&store));
        Ok(copies.map(|object| object.stat.blocks * 512).reduce(u64::saturating_add))
    }

    fn kept_of(&self, anchor: u64, ino: u64, store: StoreNumber) -> Result<Vec<KeptData>, Error> {
        let record = self.inode(ino)?.filter(Inode::may_get_name_back).and_then(|inode| inode.undo);
        let whole =
            self.freeable_bytes(ino, store)?.filter(|_| record.is_some_and(|own| own.actor.anchor == anchor));
        let prefix = RowKind::Region.key(anchor, ino);
        let regions = self.store().scan(&prefix, &prefix, usize::MAX)?.into_iter().map(|(key, value)| {
            let Region { number, keeper, copied, .. } = decode(&key, &value)?;
            // The size of a keeper that has just been written is not recorded yet.
            let bytes = u64::from(copied.count_ones()) * CHUNK_BYTES;
            Ok(self.freeable_bytes(keeper, store)?.map(|_| KeptData {
                anchor,
                ino,
                region: Some(number),
                bytes,
            }))
        });
        let whole = whole.map(|bytes| KeptData { anchor, ino, region: None, bytes });
        Ok(read_all(regions)?.into_iter().chain([whole]).flatten().collect())
    }
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// For a region it leaves the file's inode alone, whose lock may be held by the write that waits for space.
    fn give_up_kept(&mut self, &KeptData { anchor, ino, region, .. }: &KeptData) -> Result<(), Error> {
        let state = self.read(&anchor_key(anchor))?.filter(|state| *state != AnchorState::Sealed.value());
        let Some(state) = state else { return Ok(()) };
        let (conflict, mut file) = (RowKind::Conflict.key(anchor, ino), None);
        if let Some(number) = region {
            let key = Region::key(anchor, ino, number);
            let region: Region = self.record(&key)?.unwrap_or_default();
            let Some(keeper) = self.stored_inode(region.keeper)? else { return Ok(()) };
            self.write(key, Region { number, zeros: u64::MAX, ..Region::default() }.encode_to_vec());
            if self.read(&conflict)?.is_none() {
                file = Some(Inode { ino, ..keeper.clone() }.changed_file(Default::default()));
            }
            self.put_if_used(&Inode { keeps: 0, ..keeper })?;
        } else if let Some(mut inode) = self.stored_inode(ino)?
            && let Some(record) = inode.undo.take_if(|record| record.actor.anchor == anchor)
        {
            self.put_if_used(&inode)?;
            file = Some(inode.changed_file(*record));
        }
        // The sweep of a removed anchor may have passed its conflicts already.
        if let Some(mut file) = file.filter(|_| state != AnchorState::Removed.value()) {
            file.record.set_obstacle(Obstacle::OldDataLost);
            self.write(conflict, file.encode_to_vec());
        }
        Ok(())
    }
}
