//! What the monitor reads from the daemons, and what it remembers.

use crate::client::clocks;
use crate::client::jobs::{self, JobRow};
use crate::rdma_details::{self, RdmaDetails};
use admin::SocketPaths;
use admin::wire::{FabricStatus, Load, ObjectServerSpace, RequestKind, View};
use lustre_like_fs::health::Health;
use lustre_like_fs::local::{self as files, Call, Stats};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::time::{Duration, SystemTime};

/// Points in each graph.
pub const POINTS_MAX: usize = 120;
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the cluster as one node sees it. What could not be read is empty.
pub struct Sample {
    pub time: SystemTime,
    pub view: View,
    pub local: u32,
    pub quorum: bool,
    pub loads: Vec<Load>,
    pub jobs: Vec<JobRow>,
    pub services: Vec<keepalive::wire::ServiceStatus>,
    pub addresses: Vec<address::wire::AddressStatus>,
    pub mounts: Vec<exports::wire::EntryStatus>,
    pub volumes: Vec<volume::catalog::VolumeStatus>,
    pub shares: Vec<crate::client::shares::ShareStatus>,
    pub space: Vec<ObjectServerSpace>,
    pub disks: Vec<files::StoreSpace>,
    pub health: Option<Health>,
    pub clocks: Vec<provision::time::Offset>,
    /// Counters of this node's object server.
    pub stats: Option<Stats>,
    /// Fabric status of this node's two daemons.
    pub fabrics: Vec<FabricStatus>,
    /// For each of `fabrics`, in the same order.
    pub rdma_details: Vec<Option<RdmaDetails>>,
    /// Each source, and why it could not be read.
    pub sources: Vec<(&'static str, Option<String>)>,
}

fn record<T>(
    sources: &mut Vec<(&'static str, Option<String>)>,
    name: &'static str,
    result: Result<T, impl Display>,
) -> Option<T> {
    sources.push((name, result.as_ref().err().map(ToString::to_string)));
    result.ok()
}

impl Sample {
    pub fn take(sockets: &SocketPaths) -> Sample {
        let mut sources = Vec::new();
        let nodes = record(&mut sources, "ssid", sockets.ask(RequestKind::Nodes(())));
        let stats = files::call(&sockets.data_socket(), Call::Stats(()), Some(STATS_TIMEOUT));
        let stats = record(&mut sources, "ssid-data", stats).map(|response| response.stats);
        let (mut loads, mut jobs, mut space, mut fabrics) = (None, None, None, Vec::new());
        let (mut services, mut addresses, mut mounts) = (None, None, None);
        // Each request to an absent daemon would wait for it to restart.
        if nodes.is_some() {
            loads =
                record(&mut sources, "loads", sockets.ask(RequestKind::Loads(()))).map(|reply| reply.loads);
            jobs = record(&mut sources, "jobs", jobs::current(sockets));
            services = record(&mut sources, "services", crate::client::services::cached(sockets));
            mounts = record(&mut sources, "mounts", exports::client::list_local(&sockets.admin_socket()));
            addresses = record(&mut sources, "addresses", crate::client::addresses::list(sockets, true));
            fabrics.extend(record(&mut sources, "control fabric", sockets.ask(RequestKind::Fabric(()))));
        }
        let (mut health, mut volumes, mut disks, mut shares) = (None, None, None, None);
        if stats.is_some() {
            health = record(&mut sources, "health", crate::client::files::health(sockets, STATS_TIMEOUT));
            volumes = record(&mut sources, "volumes", volume::catalog::list(sockets, STATS_TIMEOUT));
            space = record(&mut sources, "space", sockets.ask_data(RequestKind::Space(())))
                .map(|reply| reply.space);
            shares = crate::client::shares::list(sockets, services.as_deref().unwrap_or_default()).ok();
            disks = crate::client::files::stores::spaces(sockets).ok();
            fabrics.extend(record(&mut sources, "data fabric", sockets.ask_data(RequestKind::Fabric(()))));
        }
        let clocks = if nodes.is_some() { clocks::offsets(sockets) } else { Vec::new() };
        health.iter_mut().for_each(|health| clocks::add_causes(health, &clocks));
        let nodes = nodes.unwrap_or_default();
        let fabrics = Vec::from_iter(fabrics.into_iter().filter_map(|reply| reply.fabric));
        Sample {
            time: SystemTime::now(),
            view: nodes.view.unwrap_or_default(),
            local: nodes.local,
            quorum: nodes.quorum,
            loads: loads.unwrap_or_default(),
            jobs: jobs.unwrap_or_default(),
            services: services.unwrap_or_default(),
            addresses: addresses.unwrap_or_default(),
            mounts: mounts.unwrap_or_default(),
            volumes: volumes.unwrap_or_default(),
            shares: shares.unwrap_or_default(),
            space: space.unwrap_or_default(),
            disks: disks.unwrap_or_default(),
            health,
            clocks,
            stats,
            rdma_details: fabrics.iter().map(|status| rdma_details::fetch(sockets, status)).collect(),
            fabrics,
            sources,
        }
    }

    /// The node's state as `ssi nodes` prints it.
    pub fn state(&self, node: &admin::wire::Node) -> &'static str {
        if self.view.unconfirmed.contains(&node.id) { "UNKNOWN" } else { node.state_name() }
    }
}

pub fn busy_cores(load: &Load) -> f64 {
    f64::from(load.busy_permille) * f64::from(load.cpus) / 1e3
}

/// The last [`POINTS_MAX`] values of each graph.
#[derive(Default)]
pub struct GraphHistory {
    /// Busy cores, by node.
    pub loads: BTreeMap<u32, VecDeque<f64>>,
    /// Bytes per second through this node's object server.
    pub throughput: VecDeque<f64>,
    served: Option<(SystemTime, u64)>,
}

fn push(points: &mut VecDeque<f64>, value: f64) {
    if points.len() == POINTS_MAX {
        points.pop_front();
    }
    points.push_back(value);
}

impl GraphHistory {
    pub fn add(&mut self, sample: &Sample) {
        for node in &sample.view.nodes {
            let load = sample.loads.iter().find(|load| load.node == node.id);
            push(self.loads.entry(node.id).or_default(), load.map_or(0.0, busy_cores));
        }
        let Some(stats) = &sample.stats else { return };
        let served = stats.local_bytes + stats.inline_bytes + stats.one_sided_bytes;
        if let Some((then, before)) = self.served.replace((sample.time, served))
            && let Ok(elapsed) = sample.time.duration_since(then)
        {
            // A restarted daemon counts from zero.
            let bytes = served.checked_sub(before).unwrap_or(served);
            push(&mut self.throughput, bytes as f64 / elapsed.as_secs_f64().max(1e-3));
        }
    }
}
