//! Copies the small objects of closed files. Each step is taken for a whole page, and the records change only twice.
//!
//! A page handles no failure. An object with which anything goes wrong is dropped from it, and is repaired alone.

use super::Rebuilder;
use super::garbage::JudgedObject;
use crate::host::now_ns;
use crate::mds::leader::{FILES_PER_BATCH, LeaderStore, Work};
use crate::mds::placements::LockedPlacements;
use crate::mds::stores::{PAGE_PATIENCE, StoreHealth, StoreStates, by_store};
use crate::model::retention::Comparison;
use crate::model::{Error, ObjectId, StoreNumber};
use crate::namespace::{Namespace, ObjectCopies, RebuiltCopy, read_all};
use crate::rpc::{ObjectCall, ObjectList, ObjectRequest, RebuildAttempt, RebuildStep};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

pub struct PagedCopy {
    /// What the records must say for the copy to go on.
    copies: ObjectCopies,
    /// The first current copy that is in service. Those before it are marked stale, which makes it the primary.
    source: StoreNumber,
    rebuild: RebuildAttempt,
    /// The object's version when the rebuild began.
    version: u64,
    /// The number of the life that the rebuild begins.
    life: u64,
    /// What the transfer shows, if the object stays in its page.
    comparison: Comparison,
    report: StageReport,
}

#[derive(Clone, Copy)]
enum Stage {
    Incomplete,
    Copied,
    Current,
}

/// Tells an object's task how far the object has come, when it leaves its page.
struct StageReport {
    stage: Stage,
    task: Option<oneshot::Sender<Stage>>,
}

impl Drop for StageReport {
    fn drop(&mut self) {
        self.task.take().into_iter().for_each(|task| _ = task.send(self.stage));
    }
}

type Page = Vec<PagedCopy>;

impl PagedCopy {
    fn object(&self) -> ObjectId {
        self.copies.object.into()
    }

    fn target(&self) -> StoreNumber {
        StoreNumber(self.rebuild.target)
    }

    fn lost(&self) -> &[StoreNumber] {
        self.copies.current.split(|store| *store == self.source).next().unwrap_or_default()
    }

    /// The number of copies that the file wants, if it is still closed and has the same copies.
    fn check(&self, namespace: &Namespace<LeaderStore>) -> Result<Option<usize>, Error> {
        let is_closed = !namespace.index.unsynced.contains(self.object().ino);
        let found = namespace.copies_and_wanted(self.object())?;
        Ok(found.filter(|(copies, _)| is_closed && *copies == self.copies).map(|(_, wanted)| wanted))
    }
}

/// Splits a page into the parts that change their records under one hold of the leader's lock.
fn batches(mut page: Page) -> Vec<Page> {
    page.sort_unstable_by_key(PagedCopy::object);
    let (count, mut copies) = (page.len().div_ceil(FILES_PER_BATCH), page.into_iter());
    (0..count).map(|_| copies.by_ref().take(FILES_PER_BATCH).collect()).collect()
}

impl Rebuilder {
    /// Copies an object to `target`, and makes that copy current. False if it has to be copied alone.
    pub(super) async fn copy_in_page(
        &self,
        copies: ObjectCopies,
        target: StoreNumber,
    ) -> Result<bool, Error> {
        let (object, states) = (ObjectId::from(copies.object), self.stores.latest());
        let Some(&source) = copies.current.iter().find(|store| states.serves(**store)) else {
            return Ok(false);
        };
        // A voucher covers only the copies that the inode lists.
        if copies.listed.contains(&target) {
            Box::pin(self.leader.revoke_vouchers(object.ino)).await?;
        }
        let (task, stage) = oneshot::channel();
        let rebuild = RebuildAttempt { target: target.0, started: now_ns() };
        let report = StageReport { stage: Stage::Incomplete, task: Some(task) };
        let comparison = Comparison { whole: vec![target], runs: states.runs.clone() };
        self.small_copies.push(PagedCopy {
            copies,
            source,
            rebuild,
            version: 0,
            life: 0,
            comparison,
            report,
        });
        let is_current = match stage.await.map_err(|_| Error::Stopped)? {
            Stage::Current => true,
            // The page may have waited in vain for the source, and then this is the only copy.
            Stage::Copied if self.stores.latest().health(target) != StoreHealth::Draining => {
                Box::pin(self.end_alone(object, rebuild)).await.is_ok()
            }
            Stage::Copied | Stage::Incomplete => false,
        };
        if !is_current {
            Box::pin(self.placements.cancel_rebuild(object)).await;
        }
        Ok(is_current)
    }

