//! Syncing a store's objects: on request, periodically, and after its disk has hung or failed.

use super::{OpenObject, Store, file_names};
use crate::model::{ObjectId, ObjectRef};
use crate::ost::ObjectError;
use crate::ost::disk::in_groups;
use crate::ost::superblock::IdleChangeCount;
use crate::ost::volume::if_present;
use crate::ost::watchdog::SyscallKind;
use futures_util::future::{join_all, try_join_all};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// With more dirty objects, one syncfs(2) is cheaper than an fsync of each.
const SINGLE_SYNCS_MAX: usize = 64;

impl Store {
    /// Makes data, checksums and directory entries durable. `idle` tells which objects expect no more overwrites.
    pub(in crate::ost) async fn sync(
        &self,
        objects: &[Arc<OpenObject>],
        idle: impl Fn(&OpenObject) -> bool,
    ) -> Result<(), ObjectError> {
        let (mut snapshots, mut outcome) = (Vec::new(), Ok(()));
        for (open, begun) in objects.iter().zip(in_groups(objects, |open| open.begin_sync()).await) {
            match begun {
                Ok(snapshot) => snapshots.push((open, snapshot)),
                Err(fault) => outcome = Err(fault),
            }
        }
        let due =
            snapshots.iter().filter(|(_, snapshot)| snapshot.is_dirty || snapshot.has_new_stamp).count();
        let volume = self.volume.clone();
        // An error of syncfs(2) may be that of another program's file. The sync of each object then tells.
        let all_synced = due > SINGLE_SYNCS_MAX
            && self.disk.run_as(SyscallKind::Sync, move || Ok(volume.sync_all()?)).await.is_ok();
        let each = snapshots.into_iter().map(|(open, snapshot)| {
            let idle = idle(open);
            let files = if snapshot.is_dirty { 2 } else { usize::from(snapshot.has_new_stamp) };
            async move {
                let result = self.sync_files(open, if all_synced { 0 } else { files }, snapshot.is_new).await;
                open.end_sync(snapshot, result, idle).await
            }
        });
        let outcome = join_all(each).await.into_iter().fold(outcome, Result::and);
        self.require_no_failed_sync().and(outcome)
    }

    /// Makes an object's changes durable for fsync(2).
    pub(in crate::ost) async fn sync_changes(&self, object: ObjectRef, tag: u32) -> Result<(), ObjectError> {
        let open = self.get(object).await?;
        open.iter().filter(|_| tag != 0).for_each(|open| open.set_sync_tag(tag));
        let is_synced = match &open {
            Some(open) => open.sync_overwrites().await,
            None => Ok(true),
        };
        match self.require_no_failed_sync().and(is_synced)? {
            true => Ok(()),
            false => self.sync(open.as_slice(), |_| false).await,
        }
    }

    /// Another copy may be given up for a block that a comparison has seen here. So a repair must be durable by then,
    /// also if the primary or this store's last daemon has died before its sync.
    pub(in crate::ost) async fn sync_repairs(&self, open: Arc<OpenObject>) -> Result<(), ObjectError> {
        self.sync_inherited().await?;
        if open.has_unsynced_repair().await { self.sync(&[open], |_| false).await } else { Ok(()) }
    }

    /// Makes reads of these blocks fail. They must be stable, or the recovery from a crash would compute checksums that
    /// fit whatever they hold.
    pub(in crate::ost) async fn mark_lost(
        &self,
        object: ObjectRef,
        first: u64,
        checksums: &[u32],
    ) -> Result<(), ObjectError> {
        let open = self.get_or_create(object).await?;
        while open.recover_step().await?.is_some() {}
        open.mark_lost(first, checksums).await?;
        self.sync(std::slice::from_ref(&open), |_| true).await?;
        open.sync_header().await
    }

    /// Linux reports a failed write-back to only one of two concurrent syncs.
    fn require_no_failed_sync(&self) -> Result<(), ObjectError> {
        if self.disk.watchdog.has_failed() {
            Err(ObjectError::OutOfService("a sync has failed".into()))
        } else {
            Ok(())
        }
    }

    /// Syncs the first `count` of the object's files: the checksum file, then the data file.
    async fn sync_files(&self, open: &OpenObject, count: usize, is_new: bool) -> Result<(), ObjectError> {
        if count == 0 {
            return Ok(());
        }
        let files = [open.checksums.clone(), open.data.clone()].into_iter().zip(file_names(open.name));
        let syncs = files.take(count).map(|(file, name)| {
            let volume = self.volume.clone();
            self.disk.sync(move || {
                file.sync().and_then(|()| if is_new { volume.sync_entry(&name) } else { Ok(()) })
            })
        });
        try_join_all(syncs).await.map(drop)
    }

