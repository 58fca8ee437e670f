//! Discards entries before their time, when that makes room where it is needed.

use super::{ENTRIES_PER_PAGE, Trash};
use crate::mds::stores::is_full;
use crate::mds::{purging, undo};
use crate::model::{DiskSpace, Error, StoreNumber};
use crate::namespace::{Namespace, Store, read_all};
use crate::rpc::{Callback, Shortage, TrashCursor, TrashEntry, TrashResponse};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// Each time that the trash gives way, it frees so many bytes, or else so many entries, if it can.
const STEP_BYTES: u64 = 16 << 20;
const STEP_ENTRIES: usize = 16 * ENTRIES_PER_PAGE;
/// Even a change without data needs some blocks of its store.
const CHANGE_BYTES_MIN: u64 = 64 << 10;
/// A write that waits for space may hold up the revocation of a lock that giving way needs.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// With less room for the metadata, the trash gives way.
const METADATA_LOW_BYTES: u64 = 1 << 20;

/// What a file in the trash frees on one store.
#[derive(Clone, Copy)]
struct Gain {
    /// `None` if its size has not been recorded yet.
    bytes: Option<u64>,
    /// It goes only with all its entries.
    entries: usize,
}

/// The entries that are to make room on one store.
#[derive(Default)]
struct Selection {
    by_file: BTreeMap<u64, Vec<TrashEntry>>,
    chosen: Vec<TrashEntry>,
    freed: u64,
}

impl Selection {
    /// Takes the next oldest entry. True if that completes a step which frees the `needed` bytes.
    fn add(&mut self, entry: TrashEntry, gain: Gain, needed: u64) -> bool {
        let names = self.by_file.entry(entry.ino).or_default();
        names.push(entry);
        if names.len() >= gain.entries {
            self.chosen.append(names);
            self.freed = self.freed.saturating_add(gain.bytes.unwrap_or(STEP_BYTES));
        }
        self.freed >= needed && (self.freed >= STEP_BYTES || self.chosen.len() >= STEP_ENTRIES)
    }
}

/// How much has to be freed before a store takes `bytes` more. Other programs may have filled its reserve too.
fn deficit(space: &DiskSpace, bytes: u64) -> u64 {
    let below_reserve = crate::host::space::reserve(space.total).saturating_sub(space.free);
    bytes.saturating_sub(space.available).saturating_add(below_reserve).max(1)
}

impl<S: Store> Namespace<S> {
    /// `None` if the file has no copy there, or if a name, a handle or a snapshot would keep it.
    fn gain_on(&self, store: StoreNumber, ino: u64) -> Result<Option<Gain>, Error> {
        let Some(inode) = self.inode(ino)?.filter(|inode| inode.nlink == 0) else { return Ok(None) };
        let (Some(map), Some(layout)) = (&inode.objects, &inode.layout) else { return Ok(None) };
        let copies = map.objects.iter().filter(|object| object.stores(layout).contains(&store));
        let bytes: Option<u64> = copies.map(|object| object.stat.blocks * 512).reduce(u64::saturating_add);
        let is_free = bytes.is_some_and(|bytes| bytes > 0 || map.stale)
            && self.index.all_handles_of(ino).next().is_none()
            && !inode.may_get_name_back()
            && !self.snapshots_need_objects(ino)?;
        Ok(is_free.then(|| Gain { bytes: bytes.filter(|_| !map.stale), entries: inode.trashed as usize }))
    }
}

