//! Brings every object to its number of copies, in the background and at a limited rate: after a failure, for a drain, and
//! when the number has changed. Files stay in use meanwhile.

mod balance;
mod moves;
pub mod plan;
mod reinstate;

use super::background::logged;
use super::namespace::ObjectCopies;
use super::record::Inode;
use super::server::MetadataServer;
use crate::admin::StoreState;
use crate::error::Error;
use crate::file_mutex::FileMutex;
use crate::rpc::{Damage, ObjectCall, ObjectId, ObjectList, RebuildStep};
use crate::store_number::StoreNumber;
use futures_util::StreamExt;
use parking_lot::Mutex;
use plan::{RebuildAction, StoreStates};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout};

const OBJECTS_AT_ONCE: usize = 8;
/// If the backlog grows beyond this many files, all files are scanned instead.
const BACKLOG_MAX: usize = 1 << 16;
/// Failures of one object before it waits for the next retry.
const FAILURES_MAX: usize = 2;
/// A write that the target refuses cancels the rebuild, and is sent again. It has this long to succeed before the next attempt.
const CANCELLED_PAUSE: Duration = Duration::from_secs(1);
/// The minimum and maximum of the exponential backoff before failed work is retried.
const RETRY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(300)];
const IDLE_CHECK: Duration = Duration::from_secs(1);
const MARKS_PER_PAGE: usize = 256;

/// The files whose copies may have to be added, moved or removed.
#[derive(Default)]
pub struct RebuildBacklog {
    due: Mutex<InodeSet>,
    changed: Notify,
    /// The files that wait for the next retry.
    failed: Mutex<InodeSet>,
    next_transfer: Mutex<Option<Instant>>,
    busy: FileMutex,
}

#[derive(Default)]
struct InodeSet {
    all: bool,
    inos: BTreeSet<u64>,
}

impl InodeSet {
    fn add(&mut self, ino: u64) {
        self.all |= self.inos.len() == BACKLOG_MAX;
        self.inos.extend((!self.all).then_some(ino));
    }

    fn is_empty(&self) -> bool {
        !self.all && self.inos.is_empty()
    }
}

impl RebuildBacklog {
    pub fn add(&self, ino: u64) {
        self.due.lock().add(ino);
        self.wake();
    }

    pub fn add_all(&self) {
        self.due.lock().all = true;
        self.wake();
    }

    /// Held while an object's copies are added or removed. The top bits of an inode number are free for the stripe.
    async fn lock(&self, object: ObjectId) -> OwnedMutexGuard<()> {
        self.busy.lock(object.ino ^ u64::from(object.stripe) << 48).await
    }

    pub fn wake(&self) {
        self.changed.notify_one();
    }
}

impl MetadataServer {
    async fn pass(&self, due: InodeSet) -> Result<(), Error> {
        if !due.all {
            let inos: Vec<u64> = due.inos.into_iter().collect();
            for inos in inos.chunks(MARKS_PER_PAGE) {
                self.rebuild_files(self.namespace(|namespace| namespace.inodes(inos))?).await?;
            }
            for ino in inos {
                self.remove_garbage(ino, ino).await?;
            }
            return Ok(());
        }
        let mut next = 0;
        while let Some(inodes) = self.next_inodes(&mut next).await? {
            self.rebuild_files(inodes).await?;
        }
        self.remove_garbage(0, u64::MAX).await
    }

    async fn rebuild_files(&self, inodes: Vec<Inode>) -> Result<(), Error> {
        let stale: Vec<ObjectId> = self.namespace(|namespace| {
            let marked = inodes.iter().filter(|inode| namespace.has_stale_copies(inode.ino));
            Ok(marked.flat_map(Inode::placed_objects).map(|(object, _)| object.into()).collect())
        })?;
        let reinstate = |object| async move { logged(self.reinstate(object).await) };
        futures_util::stream::iter(stale).for_each_concurrent(OBJECTS_AT_ONCE, reinstate).await;
        let (stores, mut objects) = (self.stores()?, Vec::new());
        self.namespace(|namespace| {
            for inode in &inodes {
                let wanted = namespace.wanted_copies(inode);
                let is_due = |copies: &ObjectCopies| stores.next_step(copies, wanted, &[]).is_some();
                objects.extend(
                    namespace.copies_in(inode).filter(is_due).map(|copies| (copies.object.into(), wanted)),
                );
            }
            Ok(())
        })?;
        let rebuild = |(object, wanted)| async move { logged(self.rebuild(object, wanted).await) };
        futures_util::stream::iter(objects).for_each_concurrent(OBJECTS_AT_ONCE, rebuild).await;
        Ok(())
    }

