//! Looks for damage in the background: all copies at every scrub interval, a store that has been rolled back at once, and
//! single objects when there is a reason.

mod periodic;
mod salvage;
mod survey;

use super::leader::{Leader, ListWalk, Work};
use super::placements::Placements;
use super::recovery::Recovery;
use super::stores::Stores;
use crate::host::now_ns;
use crate::model::retention::Comparison;
use crate::model::{
    Error, Extent, NodeRecord, ObjectId, ObjectState, ScrubRecord, StoreNumber, SurveyCursor, record,
};
use crate::rpc::{ObjectCall, ObjectResponse, Scrub, VERSIONS_FORMAT};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const STEP_BYTES: u64 = 16 << 20;
const RETRY: Duration = Duration::from_secs(10);
/// The wall clock may jump, so no sleep is longer.
const SLEEP_MAX: Duration = Duration::from_secs(600);
const NANOS: u64 = 1_000_000_000;

/// Runs periodic and on-demand scrubs until it is dropped.
pub async fn run(scrubber: &Scrubber) {
    let worker = scrubber.leader.worker(Work::Scrub);
    let (due, is_due) = (&scrubber.leader.due, &scrubber.leader.due.suspects.is_due);
    worker.note(scrubber.leader.suspect_damaged_objects());
    let on_demand = async {
        loop {
            let checked = async { scrubber.check_suspects().await.map(|()| true) };
            match scrubber.leader.worker(Work::Suspects).step(checked).await {
                true => is_due.notified().await,
                false => drop(timeout(RETRY, is_due.notified()).await),
            }
        }
    };
    let periodic = async {
        loop {
            if let Some(pause) =
                worker.step(async { scrubber.scrub_if_due().await.map(Some) }).await.unwrap_or(Some(RETRY))
            {
                let _ = timeout(pause.min(SLEEP_MAX), due.scrub_schedule_changed.notified()).await;
            }
        }
    };
    tokio::join!(biased; on_demand, periodic);
}

#[derive(Debug, PartialEq)]
enum ScrubPlan {
    Wait(Duration),
    /// It has no scrub if the filesystem is new, or the clock has been set back.
    BeginInterval(Option<SurveyCursor>),
    Run,
}

fn plan(scrub: &ScrubRecord, format: u32, now_s: u64) -> ScrubPlan {
    match scrub.started_s.saturating_add(scrub.interval_s()).saturating_sub(now_s) {
        // A primary of format 2 would overwrite a copy that differs.
        _ if scrub.interval_s() == 0 || format < VERSIONS_FORMAT => ScrubPlan::Wait(SLEEP_MAX),
        _ if scrub.next.is_some() => ScrubPlan::Run,
        _ if scrub.started_s == 0 || scrub.started_s > now_s => ScrubPlan::BeginInterval(None),
        0 => ScrubPlan::BeginInterval(Some(SurveyCursor::default())),
        left => ScrubPlan::Wait(Duration::from_secs(left)),
    }
}

pub struct Scrubber {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
    recovery: Arc<Recovery>,
}

impl Scrubber {
    pub fn new(
        leader: Arc<Leader>,
        stores: Arc<Stores>,
        placements: Arc<Placements>,
        recovery: Arc<Recovery>,
    ) -> Scrubber {
        Scrubber { leader, stores, placements, recovery }
    }

    pub fn set_scrub_interval(&self, seconds: u64) -> Result<(), Error> {
        self.update_scrub(|scrub| {
            scrub.interval_s = Some(seconds);
            scrub.next = scrub.next.filter(|_| seconds > 0);
        })?;
        self.leader.due.scrub_schedule_changed.notify_one();
        Ok(())
    }

    fn update_scrub(&self, update: impl FnOnce(&mut ScrubRecord)) -> Result<(), Error> {
        self.leader.namespace(|namespace| {
            let mut scrub = namespace.index.scrub;
            update(&mut scrub);
            namespace.put(record::SCRUB, &scrub)
        })
    }

