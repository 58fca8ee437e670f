//! How much is left to rebuild, and how fast that goes.

use crate::mds::stores::{StoreHealth, StoreStates};
use crate::model::{ObjectId, StoreNumber};
use crate::namespace::ObjectCopies;
use crate::namespace::file_groups::{FileCounters, FileGroup};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The rate is the mean over this time.
const RATE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct RepairProgress(Mutex<Meter>);

#[derive(Default)]
struct Meter {
    copied: u64,
    /// Earlier values of `copied`, since the copying last paused.
    samples: VecDeque<(Instant, u64)>,
    running: HashMap<ObjectId, CopyProgress>,
}

struct CopyProgress {
    /// The counters that may have this copy: that of its stale target, and those of the copies that it may replace.
    target: FileGroup,
    replaced: Vec<FileGroup>,
    bytes: u64,
    copied: u64,
}

/// An object that is being copied.
pub struct RunningCopy<'a> {
    progress: &'a RepairProgress,
    object: ObjectId,
}

impl RepairProgress {
    /// For an object of this size, which has a stale copy on `target` by now.
    pub fn begin(&self, copies: &ObjectCopies, target: StoreNumber, bytes: u64) -> RunningCopy<'_> {
        let (object, meter) = (copies.object.into(), &mut *self.0.lock());
        let emptied = copies.emptied.iter().copied().filter(|store| *store != target).map(FileGroup::Stale);
        let replaced = copies.listed.iter().copied().map(FileGroup::OnStore).chain(emptied).collect();
        meter
            .running
            .insert(object, CopyProgress { target: FileGroup::Stale(target), replaced, bytes, copied: 0 });
        if meter.samples.is_empty() {
            meter.samples.push_back((Instant::now(), meter.copied));
        }
        RunningCopy { progress: self, object }
    }

    /// Counts the bytes of a small object, which is copied in one step.
    pub fn add(&self, bytes: u64) {
        let meter = &mut *self.0.lock();
        if meter.samples.is_empty() {
            meter.samples.push_back((Instant::now(), meter.copied));
        }
        meter.copied += bytes;
    }

    /// To be called about once a second. `has_jobs` includes those that wait for the stores' rates.
    pub fn sample(&self, has_jobs: bool) {
        let meter = &mut *self.0.lock();
        let is_idle = !has_jobs
            && meter.running.is_empty()
            && meter.samples.back().is_none_or(|(_, copied)| *copied == meter.copied);
        meter.samples.retain(|(at, _)| !is_idle && at.elapsed() < RATE_PERIOD);
        meter.samples.extend((!is_idle).then(|| (Instant::now(), meter.copied)));
    }

    pub fn bytes_per_second(&self) -> u64 {
        let meter = self.0.lock();
        let rate = |(at, copied): &(Instant, u64)| {
            (meter.copied - copied) as f64 / at.elapsed().as_secs_f64().max(1.0)
        };
        meter.samples.front().map_or(0.0, rate) as u64
    }

    /// The size of the copies that are due: not those of a store that is expected back.
    pub fn bytes_left(&self, groups: &BTreeMap<FileGroup, FileCounters>, stores: &StoreStates) -> u64 {
        let is_due = |group: &FileGroup| match *group {
            FileGroup::OnStore(store) => {
                matches!(stores.health(store), StoreHealth::Lost | StoreHealth::Draining)
            }
            FileGroup::Stale(store) => stores.health(store) == StoreHealth::Good,
            FileGroup::Lacking(copies) => stores.nodes > copies as usize,
            _ => false,
        };
        let due: u64 =
            groups.iter().filter(|(group, _)| is_due(group)).map(|(_, counters)| counters.bytes).sum();
        // A running copy counts once, with its rest, even if its drain has been cancelled.
        let (mut counted, mut left) = (0, 0);
        for copy in self.0.lock().running.values() {
            counted +=
                copy.bytes * (u64::from(is_due(&copy.target)) + u64::from(copy.replaced.iter().any(is_due)));
            left += copy.bytes.saturating_sub(copy.copied);
        }
        due.saturating_sub(counted) + left
    }
}

impl RunningCopy<'_> {
    pub fn advance(&self, bytes: u64) {
        let mut meter = self.progress.0.lock();
        meter.copied += bytes;
        meter.running.entry(self.object).and_modify(|copy| copy.copied += bytes);
    }
}

impl Drop for RunningCopy<'_> {
    fn drop(&mut self) {
        self.progress.0.lock().running.remove(&self.object);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_copy_counts_once_whether_or_not_its_drain_goes_on() {
        let (progress, [from, to]) = (RepairProgress::default(), [1, 2].map(StoreNumber));
        let copies = ObjectCopies {
            object: Default::default(),
            listed: vec![from],
            current: vec![from],
            emptied: Vec::new(),
        };
        let mut groups = BTreeMap::<FileGroup, FileCounters>::new();
        groups.entry(FileGroup::OnStore(from)).or_default().bytes = 1_000;
        groups.entry(FileGroup::Stale(to)).or_default().bytes = 100;
        let running = progress.begin(&copies, to, 100);
        running.advance(30);
        let left = |health| {
            let health = [(from, health), (to, StoreHealth::Good)].into();
            progress.bytes_left(&groups, &StoreStates { health, ..StoreStates::default() })
        };
        assert_eq!([StoreHealth::Draining, StoreHealth::Good].map(left), [970, 70]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_includes_the_time_that_copies_wait() {
        let progress = RepairProgress::default();
        for second in 1..=8 {
            progress.sample(true);
            tokio::time::advance(Duration::from_secs(1)).await;
            progress.0.lock().copied = second / 4 * 400;
        }
        assert_eq!(progress.bytes_per_second(), 100);
    }
}