    async fn end_alone(&self, object: ObjectId, rebuild: RebuildAttempt) -> Result<(), Error> {
        self.leader.run(|change| change.add_stale_copy(object, StoreNumber(rebuild.target))).await?;
        self.placements.end_rebuild(object, rebuild, true).await
    }

    pub(super) async fn copy_page(self: Arc<Self>, page: Page) {
        let steps = async {
            let page = self.begin_page(page).await?;
            #[cfg(test)]
            if crate::sim::has(crate::sim::CanaryBug::ListsUncopiedPage) {
                return self.end_page(page).await;
            }
            let page = self.transfer(page).await?;
            let page = self.stamp(page).await?;
            self.end_page(page).await
        };
        self.leader.worker(Work::Repairs).step(steps).await
    }

    async fn lock_page(&self, page: &mut Page, with_targets: bool) -> LockedPlacements<'_> {
        let mut holders = Vec::new();
        for copy in page.iter() {
            let stores = copy.copies.current.iter().copied().chain(with_targets.then(|| copy.target()));
            holders.extend(stores.map(|store| (store, copy.object())));
        }
        let locked = self.placements.lock_page(holders).await;
        page.retain(|copy| locked.covers(copy.object()));
        locked
    }

    /// Marks the targets and the lost primaries stale. No inode changes, so no client is waited for.
    async fn begin_page(&self, mut page: Page) -> Result<Page, Error> {
        let successors = page.iter().filter(|copy| !copy.lost().is_empty());
        let asked = successors.map(|copy| (copy.source, copy.copies.object)).collect();
        let readable = self.stores.stat(asked).await?;
        page.retain(|copy| copy.lost().is_empty() || readable.has(copy.object(), copy.source));
        let (locked, mut begun) = (self.lock_page(&mut page, false).await, Page::new());
        for batch in batches(page) {
            let versions = self.leader.read(|namespace| {
                let versions = read_all(batch.iter().map(|copy| {
                    let history = namespace.history(copy.object());
                    let (wanted, history) = (copy.check(namespace)?, history?);
                    let may_overwrite = !history.note(copy.target()).may_be_newer();
                    Ok((wanted.is_some() && may_overwrite).then_some((history.version, history.lives + 1)))
                }))?;
                let valid =
                    || batch.iter().zip(&versions).filter_map(|(copy, version)| version.and(Some(copy)));
                namespace.begin_copies(valid().map(|copy| (&copy.copies, copy.lost(), copy.target())))?;
                for copy in valid() {
                    let stores = [&copy.copies.current[copy.lost().len()..], &[copy.target()]].concat();
                    locked.begin_rebuild(copy.object(), copy.rebuild, stores);
                }
                Ok(versions)
            });
            for (version, mut copy) in versions.await?.into_iter().zip(batch) {
                copy.copies.current.drain(..copy.lost().len());
                begun.extend(version.map(|(version, life)| PagedCopy { version, life, ..copy }));
            }
            tokio::task::yield_now().await;
        }
        Ok(begun)
    }

    /// Has the sources send their data. Keeps the objects that are whole and undamaged.
    async fn transfer(&self, page: Page) -> Result<Page, Error> {
        let parts = |copy: &PagedCopy| [copy.source, copy.target()].map(|store| (store, copy.copies.object));
        let prefetch = |(store, objects): (_, Vec<_>)| {
            self.leader.peers.store(store, ObjectCall::Prefetch(ObjectList::of(objects)))
        };
        let lists = by_store(page.iter().flat_map(parts));
        join_all(lists.into_iter().map(prefetch)).await;
        let rebuild = |copy: &PagedCopy| {
            let step = RebuildStep { rebuild: copy.rebuild, offset: None, requires_space: true };
            ObjectRequest::new(copy.copies.object, ObjectCall::Rebuild(step))
        };
        let (sources, mut copied) = (by_store(page.into_iter().map(|copy| (copy.source, copy))), Page::new());
        for (mut copy, response) in self.stores.call_each(sources, rebuild).await {
            self.scrubber.note_damage(copy.object(), 0, &response)?;
            self.progress.add(response.length);
            if response.offset.is_none() && response.damage.iter().all(|damage| damage.repaired) {
                copy.report.stage = Stage::Copied;
                copied.push(copy);
            }
        }
        Ok(copied)
    }

    /// Gives the targets their objects' versions. That of a cancelled rebuild may lack a change, so it gets none.
    async fn stamp(&self, mut page: Page) -> Result<Page, Error> {
        page.retain(|copy| self.placements.is_running(copy.object(), copy.rebuild));
        let (mut stamped, due): (Page, Page) = page.into_iter().partition(|copy| copy.version == 0);
        // Files that were written together have the same version, and their store then syncs them together.
        let mut groups = BTreeMap::<_, Page>::new();
        due.into_iter().for_each(|copy| groups.entry((copy.target(), copy.version)).or_default().push(copy));
        let targets = by_store(groups.into_iter().map(|((target, _), group)| (target, group)));
        let runs: BTreeMap<_, _> = self.leader.namespace(|namespace| {
            Ok(targets.keys().map(|store| (*store, namespace.store_record(*store).run)).collect())
        })?;
        let stamp = |group: &Page| {
            let (objects, lives) =
                group.iter().map(|copy| (crate::model::ObjectRef::from(copy.object()), copy.life)).unzip();
            let list =
                ObjectList { objects, lives, run: runs[&group[0].target()], new_version: group[0].version };
            ObjectRequest::new(Default::default(), ObjectCall::SyncAndStat(list))
        };
        let mut generations = BTreeMap::new();
        for (group, response) in self.stores.call_each(targets, stamp).await {
            let latest = generations.entry(group[0].target()).or_default();
            *latest = response.generation.max(*latest);
            let stamps = group.into_iter().zip(response.stamps);
            stamped
                .extend(stamps.filter(|(copy, stamp)| stamp.version >= copy.version).map(|(copy, _)| copy));
        }
        for (store, generation) in generations {
            self.stores.note_generation(store, runs[&store], generation)?;
        }
        Ok(stamped)
    }

    /// Makes the targets current, and unlists the copies that they replace.
    async fn end_page(&self, mut page: Page) -> Result<(), Error> {
        let inos = |page: &Page| Vec::from_iter(page.iter().map(|copy| copy.object().ino));
        // A client may need a placement before it can give up its lock, so it is not waited for once they are locked.
        let _ = tokio::time::timeout(PAGE_PATIENCE, self.leader.revoke_inodes(&inos(&page))).await;
        let locked = self.lock_page(&mut page, true).await;
        let states = self.stores.states()?;
        for batch in batches(page) {
            let inos = inos(&batch);
            let ended = self.leader.change_uncached(&inos, |namespace, uncached| {
                let free = batch.iter().filter(|copy| uncached.contains(&copy.object().ino));
                let rebuilt =
                    read_all(free.filter_map(|copy| self.conclude(namespace, &states, copy).transpose()))?;
                namespace.end_copies(now_ns(), &rebuilt)?;
                Ok(Vec::from_iter(rebuilt.iter().map(|copy| copy.object)))
            });
            let ended = ended.await?;
            for mut copy in batch.into_iter().filter(|copy| ended.contains(&copy.object())) {
                locked.end_rebuild(copy.object());
                copy.report.stage = Stage::Current;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The change that completes a copy, unless the object or its placement has changed since the rebuild began.
    fn conclude(
        &self,
        namespace: &Namespace<LeaderStore>,
        states: &StoreStates,
        copy: &PagedCopy,
    ) -> Result<Option<RebuiltCopy>, Error> {
        let (object, target) = (copy.object(), copy.target());
        let (history, wanted) = (namespace.history(object), copy.check(namespace)?);
        let history = history?;
        let stands = history.version == copy.version
            && states.health(target) == StoreHealth::Good
            && self.placements.is_running(object, copy.rebuild);
        Ok(wanted.filter(|_| stands).map(|wanted| {
            let listed = states.listed_after_copy(&copy.copies, target, wanted);
            let mut staying = [&copy.copies.current[..], &[target]].concat();
            staying.retain(|store| listed.contains(store));
            let judged = JudgedObject {
                object,
                current: Some(&staying),
                history: &history,
                comparison: Some(&copy.comparison),
            };
            let surplus = copy.copies.listed.iter().filter(|store| !listed.contains(store));
            let unlisted = Vec::from_iter(surplus.flat_map(|store| self.judge(namespace, &judged, *store)));
            let mut dropped = Vec::from_iter(unlisted.iter().map(|permit| permit.store()));
            dropped.retain(|store| copy.copies.current.contains(store));
            RebuiltCopy { object, target, unlisted, dropped, history }
        }))
    }
}