    /// Syncs each directory that has held a file of these objects. Unlike syncfs(2), that waits for no other data.
    pub(in crate::ost) async fn sync_removals(&self, objects: &[ObjectRef]) -> Result<(), ObjectError> {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::LeavesRemovalUnsynced) {
            return Ok(());
        }
        let mut names = Vec::from_iter(objects.iter().flat_map(|object| file_names((*object).into())));
        names.sort_unstable();
        names.dedup_by(|one, other| Path::new(one).parent() == Path::new(other).parent());
        let sync = |name: &String| {
            let (volume, name) = (self.volume.clone(), name.clone());
            // A failure here loses no write, so the store stays in service.
            self.disk.run_as(SyscallKind::Sync, move || Ok(if_present(volume.sync_entry(&name)).map(drop)?))
        };
        in_groups(&names, sync).await.into_iter().collect()
    }

    /// Syncs the objects, and then gives them a version durably. In one step a crash could keep the version without the data.
    pub(in crate::ost) async fn confirm(
        &self,
        objects: &[Arc<OpenObject>],
        version: u64,
    ) -> Result<(), ObjectError> {
        let changes = join_all(objects.iter().map(|open| open.changes())).await;
        self.sync(objects, |_| true).await?;
        if version == 0 || objects.is_empty() {
            return Ok(());
        }
        for (open, changes) in objects.iter().zip(changes) {
            open.set_version(version, changes).await;
        }
        tokio::try_join!(biased; self.sync(objects, |_| true), self.superblock.advance(0)).map(drop)
    }

    /// Makes durable what this daemon wrote.
    pub(in crate::ost) async fn sync_open(&self) -> Result<(), ObjectError> {
        self.sync(&self.all_open(), |_| true).await
    }

    /// Makes durable what an earlier daemon wrote.
    pub(in crate::ost) async fn sync_inherited(&self) -> Result<(), ObjectError> {
        self.inherited.get_or_try_init(|| self.sync_disk()).await.copied()
    }

    pub(in crate::ost) async fn sync_disk(&self) -> Result<(), ObjectError> {
        let volume = self.volume.clone();
        self.disk.sync(move || volume.sync_all()).await
    }

    /// Makes everything durable, and records that, unless changes go on. Only for a store that is registered.
    pub(in crate::ost) async fn sync_and_mark_clean(
        &self,
        since: Option<IdleChangeCount>,
    ) -> Result<(), ObjectError> {
        self.sync_open().await?;
        match since.filter(|_| self.inherited.initialized()) {
            Some(since) => self.superblock.mark_clean(since).await,
            None => Ok(()),
        }
    }

    fn all_open(&self) -> Vec<Arc<OpenObject>> {
        self.open.lock().values().cloned().collect()
    }

    /// Syncs all open objects and closes the idle ones, or to `make_room` all that it can.
    pub(super) async fn checkpoint(&self, make_room: bool) {
        let _alone = self.checkpointing.lock().await;
        if make_room && !self.is_full() {
            return;
        }
        let (objects, started) = (self.all_open(), Instant::now());
        for open in &objects {
            recover(open, started + SYNC_INTERVAL / 2).await;
        }
        // A failing disk shows in the sync.
        in_groups(&objects, |open| open.keep_time()).await;
        if let Err(fault) = self.sync(&objects, |open| make_room || !open.used.load(Relaxed)).await {
            tracing::error!(%fault, "cannot sync objects");
        }
        drop(objects);
        self.open.lock().retain(|name, open| {
            let stays = (open.used.swap(false, Relaxed) && !make_room)
                || Arc::strong_count(open) > 1
                || !open.can_close();
            if !stays && !open.allocated.lock().is_empty() {
                let allocated = open.allocated.lock().clone();
                self.allocated.lock().insert(*name, allocated);
            }
            stays
        });
    }

    /// Syncs the open objects periodically until it is dropped. The watchdog reports failed syncs.
    pub(in crate::ost) async fn sync_periodically(&self) {
        loop {
            let before = self.superblock.quiet();
            tokio::join!(biased; self.checkpoint(false), tokio::time::sleep(SYNC_INTERVAL));
            let _ = self.sync_inherited().await;
            if self.superblock.contents().is_dirty && before.is_some() && before == self.superblock.quiet() {
                let _ = self.sync_and_mark_clean(before).await;
            }
        }
    }

    /// After all requests were dropped in mid-flight: waits for their system calls, forgets what it knew of the objects, as
    /// a new daemon would, and syncs them. Fails if the disk still does not work.
    pub(in crate::ost) async fn reset(&self) -> Result<(), ObjectError> {
        self.disk.watchdog.idle().await;
        self.open.lock().clear();
        self.sync_disk().await?;
        self.superblock.probe().await
    }
}

/// Recomputes the checksums that a crash left in doubt, as far as there is time.
async fn recover(open: &OpenObject, deadline: Instant) {
    let ObjectId { ino, stripe } = open.name;
    while Instant::now() < deadline {
        match open.recover_step().await {
            Ok(None) => return,
            Ok(Some(0)) => {}
            Ok(Some(blocks)) => {
                tracing::warn!(ino, stripe, blocks, "recomputed the checksums of an interrupted write")
            }
            Err(fault) => return tracing::error!(ino, stripe, %fault, "cannot recompute checksums"),
        }
        tokio::task::yield_now().await;
    }
}
