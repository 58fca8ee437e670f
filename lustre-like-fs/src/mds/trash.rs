//! The leader's part in the trash: its requests, its expiry, and [`giving_way`] when space runs short.

mod giving_way;

use super::leader::{FILES_PER_BATCH, Leader, Work};
use super::quotas::Quotas;
use super::rebuild::Rebuilder;
use super::removals::Removals;
use super::stores::Stores;
use crate::host::now_ns;
use crate::model::{Error, Inode, StorageSettings, StoreNumber, decode, record};
use crate::namespace::ops::trash::names_prefix;
use crate::namespace::{read_all, read_record};
use crate::rpc::{self, DISKS_FORMAT, TrashCall, TrashCursor, TrashEntries, TrashEntry, TrashResponse};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ENTRIES_PER_PAGE: usize = 256;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The expiry goes on where it has stopped, to keep clear of the database's records of removals. An entry can be
/// flushed behind that place, so it starts over now and then.
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);
/// A trash that cannot make room is searched for at most a twentieth of the time.
const PAUSE_PER_VAIN_SEARCH: u32 = 19;

/// Discards the entries whose time is over, and older ones while space is short, until it is dropped.
pub async fn run(trash: &Trash) {
    let worker = trash.leader.worker(Work::Trash);
    let (mut from, mut rescanned, mut may_have_entries) = (Vec::new(), Instant::now(), true);
    let mut next_search = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        let retention_s = worker.note(trash.leader.index(|index| index.storage.trash_s));
        if rescanned.elapsed() >= RESCAN_INTERVAL {
            (from, rescanned, may_have_entries) = (Vec::new(), Instant::now(), true);
        }
        if retention_s > 0 || may_have_entries {
            may_have_entries = worker.step(trash.expire_trash(&mut from)).await || retention_s > 0;
        }
        let begun = Instant::now();
        if retention_s > 0 && begun >= next_search && worker.step(trash.give_way_to_new_files()).await {
            next_search = Instant::now() + begun.elapsed() * PAUSE_PER_VAIN_SEARCH;
        }
    }
}

/// How many of these entries, oldest first, have had their time.
fn expired(entries: &[TrashEntry], retention_s: u64, now: i64) -> usize {
    let kept = i128::from(retention_s) * 1_000_000_000;
    entries.partition_point(|entry| kept == 0 || i128::from(entry.removed) + kept <= i128::from(now))
}

pub struct Trash {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    rebuilder: Arc<Rebuilder>,
    removals: Arc<Removals>,
    quotas: Arc<Quotas>,
    /// Held while the trash gives way. For each store, it has the key at which the next search begins.
    searches: tokio::sync::Mutex<BTreeMap<StoreNumber, Vec<u8>>>,
}

impl Trash {
    pub fn new(
        leader: Arc<Leader>,
        stores: Arc<Stores>,
        rebuilder: Arc<Rebuilder>,
        removals: Arc<Removals>,
        quotas: Arc<Quotas>,
    ) -> Trash {
        Trash { leader, stores, rebuilder, removals, quotas, searches: Default::default() }
    }

    pub async fn serve(&self, call: TrashCall) -> Result<TrashResponse, Error> {
        let mut response = TrashResponse::default();
        match call {
            TrashCall::Retention(()) => {}
            TrashCall::SetRetention(seconds) => self.set_retention(seconds).await?,
            TrashCall::List(cursor) => response = self.trash_page(cursor).await?,
            TrashCall::Restore(entries) => response.errnos = self.restore(&entries).await?,
            TrashCall::Discard(TrashEntries { entries, .. }) => _ = self.discard(&entries).await?,
            TrashCall::GiveWay(bytes) => self.give_way_on_full_stores(bytes).await?,
            TrashCall::GiveWayTo(shortage) => self.give_way_to(shortage).await?,
        }
        Ok(TrashResponse { retention_s: self.retention_s()?, ..response })
    }

    fn retention_s(&self) -> Result<u64, Error> {
        self.leader.index(|index| index.storage.trash_s)
    }

