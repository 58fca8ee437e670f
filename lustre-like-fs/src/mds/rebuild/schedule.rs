//! Finds the objects that need repair, and keeps as many under way as the stores can take.
//!
//! The lists of the store index are the queue, so a new leader forgets nothing and no event walks the other files.

use super::Rebuilder;
use crate::mds::leader::{FILES_PER_PAGE, ListWalk, Work};
use crate::mds::stores::{RebuildAction, StoreHealth, StoreStates, WEIGHT_MAX};
use crate::model::record::marks_prefix;
use crate::model::{Error, ObjectId};
use crate::namespace::file_groups::FileGroup;
use crate::namespace::{Store, read_all};
use crate::rpc::COPIES_PER_STORE;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The most large objects that are under way, however many stores there are.
const OBJECTS_MAX: usize = 2_048;
/// A closed file's object up to this size is copied in a page.
const PAGED_BYTES_MAX: u64 = 4 << 20;
const BYTES_PER_WEIGHT: u64 = 256 << 10;
/// The most objects in a page. Their placements are locked together.
const PAGE_MAX: usize = 2_048;
/// How many objects are handed to the workers ahead.
const QUEUED_MAX: usize = 32;
/// The minimum and maximum of the exponential backoff before failed work is retried.
const RETRY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(300)];
const IDLE_CHECK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum Urgency {
    /// Objects that have one copy in service, and can get another.
    LastCopy,
    Any,
}

/// Whether an object takes its steps alone.
#[derive(Clone, Copy, PartialEq)]
pub enum Delivery {
    AtOnce,
    InPage,
}

impl Delivery {
    /// An object's share of what may be under way. A small one in a page mostly waits for the others.
    pub fn weight(self, bytes: u64) -> usize {
        match self {
            Delivery::AtOnce => WEIGHT_MAX,
            Delivery::InPage => (bytes.div_ceil(BYTES_PER_WEIGHT) as usize).clamp(1, WEIGHT_MAX),
        }
    }
}

/// An object that needs something.
pub struct Job {
    pub object: ObjectId,
    pub delivery: Delivery,
    /// Its length, as last recorded. Holes count, or it would wait for their rate after it has begun.
    pub bytes: u64,
    /// Changes when the job's place in the order no longer holds. Unless it has begun, it then gives way.
    pub plan: watch::Receiver<()>,
}

/// What was not handed to the workers, of a page of files.
struct PassedOver {
    needing_nothing: Vec<u64>,
    has_less_urgent: bool,
}

impl StoreStates {
    /// How many objects these stores can repair at a time.
    pub(super) fn objects_at_once(&self) -> usize {
        let serving = self.health.keys().filter(|store| self.serves(**store)).count();
        (serving * COPIES_PER_STORE).clamp(COPIES_PER_STORE, OBJECTS_MAX)
    }

    /// Whether something can be done about the files of this group now, and what the most urgent of them may be.
    fn urgency(&self, group: FileGroup) -> Option<Urgency> {
        match group {
            FileGroup::OnStore(store) if self.health(store) == StoreHealth::Lost => Some(Urgency::LastCopy),
            FileGroup::OnStore(store) if self.health(store) == StoreHealth::Draining => Some(Urgency::Any),
            FileGroup::Stale(store) if self.serves(store) => Some(Urgency::LastCopy),
            FileGroup::Stale(store) if !self.health.contains_key(&store) => Some(Urgency::Any),
            FileGroup::Lacking(1) if self.nodes > 1 => Some(Urgency::LastCopy),
            FileGroup::Lacking(copies) if self.nodes > copies as usize => Some(Urgency::Any),
            FileGroup::Surplus => Some(Urgency::Any),
            _ => None,
        }
    }
}

/// Repairs objects until it is dropped.
pub async fn run(rebuilder: &Arc<Rebuilder>) {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    // A copy counts on two stores, so this is half of what they admit: one page is copied while another is recorded.
    let page_max = || (rebuilder.stores.latest().objects_at_once() * WEIGHT_MAX / 4).min(PAGE_MAX);
    tokio::join!(
        biased;
        work(rebuilder, receiver),
        feed_files(rebuilder, &sender),
        feed_lists(rebuilder, &sender),
        rebuilder.small_copies.serve(page_max, |page| rebuilder.clone().copy_page(page)),
        rebuilder.garbage.serve(page_max, |page| rebuilder.clone().destroy_page(page)),
    );
}

