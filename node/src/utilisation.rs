//! How busy a node's processors, links and disks are, so that `ssi fs stats` can say which limits its transfers.

use crate::adapters::{self, read};
use crate::config::{NodeConfig, StateDir};
use serde::Serialize;
use service::Duplicate;
use service::local::{Access, Registry};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// The name of the service on the data daemon's socket. It answers an empty request with a [`Sample`].
pub const SERVICE: &str = "utilisation";
/// A resource that is busy for this share of the time counts as the limit.
const SATURATED: f64 = 0.8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum Resource {
    Link = 0,
    Processor = 1,
    Disk = 2,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Counter {
    #[prost(enumeration = "Resource", tag = "1")]
    resource: i32,
    #[prost(string, tag = "2")]
    name: String,
    /// For a link, the time that its bytes take at its nominal rate.
    #[prost(double, tag = "3")]
    busy_s: f64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Sample {
    /// Field 1 is a daemon's refusal, which leaves the sample empty.
    #[prost(double, tag = "2")]
    uptime_s: f64,
    #[prost(message, repeated, tag = "3")]
    counters: Vec<Counter>,
}

/// The share of an interval for which one thread, link or disk was busy.
#[derive(Debug, Serialize)]
pub struct Utilisation {
    pub resource: Resource,
    pub name: String,
    pub busy: f64,
}

impl Sample {
    /// The busiest of each kind of resource since an earlier sample.
    pub fn busiest_since(&self, before: &Sample) -> Vec<Utilisation> {
        let seconds = self.uptime_s - before.uptime_s;
        let share = |now: &Counter| {
            let then = before.counters.iter().find(|then| then.name == now.name && seconds > 0.0)?;
            let busy = ((now.busy_s - then.busy_s) / seconds).clamp(0.0, 1.0);
            Some(Utilisation { resource: now.resource(), name: now.name.clone(), busy })
        };
        let busiest = |resource| {
            let shares =
                self.counters.iter().filter(|counter| counter.resource() == resource).filter_map(share);
            shares.max_by(|one, other| one.busy.total_cmp(&other.busy))
        };
        [Resource::Link, Resource::Processor, Resource::Disk].into_iter().filter_map(busiest).collect()
    }
}

/// The first saturated resource. Disks come last, because one that is always busy may still take more requests at once.
pub fn limit(busiest: &[Utilisation]) -> Option<Resource> {
    busiest.iter().find(|one| one.busy >= SATURATED).map(|one| one.resource)
}

/// Serves the samples.
///
/// # Errors
/// The service's name is in use.
pub fn serve(registry: &Registry, state: &StateDir, config: &NodeConfig) -> Result<(), Duplicate> {
    let stores =
        if config.ost_dirs.is_empty() { vec![state.ost_dir(config)] } else { config.ost_dirs.clone() };
    // One sample is taken at a time, so that a hung disk cannot use up the daemon's threads.
    let (node, started) = (Arc::new(tokio::sync::Mutex::new((config.clone(), stores))), Instant::now());
    registry.register(SERVICE, Access::Anyone, move |connection| {
        let node = node.clone();
        connection.reply_to_each(move |(): ()| {
            let locking = node.clone().lock_owned();
            async move {
                let node = locking.await;
                let counters = service::task::spawn_blocking(move || counters(&node.0, &node.1)).await;
                Sample { uptime_s: started.elapsed().as_secs_f64(), counters: counters.unwrap_or_default() }
            }
        })
    })
}

fn counters(config: &NodeConfig, stores: &[PathBuf]) -> Vec<Counter> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut all = Vec::from_iter(threads.filter_map(|task| thread(&task.path())));
    all.extend(stores.iter().filter_map(|store| disk(store)));
    for adapter in adapters::of_node(config) {
        let Some(rate) = adapter.bytes_per_s() else { continue };
        all.extend(["sending", "receiving"].iter().zip(adapter.traffic()).filter_map(
            |(direction, bytes)| {
                let name = format!("{}, {direction}", adapter.name);
                Some(Counter { resource: Resource::Link.into(), name, busy_s: bytes? as f64 / rate as f64 })
            },
        ));
    }
    all
}

fn column(file: &Path, index: usize) -> Option<f64> {
    read(file)?.split_whitespace().nth(index)?.parse().ok()
}

/// A thread is busy while it runs, and while it waits for a core.
fn thread(task: &Path) -> Option<Counter> {
    let times = task.join("schedstat");
    let name = format!("{} ({})", read(&task.join("comm"))?, task.file_name()?.display());
    let busy_s = (column(&times, 0)? + column(&times, 1)?) / 1e9;
    Some(Counter { resource: Resource::Processor.into(), name, busy_s })
}

fn disk(store: &Path) -> Option<Counter> {
    const IO_TICKS: usize = 9;
    let device = rustix::fs::stat(store).ok()?.st_dev;
    let file = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let busy_s = column(file.as_ref(), IO_TICKS)? / 1e3;
    Some(Counter { resource: Resource::Disk.into(), name: store.display().to_string(), busy_s })
}

#[cfg(test)]
mod tests {
    use super::Resource::{Disk, Link, Processor};
    use super::*;

    fn sample(uptime_s: f64, busy: [f64; 4]) -> Sample {
        let counters = [(Disk, "d"), (Processor, "a"), (Processor, "b"), (Link, "l")].into_iter().zip(busy);
        let counters = counters.map(|((kind, name), busy_s)| Counter {
            resource: kind.into(),
            name: name.into(),
            busy_s,
        });
        Sample { uptime_s, counters: counters.collect() }
    }

    #[test]
    fn the_limit_is_what_was_saturated_during_the_interval() {
        let after = |uptime_s, busy| limit(&sample(uptime_s, busy).busiest_since(&sample(100.0, [90.0; 4])));
        assert_eq!(after(110.0, [95.0; 4]), None);
        assert_eq!(after(110.0, [99.0, 91.0, 91.0, 91.0]), Some(Disk));
        assert_eq!(after(110.0, [100.0, 91.0, 99.0, 91.0]), Some(Processor));
        assert_eq!(after(110.0, [100.0, 91.0, 91.0, 99.0]), Some(Link));
        assert_eq!(after(1.0, [0.0; 4]), None, "the daemon has restarted");
    }
}
