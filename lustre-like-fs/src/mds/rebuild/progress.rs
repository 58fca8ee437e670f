//! How much is left to rebuild, and how fast that goes.

use crate::mds::stores::{StoreHealth, StoreStates};
use crate::model::ObjectId;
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
    /// For each object that is being copied, the bytes that the counters have but that are not left.
    excess: HashMap<ObjectId, u64>,
}

/// An object that is being copied.
pub struct RunningCopy<'a> {
    progress: &'a RepairProgress,
    object: ObjectId,
}

impl RepairProgress {
    /// `counted_twice`: the size of an object that now has a stale copy besides the one that is to be replaced.
    pub fn begin(&self, object: ObjectId, counted_twice: u64) -> RunningCopy<'_> {
        let meter = &mut *self.0.lock();
        meter.excess.insert(object, counted_twice);
        if meter.samples.is_empty() {
            meter.samples.push_back((Instant::now(), meter.copied));
        }
        RunningCopy { progress: self, object }
    }

    /// To be called about once a second.
    pub fn sample(&self) {
        let meter = &mut *self.0.lock();
        let is_idle =
            meter.excess.is_empty() && meter.samples.back().is_none_or(|(_, copied)| *copied == meter.copied);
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
        due.saturating_sub(self.0.lock().excess.values().sum())
    }
}

impl RunningCopy<'_> {
    pub fn advance(&self, bytes: u64) {
        let mut meter = self.progress.0.lock();
        meter.copied += bytes;
        meter.excess.entry(self.object).and_modify(|excess| *excess += bytes);
    }
}

impl Drop for RunningCopy<'_> {
    fn drop(&mut self) {
        self.progress.0.lock().excess.remove(&self.object);
    }
}