impl Trash {
    /// See [`crate::rpc::TrashCall::GiveWayTo`].
    pub(super) async fn give_way_to(&self, Shortage { object, bytes }: Shortage) -> Result<(), Error> {
        let bytes = bytes.max(CHANGE_BYTES_MIN);
        self.step(async |searches, anchors| {
            let copies = self.leader.load_copies(object.into()).await?.ok_or(Errno::NOSPC)?;
            // Many writers find a store full at once, and one step may do for all.
            let (mut rooms, mut entries) = (self.rebuilder.spaces().await?.rooms, Vec::new());
            rooms.retain(|store, space| copies.current.contains(store) && space.available < bytes);
            (!rooms.is_empty()).then_some(()).ok_or(Errno::AGAIN)?;
            for (store, space) in rooms {
                let needed = deficit(&space, bytes);
                match self.choose(searches, store, needed).await? {
                    Some(chosen) => entries.extend(chosen),
                    // One job's old data must not cost another its save.
                    None if anchors.is_empty()
                        || self.leader.load(&[object.ino]).await?.iter().any(|file| file.keeps > 0) =>
                    {
                        return Err(Errno::NOSPC.into());
                    }
                    None => {
                        undo::give_way(&self.leader, anchors, store, needed).await?;
                        // The change is sent again, and finds whatever else is lacking.
                        return purging::await_purges(&self.leader, &self.stores, &self.removals).await;
                    }
                }
            }
            self.discard_for_space(&entries).await
        })
        .await
    }

    /// Makes room for so many bytes on the stores that are full. ENOSPC if it can on none.
    pub(super) async fn give_way_on_full_stores(&self, bytes: u64) -> Result<(), Error> {
        self.step(async |searches, _| {
            let (mut rooms, mut entries) = (self.rebuilder.spaces().await?.rooms, Vec::new());
            rooms.retain(|_, space| is_full(space) || space.available < bytes);
            for (store, space) in rooms {
                entries
                    .extend(self.choose(searches, store, deficit(&space, bytes)).await?.unwrap_or_default());
            }
            self.discard_for_space(&entries).await
        })
        .await
    }

    /// Discards some of the oldest entries, since each takes room in the metadata. ENOSPC if there are none.
    pub async fn give_way_to_metadata(&self) -> Result<(), Error> {
        self.step(async |_, _| {
            if self.leader.spare_bytes() >= METADATA_LOW_BYTES {
                return Ok(());
            }
            let mut entries = self.oldest_closed().await?;
            if entries.is_empty() {
                self.flush_removals().await?;
                entries = self.oldest_closed().await?;
            }
            self.discard_for_space(&entries).await
        })
        .await
    }

    /// Gives way if the metadata is about to find no room. True if the trash was searched in vain.
    pub(super) async fn give_way_to_new_files(&self) -> Result<bool, Error> {
        if self.leader.spare_bytes() >= METADATA_LOW_BYTES {
            return Ok(false);
        }
        match self.give_way_to_metadata().await {
            Err(Error::Errno(Errno::NOSPC)) => Ok(true),
            result => result.map(|()| false),
        }
    }

