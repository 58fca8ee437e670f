//! Builds the store index where it is missing, and goes through its lists.

use super::{FILES_PER_PAGE, Leader, Work};
use crate::model::{Error, Inode, StoreNumber};
use crate::namespace::file_groups::FileGroup;
use std::collections::BTreeSet;
use std::time::Duration;

const RETRY: Duration = Duration::from_secs(10);

/// A walk over the files that are in any of some lists, in the order of their numbers.
pub struct ListWalk {
    groups: Vec<FileGroup>,
    /// The least number that has not been returned; `u64::MAX` at the end.
    pub next: u64,
}

impl ListWalk {
    pub fn new(groups: Vec<FileGroup>, next: u64) -> ListWalk {
        ListWalk { groups, next }
    }

    /// Also the files with a stale copy there that their inodes no longer list.
    pub fn with_any_copy_on(stores: &[StoreNumber], next: u64) -> ListWalk {
        ListWalk::new(
            stores.iter().flat_map(|store| [FileGroup::OnStore(*store), FileGroup::Stale(*store)]).collect(),
            next,
        )
    }

    pub fn on_stores(stores: impl IntoIterator<Item = StoreNumber>, next: u64) -> ListWalk {
        ListWalk::new(stores.into_iter().map(FileGroup::OnStore).collect(), next)
    }
}

/// Builds the index whenever it is incomplete, until it is dropped.
pub async fn build_index(leader: &Leader) {
    let worker = leader.worker(Work::Index);
    loop {
        if !worker.note(leader.namespace(|namespace| Ok(namespace.is_indexed()))) {
            tracing::info!("building the index of the stores");
            if !worker.step(async { leader.complete_index().await.map(|()| true) }).await {
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tracing::info!("the index of the stores is complete");
            leader.due.repairs.add_all();
        }
        leader.due.index_renewed.notified().await;
    }
}

impl Leader {
    /// Returns when the lists are complete, and have all batches so far.
    pub async fn complete_index(&self) -> Result<(), Error> {
        while !self.read(|namespace| namespace.index_more()).await? {
            self.sync().await?;
        }
        self.sync().await
    }

    /// The next numbers in the lists, as far as those are built and committed; `None` at the end. The lists are read
    /// without the lock, because one that has been worked off is full of the database's records of removals.
    pub async fn next_listed(&self, walk: &mut ListWalk) -> Result<Option<Vec<u64>>, Error> {
        let (groups, first, limit) =
            (walk.groups.clone(), walk.next, base::limits::shrinkable(FILES_PER_PAGE, 1));
        if first == u64::MAX {
            return Ok(None);
        }
        let inos = self.read_applied(move |store| {
            let mut inos = BTreeSet::new();
            for group in groups {
                let rows = store.scan(&group.list_prefix(), &group.list_key(first), limit)?;
                inos.extend(
                    rows.iter().filter_map(|(key, _)| key.last_chunk().copied().map(u64::from_be_bytes)),
                );
            }
            Ok(Vec::from_iter(inos.into_iter().take(limit)))
        });
        let inos = inos.await?;
        walk.next = inos.get(limit - 1).map_or(u64::MAX, |last| last + 1);
        Ok(Some(inos))
    }

    /// As [`Leader::next_listed`], for complete lists. It returns the files that still exist.
    pub async fn next_files(&self, walk: &mut ListWalk) -> Result<Option<Vec<Inode>>, Error> {
        self.complete_index().await?;
        match self.next_listed(walk).await? {
            Some(inos) => self.load(&inos).await.map(Some),
            None => Ok(None),
        }
    }
}