async fn work(rebuilder: &Arc<Rebuilder>, mut objects: mpsc::Receiver<Job>) {
    let (mut running, mut weight) = (JoinSet::<usize>::new(), 0);
    let most = || rebuilder.stores.latest().objects_at_once() * WEIGHT_MAX;
    loop {
        tokio::select! {
            biased;
            Some(ended) = running.join_next() => match ended {
                Ok(own) => weight -= own,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => {}
            },
            Some(job) = objects.recv(), if weight < most() => match rebuilder.running.lock().entry(job.object) {
                _ if job.plan.has_changed().unwrap_or(true) => {}
                Entry::Occupied(mut next) => drop(next.insert(Some(job))),
                Entry::Vacant(place) => {
                    let own = job.delivery.weight(job.bytes);
                    place.insert(None);
                    weight += own;
                    running.spawn(repair_while_due(rebuilder.clone(), job).map(move |()| own));
                }
            },
        }
    }
}

/// It repeats only this object: two of one file would otherwise keep making each other due.
async fn repair_while_due(rebuilder: Arc<Rebuilder>, mut job: Job) {
    let object = job.object;
    loop {
        let is_done = rebuilder.leader.worker(Work::Repairs).step(rebuilder.repair(job)).await;
        let mut running = rebuilder.running.lock();
        match running.remove(&object).flatten() {
            _ if !is_done => return rebuilder.failed.lock().add(object.ino),
            Some(next) => job = next,
            None => return,
        }
        running.insert(object, None);
    }
}

async fn feed_files(rebuilder: &Rebuilder, objects: &mpsc::Sender<Job>) {
    let worker = rebuilder.leader.worker(Work::Repairs);
    loop {
        let inos = {
            let mut due = rebuilder.leader.due.repairs.files.lock();
            Vec::from_iter(std::iter::from_fn(|| due.inos.pop_first()).take(FILES_PER_PAGE))
        };
        if inos.is_empty() {
            rebuilder.leader.due.repairs.files_due.notified().await;
        } else if !worker
            .step(async { rebuilder.feed(&inos, Urgency::Any, objects).await.map(|_| true) })
            .await
        {
            inos.iter().for_each(|ino| rebuilder.failed.lock().add(*ino));
        }
    }
}

/// Walks the lists again whenever the stores change. What has been repaired has left them, so that costs little.
async fn feed_lists(rebuilder: &Rebuilder, objects: &mpsc::Sender<Job>) {
    let worker = rebuilder.leader.worker(Work::Repairs);
    let (repairs, mut retry_at, mut pause) = (&rebuilder.leader.due.repairs, Instant::now(), RETRY[0]);
    let mut planned_for = rebuilder.stores.latest();
    loop {
        repairs.files.lock().all = false;
        let Some(stores) = worker.note(rebuilder.stores.states().map(Some)) else {
            // The server has stopped. This task can be dropped only while it waits.
            sleep(IDLE_CHECK).await;
            continue;
        };
        // Incomplete lists would not bring back the jobs that give way.
        if !std::mem::replace(&mut planned_for, stores.clone()).is_like(&stores)
            && worker.note(rebuilder.leader.namespace(|namespace| Ok(namespace.is_indexed())))
        {
            rebuilder.plan.send_replace(());
        }
        let (mut walk, mut has_ended) = (pin!(rebuilder.walk_lists(&stores, objects)), false);
        while !repairs.files.lock().all {
            tokio::select! {
                biased;
                is_whole = &mut walk, if !has_ended => {
                    has_ended = true;
                    rebuilder.failed.lock().all |= !worker.note(is_whole);
                }
                _ = timeout(IDLE_CHECK, repairs.stores_changed.notified()) => {}
            }
            worker.note(rebuilder.stores.weigh_stores());
            let has_jobs = !rebuilder.running.lock().is_empty();
            rebuilder.progress.sample(has_jobs);
            if !rebuilder.stores.latest().is_like(&stores) {
                pause = RETRY[0];
                break;
            }
            let mut failed = rebuilder.failed.lock();
            if has_ended && Instant::now() >= retry_at && (failed.all || !failed.inos.is_empty()) {
                let failed = std::mem::take(&mut *failed);
                repairs.files.lock().all |= failed.all;
                failed.inos.into_iter().for_each(|ino| repairs.add(ino));
                (retry_at, pause) = (Instant::now() + pause, (pause * 2).min(RETRY[1]));
            }
        }
    }
}