    async fn step(
        &self,
        work: impl AsyncFnOnce(&mut BTreeMap<StoreNumber, Vec<u8>>, &[u64]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (retention_s, anchors) =
            self.leader.index(|index| (index.storage.trash_s, undo::unsealed_anchors(index)))?;
        (retention_s > 0 || !anchors.is_empty()).then_some(()).ok_or(Errno::NOSPC)?;
        let step = async { work(&mut *self.searches.lock().await, &anchors).await };
        timeout(STEP_TIMEOUT, step).await.map_err(|_| Errno::NOSPC)?
    }

    async fn flush_removals(&self) -> Result<(), Error> {
        let flush = |client| self.leader.peers.callback(client, Callback::FlushMetadata(()));
        join_all(self.leader.live_clients()?.into_iter().map(flush)).await;
        Ok(())
    }

    /// Old entries that free at least `needed` bytes on a store; `None` if all of the trash would not.
    async fn choose(
        &self,
        searches: &mut BTreeMap<StoreNumber, Vec<u8>>,
        store: StoreNumber,
        needed: u64,
    ) -> Result<Option<Vec<TrashEntry>>, Error> {
        let cursor = searches.entry(store).or_default();
        let mut chosen = self.search(cursor, store, needed).await?;
        if chosen.is_none() {
            cursor.clear();
            self.flush_removals().await?;
            chosen = self.search(cursor, store, needed).await?;
        }
        *cursor = chosen.iter().flatten().last().map(TrashEntry::key).unwrap_or_default();
        Ok(chosen)
    }

    /// Moves `cursor` past the first entries if they free nothing, so that a search which runs out of time is not in vain.
    async fn search(
        &self,
        cursor: &mut Vec<u8>,
        store: StoreNumber,
        needed: u64,
    ) -> Result<Option<Vec<TrashEntry>>, Error> {
        let (mut next, mut selection) = (Some(cursor.clone()), Selection::default());
        while let Some(from) = next {
            if selection.by_file.is_empty() {
                cursor.clone_from(&from);
            }
            let TrashResponse { entries, next: rest, .. } =
                self.trash_page(TrashCursor { place: None, from }).await?;
            let gains = self
                .leader
                .read(|namespace| read_all(entries.iter().map(|entry| namespace.gain_on(store, entry.ino))));
            let mut useful =
                gains.await?.into_iter().zip(entries).filter_map(|(gain, entry)| gain.zip(Some(entry)));
            let is_complete = useful.any(|(gain, entry)| selection.add(entry, gain, needed));
            next = rest.filter(|_| !is_complete);
        }
        Ok((selection.freed >= needed).then_some(selection.chosen))
    }

    /// An open file frees nothing, and may be the one whose writer is waiting for space under its lock.
    async fn oldest_closed(&self) -> Result<Vec<TrashEntry>, Error> {
        let (mut next, mut chosen) = (Some(Vec::new()), Vec::new());
        while let Some(from) = next.filter(|_| chosen.len() < STEP_ENTRIES) {
            let page = self.trash_page(TrashCursor { place: None, from }).await?;
            self.leader.index(|index| {
                let is_closed = |entry: &TrashEntry| index.handles_of(entry.ino).next().is_none();
                chosen.extend(page.entries.into_iter().filter(is_closed));
            })?;
            next = page.next;
        }
        Ok(chosen)
    }

    /// Returns when their space is free. ENOSPC if there are none.
    async fn discard_for_space(&self, entries: &[TrashEntry]) -> Result<(), Error> {
        (!entries.is_empty()).then_some(()).ok_or(Errno::NOSPC)?;
        let freed = self.discard(entries).await?;
        tracing::warn!(
            count = entries.len(),
            freed,
            "space is short, so old entries of the trash were discarded"
        );
        purging::await_purges(&self.leader, &self.stores, &self.removals).await?;
        self.rebuilder.spaces().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers (inode, bytes, entries) until a step is complete. Returns the inodes that were chosen, if it is.
    fn select(files: impl IntoIterator<Item = (u64, Option<u64>, usize)>, needed: u64) -> Option<Vec<u64>> {
        let mut selection = Selection::default();
        let is_complete = files.into_iter().any(|(ino, bytes, entries)| {
            selection.add(TrashEntry { ino, ..TrashEntry::default() }, Gain { bytes, entries }, needed)
        });
        is_complete.then(|| selection.chosen.iter().map(|entry| entry.ino).collect())
    }

    #[test]
    fn a_file_gives_way_only_with_all_its_names_and_counts_once() {
        let files = [(1, Some(STEP_BYTES), 2), (2, None, 1), (1, Some(STEP_BYTES), 2)];
        assert_eq!(select(files, 1), Some(vec![2]));
        assert_eq!(select(files, 2 * STEP_BYTES), Some(vec![2, 1, 1]));
        assert_eq!(select(files, 2 * STEP_BYTES + 1), None);
    }

    #[test]
    fn a_step_of_small_files_is_bounded_unless_more_are_needed() {
        let count = |needed| select((0..).map(|ino| (ino, Some(1), 1)), needed).unwrap().len();
        assert_eq!([count(1), count(5_000)], [STEP_ENTRIES, 5_000]);
    }

    #[test]
    fn the_deficit_includes_what_others_have_taken_of_the_reserve() {
        let (total, reserve) = (1 << 40, crate::host::space::reserve(1 << 40));
        assert_eq!(deficit(&DiskSpace { total, free: reserve + 30, available: 30 }, 100), 70);
        assert_eq!(deficit(&DiskSpace { total, free: reserve - 5, available: 0 }, 100), 105);
    }
}