    async fn rebuild(&self, object: ObjectId, wanted: usize) -> Result<(), Error> {
        let (_turn, mut failed, mut compared) = (self.backlog.lock(object).await, Vec::new(), None);
        while failed.len() < FAILURES_MAX
            && let Some(copies) = self.namespace(|namespace| namespace.copies_of(object))?
        {
            let stores = self.stores()?;
            let (store, result) = match stores.next_step(&copies, wanted, &failed) {
                None => break,
                Some(RebuildAction::CopyTo(store)) => {
                    (store, self.copy(&copies, store, true).await.map(|damage| compared = Some(damage)))
                }
                Some(RebuildAction::Remove(store)) => {
                    (store, self.unlist(object, store, compared.clone()).await)
                }
            };
            match result {
                Ok(()) | Err(Error::Errno(Errno::NOENT)) => {}
                Err(Error::Stopped) => return Ok(()),
                Err(error) => {
                    tracing::warn!(object.ino, object.stripe, %store, %error, "cannot rebuild a copy; it is tried again later");
                    self.backlog.failed.lock().add(object.ino);
                    failed.push(store);
                    if matches!(error, Error::Errno(crate::rpc::MISDIRECTED)) {
                        tokio::time::sleep(CANCELLED_PAUSE).await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes the copy on `store` from the inode, once the other copies are known not to need it for a repair. `compared` is
    /// the unrepaired damage from a comparison that has just run, if one has.
    async fn unlist(
        &self,
        object: ObjectId,
        store: StoreNumber,
        compared: Option<Vec<Damage>>,
    ) -> Result<(), Error> {
        let damage = match compared {
            Some(damage) => damage,
            None => self.scrub_object(object).await?,
        };
        let (copies, stores) =
            (self.namespace(|namespace| namespace.copies_of(object))?.ok_or(Errno::NOENT)?, self.stores()?);
        // The copy may still help with a repair: a store that counts as in service may have been unable to read it just now.
        let may_help = stores.health.contains_key(&store)
            && !self.namespace(|namespace| Ok(namespace.is_draining(store)))?;
        if damage.iter().any(|damage| damage.is_conflict || may_help) {
            return Err(Errno::UCLEAN.into());
        }
        let is_spare = copies.current.iter().any(|other| *other != store && stores.serves(*other));
        if !is_spare || !self.mark_stale(object, &[store]).await? {
            return Err(Errno::AGAIN.into());
        }
        self.run(|change| change.move_stale_copy(object, store, false)).await
    }

    /// Copies an object to `target`. Returns the damage that no copy could repair.
    async fn copy(
        &self,
        copies: &ObjectCopies,
        target: StoreNumber,
        is_throttled: bool,
    ) -> Result<Vec<Damage>, Error> {
        let (object, stores) = (ObjectId::from(copies.object), self.stores()?);
        let (lost, rest) = copies
            .current
            .split_at(copies.current.iter().take_while(|store| !stores.serves(**store)).count());
        if !lost.is_empty() {
            let source = *rest.first().ok_or(Errno::AGAIN)?;
            let is_readable = self
                .ask_stores(vec![(source, copies.object)], None, ObjectCall::Stat)
                .await?
                .has(object, source);
            if !is_readable || !self.mark_stale(object, lost).await? {
                return Err(Errno::AGAIN.into());
            }
        }
        if !self.namespace(|namespace| namespace.mark_stale(object, &[target]))? {
            return Err(Errno::AGAIN.into());
        }
        self.run(|change| change.move_stale_copy(object, target, true)).await?;
        let (placement, rebuild) = self.begin_rebuild(object, target).await?;
        let (mut step, mut damage) = (RebuildStep { rebuild, offset: None }, Vec::new());
        let copied = async {
            let source = placement.primary().ok_or(Errno::NOENT)?;
            loop {
                let response = self.peers.copy(source, copies.object, ObjectCall::Rebuild(step)).await?;
                self.note_damage(object, step.offset.unwrap_or(0), &response)?;
                damage.extend(response.damage.into_iter().filter(|damage| !damage.repaired));
                if is_throttled {
                    self.throttle(response.length).await?;
                }
                step.offset = response.offset;
                if step.offset.is_none() {
                    return Ok::<(), Error>(());
                }
            }
        };
        let copied = copied.await;
        let ended = self.end_rebuild(object, rebuild, copied.is_ok()).await;
        // The source copy may be the one at fault.
        if let Err(Error::Directory { .. }) = copied {
            self.scrubs.suspect(object);
        }
        copied.and(ended).map(|()| damage)
    }

    /// Rebuilds and scrubs share the rebuild rate.
    pub(super) async fn throttle(&self, bytes: u64) -> Result<(), Error> {
        let mib_s = self.namespace(|namespace| Ok(namespace.index.settings.rebuild_mib_s()))?;
        let time = Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / f64::from(mib_s));
        let until = {
            let (mut next, now) = (self.backlog.next_transfer.lock(), Instant::now());
            let until = now.max(next.unwrap_or(now) + time);
            *next.insert(until)
        };
        sleep_until(until).await;
        Ok(())
    }

    /// Destroys the stale copies of these files that no inode lists.
    async fn remove_garbage(&self, first: u64, last: u64) -> Result<(), Error> {
        let end = Bound::Included((ObjectId { ino: last, stripe: u32::MAX }, StoreNumber(u32::MAX)));
        let mut start = Bound::Included((ObjectId { ino: first, stripe: 0 }, StoreNumber(0)));
        loop {
            let marks: Vec<(ObjectId, StoreNumber)> = self.namespace(|namespace| {
                Ok(namespace.index.stale.range((start, end)).take(MARKS_PER_PAGE).copied().collect())
            })?;
            let Some(&mark) = marks.last() else { return Ok(()) };
            start = Bound::Excluded(mark);
            for (object, store) in marks {
                let is_removed = self.is_removed(store)?;
                if !is_removed && self.store_state(store) != StoreState::Up {
                    continue;
                }
                let is_garbage = || {
                    self.namespace(|namespace| {
                        let is_listed =
                            namespace.copies_of(object)?.is_some_and(|copies| copies.listed.contains(&store));
                        Ok(!is_listed && namespace.index.stale.contains(&(object, store)))
                    })
                };
                if !is_garbage()? {
                    continue;
                }
                let _turn = self.backlog.lock(object).await;
                if !is_garbage()? {
                    continue;
                }
                self.sync().await?;
                let destroy = ObjectCall::Destroy(ObjectList::of([object.into()]));
                match is_removed || self.peers.store(store, destroy).await.is_ok() {
                    true => self.namespace(|namespace| namespace.unmark(object, store))?,
                    false => self.backlog.failed.lock().add(object.ino),
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Works through the backlog of rebuilds until it is dropped.
pub async fn run(server: &MetadataServer) {
    let (mut stores, mut retry_at, mut pause) =
        (std::sync::Arc::new(StoreStates::default()), Instant::now(), RETRY[0]);
    loop {
        let mut due = std::mem::take(&mut *server.backlog.due.lock());
        logged(server.weigh_stores());
        let before = std::mem::replace(&mut stores, server.tracked.latest());
        if !stores.is_like(&before) {
            (due.all, pause) = (true, RETRY[0]);
        }
        if Instant::now() >= retry_at && !server.backlog.failed.lock().is_empty() {
            let failed = std::mem::take(&mut *server.backlog.failed.lock());
            due.all |= failed.all;
            due.inos.extend(failed.inos);
            (retry_at, pause) = (Instant::now() + pause, (pause * 2).min(RETRY[1]));
        }
        if !due.is_empty() {
            logged(server.pass(due).await);
        }
        let _ = timeout(IDLE_CHECK, server.backlog.changed.notified()).await;
    }
}