impl Rebuilder {
    /// Goes through all lists at once, first for the objects with the fewest copies. False if the lists are incomplete.
    async fn walk_lists(&self, stores: &StoreStates, objects: &mpsc::Sender<Job>) -> Result<bool, Error> {
        let (lists, is_indexed) = self.leader.namespace(|namespace| {
            let lists =
                namespace.index.groups.keys().filter_map(|group| Some((*group, stores.urgency(*group)?)));
            Ok((Vec::from_iter(lists), namespace.is_indexed()))
        })?;
        if !lists.is_empty() {
            self.leader.sync().await?;
        }
        let first_pass = async |(group, urgency): &(FileGroup, Urgency)| {
            let has_others =
                *urgency == Urgency::Any || self.walk_list(*group, Urgency::LastCopy, objects).await?;
            Ok(has_others.then_some(*group))
        };
        let left = read_all(join_all(lists.iter().map(first_pass)).await)?.into_iter().flatten();
        read_all(join_all(left.map(|group| self.walk_list(group, Urgency::Any, objects))).await)?;
        Ok(is_indexed)
    }

    /// True if it has passed over objects that are less urgent.
    async fn walk_list(
        &self,
        group: FileGroup,
        urgency: Urgency,
        objects: &mpsc::Sender<Job>,
    ) -> Result<bool, Error> {
        let (mut walk, mut has_others) = (ListWalk::new(vec![group], 0), false);
        while let Some(inos) = self.leader.next_listed(&mut walk).await? {
            let passed = self.feed(&inos, urgency, objects).await?;
            self.leader.read(|namespace| namespace.prune_list(group, &passed.needing_nothing)).await?;
            has_others |= passed.has_less_urgent;
        }
        Ok(has_others)
    }

    /// Hands the objects of these files that need something to the workers.
    async fn feed(
        &self,
        inos: &[u64],
        urgency: Urgency,
        objects: &mpsc::Sender<Job>,
    ) -> Result<PassedOver, Error> {
        let (plan, stores) = (self.plan.subscribe(), self.stores.latest());
        let due = self.leader.read(|namespace| {
            read_all(inos.iter().map(|&ino| {
                let (marks, inode) = (namespace.marks_of(ino), namespace.shared_inode(ino)?);
                // A stale copy may be reinstated or destroyed, if its store serves or has been removed.
                let marked = marks?
                    .into_keys()
                    .filter(|(_, store)| stores.serves(*store) || !stores.health.contains_key(store));
                let mut due: BTreeMap<ObjectId, (Urgency, Delivery, u64)> =
                    marked.map(|(object, _)| (object, (Urgency::Any, Delivery::InPage, 0))).collect();
                if let Some(inode) = &inode {
                    let wanted = namespace.wanted_copies(inode);
                    let records = inode.objects.iter().flat_map(|map| &map.objects);
                    for (copies, record) in namespace.copies_in(inode)?.iter().zip(records) {
                        let Some(step) = stores.next_step(copies, wanted, &[]) else { continue };
                        let is_copy = matches!(step, RebuildAction::CopyTo(_));
                        let is_urgent = is_copy && wanted > 1 && stores.serving(copies) == 1;
                        let is_paged = is_copy
                            && !namespace.index.unsynced.contains(ino)
                            && record.stat.length <= PAGED_BYTES_MAX;
                        if is_paged {
                            // Its repair begins with these records, which are cheaper to fetch for many objects at
                            // once.
                            let prefix = marks_prefix(ino);
                            namespace.history(copies.object.into()).and(namespace.store().scan(
                                &prefix,
                                &prefix,
                                usize::MAX,
                            ))?;
                        }
                        let urgency = if is_urgent { Urgency::LastCopy } else { Urgency::Any };
                        due.insert(
                            copies.object.into(),
                            (
                                urgency,
                                if is_paged { Delivery::InPage } else { Delivery::AtOnce },
                                record.stat.length,
                            ),
                        );
                    }
                }
                Ok(due)
            }))
        });
        let due = due.await?;
        let idle = inos.iter().zip(&due).filter(|(_, objects)| objects.is_empty());
        let mut passed =
            PassedOver { needing_nothing: idle.map(|(ino, _)| *ino).collect(), has_less_urgent: false };
        for (object, (own, delivery, bytes)) in due.into_iter().flatten() {
            if urgency == Urgency::Any || own == urgency {
                objects
                    .send(Job { object, delivery, bytes, plan: plan.clone() })
                    .await
                    .map_err(|_| Error::Stopped)?;
            } else {
                passed.has_less_urgent = true;
            }
        }
        Ok(passed)
    }
}