    /// Runs the periodic scrub if it is due, and otherwise returns the time until it is.
    async fn scrub_if_due(&self) -> Result<Option<Duration>, Error> {
        let (scrub, now_s) = (self.leader.index(|index| index.scrub)?, now_ns().unsigned_abs() / NANOS);
        match plan(&scrub, self.leader.format()?, now_s) {
            ScrubPlan::Wait(time) => return Ok(Some(time)),
            ScrubPlan::BeginInterval(next) => {
                return self
                    .update_scrub(|scrub| (scrub.started_s, scrub.next) = (now_s, next))
                    .map(|()| None);
            }
            ScrubPlan::Run => self.scrub_all_stores(scrub.started_s).await?,
        }
        self.update_scrub(|scrub| {
            if scrub.next.take().is_some() {
                scrub.finished_s = now_ns().unsigned_abs() / NANOS;
            }
        })?;
        Ok(None)
    }

    async fn check_suspects(&self) -> Result<(), Error> {
        let stores = self.leader.index(|index| {
            let unverified = index.stores.iter().filter(|(_, record)| record.is_unverified);
            Vec::from_iter(unverified.map(|(store, record)| (*store, record.run)))
        })?;
        for (store, run) in stores.into_iter().filter(|(store, _)| self.stores.is_up(*store)) {
            self.verify(store, run).await?;
        }
        let mut failure = None;
        let suspects = std::mem::take(&mut *self.leader.due.suspects.objects.lock());
        for object in suspects {
            if let Err(error) = self.scrub_object(object).await {
                self.leader.due.suspects.objects.lock().insert(object);
                failure = Some(error);
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Finds the copies on a store that are older than their versions. They serve nothing anyway; this has them rebuilt.
    async fn verify(&self, store: StoreNumber, run: u64) -> Result<(), Error> {
        let mut walk = ListWalk::on_stores([store], 0);
        while let Some(inodes) = self.leader.next_files(&mut walk).await? {
            let objects = self.leader.copies_on(store, &inodes)?;
            let answers =
                self.stores.stat(objects.iter().map(|copies| (store, copies.object)).collect()).await?;
            for object in objects.iter().map(|copies| ObjectId::from(copies.object)) {
                let seen = answers.get(object, store).ok_or(Errno::AGAIN)?;
                if seen.stat.state() == ObjectState::Lost
                    && answers.of_present_life(object, store, &self.leader.history(object)?).is_some()
                    && !self.placements.mark_stale(object, &[store]).await?
                {
                    self.leader.namespace(|namespace| {
                        namespace.set_damage(object, 0..0, "its only copy has been rolled back")
                    })?;
                    self.leader.due.repairs.add(object.ino);
                }
            }
        }
        self.leader.namespace(|namespace| match namespace.store_record(store) {
            old if old.run == run => {
                namespace.put_store_record(store, NodeRecord { is_unverified: false, ..old })
            }
            _ => Err(Errno::AGAIN.into()),
        })
    }

    /// Compares and repairs the copies that are in service.
    pub async fn scrub_object(&self, object: ObjectId) -> Result<Comparison, Error> {
        self.leader.load(&[object.ino]).await?;
        let (before, runs) = (self.leader.history(object)?, self.stores.latest().runs.clone());
        let mut whole =
            self.leader.load_copies(object).await?.map(|copies| copies.current).unwrap_or_default();
        let (mut offset, mut is_same) = (Some(0), true);
        while let Some(at) = offset {
            let Some((source, response)) = self.scrub_step(object, at, true).await? else {
                return Ok(Comparison { whole: Vec::new(), runs });
            };
            let is_clean = response.damage.iter().all(|damage| damage.repaired);
            whole.retain(|store| is_clean && (*store == source || !response.omits_copy));
            is_same &= is_clean && !response.omits_copy;
            self.pay_for_scrub(object, response.length).await?;
            offset = response.offset;
        }
        if is_same {
            self.leader.namespace(|namespace| {
                namespace
                    .update_history(object, |history| history.may_differ &= history.doubts != before.doubts)
            })?;
        }
        Ok(Comparison { whole, runs })
    }

    /// Every copy in service has been read for a step of a scrub.
    async fn pay_for_scrub(&self, object: ObjectId, bytes: u64) -> Result<(), Error> {
        let (copies, stores) = (self.leader.load_copies(object).await?, self.stores.latest());
        let serving =
            copies.into_iter().flat_map(|copies| copies.current).filter(|store| stores.serves(*store));
        self.stores.pay_for(&serving.collect(), bytes).await
    }

    /// Scrubs some megabytes of an object, and returns the store that has done it. `None` if the object is gone, or no
    /// copy is in service.
    async fn scrub_step(
        &self,
        object: ObjectId,
        offset: u64,
        repairs: bool,
    ) -> Result<Option<(StoreNumber, ObjectResponse)>, Error> {
        let read =
            self.leader.read(|namespace| Ok((namespace.copies_of(object)?, namespace.history(object)?)));
        let (copies, history) = read.await?;
        let Some(copies) = copies else {
            // An object whose first write has failed is dropped when its file is closed.
            self.leader.namespace(|namespace| namespace.clear_damage(object, 0..u64::MAX))?;
            return Ok(None);
        };
        let Some(&source) = copies.current.iter().find(|store| self.stores.is_up(**store)) else {
            return Ok(None);
        };
        let is_complete = || copies.current.iter().all(|store| self.stores.is_up(*store));
        let (was_complete, is_primary) = (is_complete(), source == copies.current[0]);
        if repairs && was_complete && copies.current.iter().any(|store| history.note(*store).fork.is_some()) {
            self.placements.part_rivals(object).await?;
            return Box::pin(self.scrub_step(object, offset, repairs)).await;
        }
        let was_settled =
            !history.may_differ && !self.leader.index(|index| index.unsynced.contains(object.ino))?;
        let scrub = Scrub {
            extent: Extent { offset, length: STEP_BYTES },
            repairs,
            primary_wins: history.may_differ,
        };
        let mut response = self.leader.peers.copy(source, copies.object, ObjectCall::Scrub(scrub)).await?;
        response.omits_copy |= !was_complete || !is_complete();
        // Only the primary repairs, and only it can tell a conflict from a write that is under way. Without it, the
        // record has the copies compared when it returns.
        if repairs && (is_primary || response.damage.iter().all(|damage| !damage.is_conflict)) {
            // The reply says nothing about a copy that has become current since.
            let now = self.leader.load_copies(object).await?.map(|now| now.current).unwrap_or_default();
            if now.iter().any(|store| !copies.current.contains(store)) {
                response.omits_copy = true;
                self.leader.due.suspects.add(object);
            }
            self.note_damage(object, offset, &response)?;
            let differing = response.damage.iter().filter(|damage| damage.is_conflict && was_settled);
            self.recovery
                .set_apart(object, &history, differing.map(|damage| StoreNumber(damage.store)).collect())
                .await?;
        }
        Ok(Some((source, response)))
    }

    /// Records the damage that a scrub step from `offset` on could not repair.
    pub fn note_damage(&self, object: ObjectId, offset: u64, response: &ObjectResponse) -> Result<(), Error> {
        let (range, omits_copy) = (offset..response.offset.unwrap_or(u64::MAX), response.omits_copy);
        #[cfg(test)]
        let omits_copy = omits_copy && !crate::sim::has(crate::sim::CanaryBug::ForgetsDamage);
        self.leader.namespace(|namespace| {
            let had_damage = namespace.has_damage(object);
            match response.damage.iter().find(|damage| !damage.repaired) {
                Some(damage) => {
                    let what = format!("on node {}: {}", StoreNumber(damage.store), damage.what);
                    namespace.set_damage(object, range, &what)?
                }
                None if omits_copy => {}
                None => namespace.clear_damage(object, range)?,
            }
            // A stale copy may have to serve now, or may be given up at last.
            if had_damage != namespace.has_damage(object) {
                self.leader.due.repairs.add(object.ino);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrub_begins_one_interval_after_the_last_and_a_new_leader_goes_on_with_it() {
        let idle = ScrubRecord { interval_s: Some(60), started_s: 1_000, ..ScrubRecord::default() };
        let running = ScrubRecord { next: Some(SurveyCursor::default()), ..idle };
        for (scrub, now_s, expected) in [
            (idle, 1_059, ScrubPlan::Wait(Duration::from_secs(1))),
            (idle, 1_060, ScrubPlan::BeginInterval(running.next)),
            (idle, 999, ScrubPlan::BeginInterval(None)),
            (ScrubRecord { started_s: 0, ..idle }, 1_060, ScrubPlan::BeginInterval(None)),
            (running, 999, ScrubPlan::Run),
            (running, 2_000, ScrubPlan::Run),
            (ScrubRecord { interval_s: Some(0), ..running }, 2_000, ScrubPlan::Wait(SLEEP_MAX)),
        ] {
            assert_eq!(plan(&scrub, VERSIONS_FORMAT, now_s), expected, "{scrub:?} at {now_s}");
            assert_eq!(plan(&scrub, VERSIONS_FORMAT - 1, now_s), ScrubPlan::Wait(SLEEP_MAX));
        }
    }
}