    /// Returns when all clients have the new setting.
    async fn set_retention(&self, trash_s: u64) -> Result<(), Error> {
        self.leader.require_format(DISKS_FORMAT)?;
        self.leader.namespace(|namespace| {
            let settings = StorageSettings { trash_s, ..namespace.index.storage.clone() };
            namespace.put(record::STORAGE_SETTINGS, &settings)
        })?;
        self.leader.flush_clients().await
    }

    async fn trash_page(&self, TrashCursor { place, from }: TrashCursor) -> Result<TrashResponse, Error> {
        let prefix = place.as_ref().map_or(record::TRASH.to_vec(), names_prefix);
        let page = self.leader.read_applied(move |store| {
            let rows = store.scan(&prefix, &from.max(prefix.clone()), ENTRIES_PER_PAGE)?;
            let mut entries = Vec::new();
            for (key, value) in &rows {
                let entry: TrashEntry = decode(key, value)?;
                let inode: Option<Inode> = read_record(store, &record::inode_key(entry.ino))?;
                let inode = inode.unwrap_or_default();
                let is_written = inode.writers > 0 || inode.objects.as_ref().is_some_and(|map| map.stale);
                entries.push(TrashEntry {
                    bytes: inode.data_bytes(),
                    has_name: inode.nlink > 0,
                    is_written,
                    ..entry
                });
            }
            let next = rows.get(ENTRIES_PER_PAGE - 1).map(|(key, _)| [&key[..], &[0]].concat());
            Ok(TrashResponse { entries, next, ..TrashResponse::default() })
        });
        page.await
    }

    async fn restore(&self, TrashEntries { entries, targets }: &TrashEntries) -> Result<Vec<u32>, Error> {
        let (mut errnos, pairs) = (Vec::new(), Vec::from_iter(entries.iter().zip(targets)));
        let has_quota = self
            .leader
            .index(|index| entries.iter().any(|entry| index.former_trees.contains_key(&entry.ino)))?;
        for pairs in pairs.chunks(FILES_PER_BATCH) {
            self.leader.namespace(|namespace| namespace.provide_inos())?;
            let restored = self.leader.run(|change| {
                read_all(pairs.iter().map(|(entry, to)| match change.restore(entry, to) {
                    Err(error @ Error::Errno(_)) => Ok(rpc::code(&error)),
                    result => result.map(|()| 0),
                }))
            });
            errnos.extend(restored.await?);
        }
        if has_quota {
            self.quotas.announce_limits().await?;
        }
        Ok(errnos)
    }

    /// Returns the bytes that it has freed.
    async fn discard(&self, entries: &[TrashEntry]) -> Result<u64, Error> {
        let mut freed = 0;
        for entries in entries.chunks(FILES_PER_BATCH) {
            let each = self.leader.run(|change| read_all(entries.iter().map(|entry| change.discard(entry))));
            freed += each.await?.into_iter().sum::<u64>();
        }
        self.leader.sync().await.map(|()| freed)
    }

    /// Discards the entries from this key on whose time is over. True if others are left.
    async fn expire_trash(&self, from: &mut Vec<u8>) -> Result<bool, Error> {
        loop {
            let page = self.trash_page(TrashCursor { place: None, from: from.clone() }).await?;
            let (over, left) = page.entries.split_at(expired(&page.entries, self.retention_s()?, now_ns()));
            if let Some(last) = over.last() {
                self.discard(over).await?;
                *from = last.key();
            }
            if !left.is_empty() || page.next.is_none() {
                return Ok(!left.is_empty());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_on_time_and_all_go_when_the_trash_is_switched_off() {
        const SECOND: i64 = 1_000_000_000;
        let entries = [10, 20, 99].map(|at| TrashEntry { removed: at * SECOND, ..TrashEntry::default() });
        let counts =
            [u64::MAX, 21, 20, 10, 1, 0].map(|retention_s| expired(&entries, retention_s, 30 * SECOND));
        assert_eq!(counts, [0, 0, 1, 2, 2, 3]);
    }
}
