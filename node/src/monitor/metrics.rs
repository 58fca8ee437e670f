//! A sample in Prometheus's text format.

use super::sample::{Sample, busy_cores};
use crate::client::addresses::AddressState;
use crate::client::files::leader::user_name;
use crate::client::shares::ShareStatus;
use lustre_like_fs::health::{Health, HealthLevel, HealthProblemKind};
use prometheus::core::{Atomic, GenericCounterVec};
use prometheus::{GaugeVec, IntCounterVec, Opts, Registry, TextEncoder};
use std::time::SystemTime;

const NODE_STATES: [&str; 5] = ["UP", "STALLED", "DOWN", "FENCED", "UNKNOWN"];
const CONSTANT: &str = "metric names and labels are valid constants, each registered once";

struct Metrics(Registry);

impl Metrics {
    fn gauge(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        let gauge = GaugeVec::new(Opts::new(name, help), labels).expect(CONSTANT);
        self.0.register(Box::new(gauge.clone())).expect(CONSTANT);
        gauge
    }

    fn counter(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        let counter = IntCounterVec::new(Opts::new(name, help), labels).expect(CONSTANT);
        self.0.register(Box::new(counter.clone())).expect(CONSTANT);
        counter
    }
}

/// Adds `value` to the gauge rather than setting it, so that rows with equal labels are summed.
fn add(gauge: &GaugeVec, labels: &[&str], value: impl Into<f64>) {
    gauge.with_label_values(labels).add(value.into());
}

fn count<P: Atomic<T = u64>>(counter: &GenericCounterVec<P>, labels: &[&str], value: u64) {
    counter.with_label_values(labels).inc_by(value);
}

pub fn render(sample: &Sample) -> String {
    let metrics = Metrics(Registry::new());
    let up = metrics.gauge("ssi_source_up", "Whether the monitor could read this source.", &["source"]);
    for (source, error) in &sample.sources {
        add(&up, &[source], error.is_none());
    }
    let time = sample.time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    add(&metrics.gauge("ssi_sample_timestamp_seconds", "When these values were read.", &[]), &[], time);
    add(&metrics.gauge("ssi_quorum", "Whether this node has a quorum.", &[]), &[], sample.quorum);
    nodes(&metrics, sample);
    services(&metrics, sample);
    addresses(&metrics, sample);
    mounts(&metrics, sample);
    shares(&metrics, sample);
    volumes(&metrics, sample);
    jobs(&metrics, sample);
    filesystem(&metrics, sample);
    sample.health.iter().for_each(|health| self::health(&metrics, health));
    leader(&metrics, sample);
    workers(&metrics, sample);
    fabric(&metrics, sample);
    rdma(&metrics, sample);
    TextEncoder::new().encode_to_string(&metrics.0.gather()).expect("gathering leaves out empty families")
}

fn nodes(metrics: &Metrics, sample: &Sample) {
    let state = metrics.gauge("ssi_node_state", "1 for the state that the node is in.", &["node", "state"]);
    let drained = metrics.gauge("ssi_node_drained", "Whether the node takes no new work.", &["node"]);
    let cpus = metrics.gauge("ssi_node_cpus", "Cores that the node offers.", &["node"]);
    let memory = metrics.gauge("ssi_node_memory_bytes", "Memory that the node offers.", &["node"]);
    let gpus = metrics.gauge("ssi_node_gpus", "GPUs that the node offers.", &["node"]);
    let allocated = metrics.gauge("ssi_node_gpus_allocated", "GPUs that batch jobs have.", &["node"]);
    for node in &sample.view.nodes {
        add(&gpus, &[&node.name], batch::gpus_of(node));
        add(&allocated, &[&node.name], sample.jobs.iter().map(|job| job.gpus_on(node.id)).sum::<u32>());
        for name in NODE_STATES {
            add(&state, &[&node.name, name], sample.state(node) == name);
        }
        add(&drained, &[&node.name], node.draining);
        add(&cpus, &[&node.name], node.cpus);
        add(&memory, &[&node.name], node.memory_bytes as f64);
    }
    let offset = metrics.gauge(
        "ssi_node_clock_offset_seconds",
        "How far the clock is ahead of the median.",
        &["node"],
    );
    for clock in &sample.clocks {
        clock.seconds.into_iter().for_each(|seconds| add(&offset, &[&clock.name], seconds));
    }
    let busy = metrics.gauge("ssi_node_busy_cpus", "Cores used by the cluster's processes.", &["node"]);
    let used =
        metrics.gauge("ssi_node_memory_used_bytes", "Memory used by the cluster's processes.", &["node"]);
    for load in &sample.loads {
        let node = sample.view.name_of(load.node);
        add(&busy, &[&node], busy_cores(load));
        add(&used, &[&node], load.memory_used as f64);
    }
}

fn services(metrics: &Metrics, sample: &Sample) {
    let labels = ["service", "state"];
    let states = metrics.gauge("ssi_service_state", "1 for the state that the service is in.", &labels);
    let running = metrics.gauge("ssi_service_running_instances", "Instances that are ready.", &["service"]);
    let desired = metrics.gauge("ssi_service_desired_instances", "Instances that should be.", &["service"]);
    for service in &sample.services {
        for state in keepalive::wire::ServiceState::ALL {
            add(&states, &[&service.name, &state.name()], service.state() == state);
        }
        add(&running, &[&service.name], service.running);
        add(&desired, &[&service.name], service.desired);
    }
}

fn addresses(metrics: &Metrics, sample: &Sample) {
    let labels = ["address", "state"];
    let states = metrics.gauge("ssi_address_state", "1 for the state that the address is in.", &labels);
    let backends = metrics.gauge("ssi_address_backends", "Nodes that get its connections.", &["address"]);
    for address in &sample.addresses {
        for state in AddressState::ALL {
            add(&states, &[&address.cidr, &state.name()], AddressState::of(address) == state);
        }
        add(&backends, &[&address.cidr], address.backends.len() as u32);
    }
}

fn shares(metrics: &Metrics, sample: &Sample) {
    let states =
        metrics.gauge("ssi_share_state", "1 for the state that the share is in.", &["share", "state"]);
    let server = metrics.gauge("ssi_share_node", "1 for the node that serves the share.", &["share", "node"]);
    for share in &sample.shares {
        let name = share.name.to_string();
        for state in ShareStatus::STATES {
            add(&states, &[&name, state], share.state() == state);
        }
        share.node().into_iter().for_each(|node| add(&server, &[&name, node], true));
    }
}

fn mounts(metrics: &Metrics, sample: &Sample) {
    let states = metrics.gauge(
        "ssi_mount_state",
        "1 for the state of the export or mount on this node.",
        &["path", "state"],
    );
    let owner = metrics.gauge("ssi_export_node", "1 for the node that owns the export.", &["path", "node"]);
    for entry in &sample.mounts {
        let path = &entry.definition.path;
        for state in exports::wire::State::OWN {
            add(&states, &[path, state.name()], entry.nodes.iter().any(|own| own.state() == state));
        }
        entry.owner.iter().for_each(|node| add(&owner, &[path, node], true));
    }
}

fn volumes(metrics: &Metrics, sample: &Sample) {
    let states =
        metrics.gauge("ssi_volume_state", "1 for the state that the volume is in.", &["volume", "state"]);
    let holder = metrics.gauge("ssi_volume_node", "1 for the node that has the volume.", &["volume", "node"]);
    let size = metrics.gauge("ssi_volume_size_bytes", "The volume's size.", &["volume"]);
    let allocated =
        metrics.gauge("ssi_volume_allocated_bytes", "The space that one copy takes.", &["volume"]);
    for volume in &sample.volumes {
        for state in crate::client::volumes::STATES {
            add(&states, &[&volume.name, state], crate::client::volumes::state(volume) == state);
        }
        volume.node.iter().for_each(|node| add(&holder, &[&volume.name, node], true));
        if !volume.is_unavailable {
            add(&size, &[&volume.name], volume.size as f64);
            add(&allocated, &[&volume.name], volume.allocated as f64);
        }
    }
}

fn jobs(metrics: &Metrics, sample: &Sample) {
    let labels = ["user", "state"];
    let jobs = metrics.gauge("ssi_jobs", "Jobs that have not ended.", &labels);
    let ranks = metrics.gauge("ssi_job_ranks", "Ranks of these jobs.", &labels);
    for job in &sample.jobs {
        add(&jobs, &[&job.user, job.state], 1);
        add(&ranks, &[&job.user, job.state], job.ranks);
    }
}

fn disks(metrics: &Metrics, sample: &Sample) {
    let labels = ["node", "disk"];
    let up = metrics.gauge("ssi_fs_disk_up", "Whether the disk's object store is in service.", &labels);
    let size = metrics.gauge("ssi_fs_disk_size_bytes", "Size of the disk.", &labels);
    let free = metrics.gauge("ssi_fs_disk_free_bytes", "Free space on the disk.", &labels);
    for found in &sample.disks {
        let store = lustre_like_fs::local::StoreNumber(found.store);
        let (node, disk) = (sample.view.name_of(store.node().0), store.disk().to_string());
        add(&up, &[&node, &disk], found.error.is_empty());
        if let Some(space) = found.space {
            add(&size, &[&node, &disk], space.total as f64);
            add(&free, &[&node, &disk], space.available as f64);
        }
    }
}

fn filesystem(metrics: &Metrics, sample: &Sample) {
    disks(metrics, sample);
    let up = metrics.gauge("ssi_fs_server_up", "Whether the node's object server answers.", &["node"]);
    let size = metrics.gauge("ssi_fs_size_bytes", "Size of the node's object store.", &["node"]);
    let free = metrics.gauge("ssi_fs_free_bytes", "Free space in the node's object store.", &["node"]);
    for space in &sample.space {
        let node = sample.view.name_of(space.node);
        add(&up, &[&node], space.error.is_empty());
        if space.error.is_empty() {
            add(&size, &[&node], space.total as f64);
            add(&free, &[&node], space.free as f64);
        }
    }
    let Some(stats) = &sample.stats else { return };
    let failed = metrics.gauge("ssi_fs_failed_stores", "Stores of this node that are out of service.", &[]);
    add(&failed, &[], stats.errors.len() as f64);
    let requests = metrics.counter("ssi_fs_requests_total", "Requests to this node's object server.", &[]);
    count(&requests, &[], stats.requests);
    let bytes =
        metrics.counter("ssi_fs_bytes_total", "File data through this node's object server.", &["path"]);
    count(&bytes, &["local"], stats.local_bytes);
    count(&bytes, &["inline"], stats.inline_bytes);
    count(&bytes, &["one_sided"], stats.one_sided_bytes);
}

fn health(metrics: &Metrics, health: &Health) {
    let gauge = |name, help, value: f64| add(&metrics.gauge(name, help, &[]), &[], value);
    let verdict = metrics.gauge("ssi_fs_health", "1 for the verdict of `ssi fs status`.", &["verdict"]);
    for (known, name) in
        [(HealthLevel::Ok, "ok"), (HealthLevel::Warning, "warning"), (HealthLevel::Error, "error")]
    {
        add(&verdict, &[name], health.verdict() == known);
    }
    let causes =
        metrics.gauge("ssi_fs_health_causes", "How many causes of this kind the verdict has.", &["cause"]);
    for kind in HealthProblemKind::all() {
        let found = health.causes.iter().filter(|cause| cause.kind() == kind).count();
        add(&causes, &[serde_json::json!(kind).as_str().unwrap_or_default()], found as f64);
    }
    if health.causes.iter().any(|cause| cause.kind() == HealthProblemKind::NoMetadata) {
        return;
    }
    gauge("ssi_fs_files", "Regular files.", health.files as f64);
    gauge("ssi_fs_degraded_files", "Files that lack a copy.", health.degraded as f64);
    gauge(
        "ssi_fs_unavailable_files",
        "Files with data of which no copy is in service.",
        health.unavailable as f64,
    );
    if let Some(rebuild) = health.rebuild {
        gauge(
            "ssi_fs_rebuild_left_bytes",
            "The size of the copies that are to be made.",
            rebuild.bytes_left as f64,
        );
    }
    gauge("ssi_fs_damaged_files", "Files that no copy can repair.", health.damaged as f64);
    gauge(
        "ssi_fs_slow_requests",
        "Requests that have waited for more than 30 s.",
        health.slow_requests as f64,
    );
    gauge(
        "ssi_fs_scrub_interval_seconds",
        "How often the scrub starts; 0: never.",
        health.scrub.interval_s as f64,
    );
    gauge(
        "ssi_fs_scrub_finished_timestamp_seconds",
        "When the last scrub ended; 0: none has.",
        health.scrub.finished_s as f64,
    );
}

fn leader(metrics: &Metrics, sample: &Sample) {
    let Some(load) = sample.health.as_ref().and_then(|health| health.leader.as_ref()) else { return };
    let gauge = |name, help, value: f64| add(&metrics.gauge(name, help, &[]), &[], value);
    let counter = |name, help, value| count(&metrics.counter(name, help, &[]), &[], value);
    gauge(
        "ssi_fs_leader_utilisation_ratio",
        "How busy the metadata's leader is, from 0 to 1.",
        load.utilisation,
    );
    gauge("ssi_fs_leader_locks", "Cache locks in the leader's table.", load.locks as f64);
    gauge("ssi_fs_leader_locks_max", "The size of that table.", load.locks_max as f64);
    counter("ssi_fs_leader_requests_total", "Requests to the leader since its election.", load.requests);
    counter(
        "ssi_fs_leader_recalled_locks_total",
        "Locks that it has recalled for room.",
        load.recalled_locks,
    );
    let nodes = metrics.gauge(
        "ssi_fs_leader_node_request_rate",
        "Requests per second of the busiest nodes.",
        &["node"],
    );
    load.nodes
        .iter()
        .for_each(|node| add(&nodes, &[&sample.view.name_of(node.id)], node.requests_per_second));
    let users = metrics.gauge(
        "ssi_fs_leader_user_request_rate",
        "Requests per second of the busiest users.",
        &["user"],
    );
    load.users.iter().for_each(|user| add(&users, &[&user_name(user.id)], user.requests_per_second));
}

fn workers(metrics: &Metrics, sample: &Sample) {
    let states = metrics.gauge(
        "ssi_fs_worker_state",
        "1 for the state of a background loop of the leader.",
        &["worker", "state"],
    );
    let backlog = metrics.gauge("ssi_fs_worker_backlog", "The items that wait for that loop.", &["worker"]);
    let errors =
        metrics.counter("ssi_fs_worker_errors_total", "Its errors since the leader's election.", &["worker"]);
    for worker in sample.health.iter().flat_map(|health| &health.workers) {
        for state in lustre_like_fs::local::WorkerStatus::STATES {
            add(&states, &[&worker.name, state], worker.state() == state);
        }
        worker.backlog.inspect(|items| add(&backlog, &[&worker.name], *items as f64));
        count(&errors, &[&worker.name], worker.errors);
    }
}

fn fabric(metrics: &Metrics, sample: &Sample) {
    let labels = ["daemon", "peer"];
    let sent =
        metrics.counter("ssi_fabric_sent_bytes_total", "Bytes sent on links that this node opened.", &labels);
    let received = metrics.counter("ssi_fabric_received_bytes_total", "Bytes received on them.", &labels);
    let links =
        metrics.gauge("ssi_fabric_links", "Links to a peer.", &["daemon", "peer", "provider", "state"]);
    let refused = metrics.counter("ssi_fabric_refused_total", "Refused connections.", &["daemon", "cause"]);
    for fabric in &sample.fabrics {
        for peer in &fabric.peers {
            count(&sent, &[&fabric.daemon, &peer.peer], peer.sent);
            count(&received, &[&fabric.daemon, &peer.peer], peer.received);
            for rail in &peer.rails {
                add(&links, &[&fabric.daemon, &peer.peer, &rail.provider, &rail.state], 1);
            }
        }
        for refusal in &fabric.refused {
            count(&refused, &[&fabric.daemon, &refusal.cause], refusal.count);
        }
    }
}

fn rdma(metrics: &Metrics, sample: &Sample) {
    let labels = ["daemon", "operation"];
    let bytes = metrics.counter(
        "ssi_fabric_rdma_bytes_total",
        "Bytes of this node's RDMA READs and WRITEs.",
        &labels,
    );
    let requests = metrics.counter(
        "ssi_fabric_rdma_work_requests_total",
        "RDMA SENDs, READs and WRITEs that this node posted.",
        &["daemon"],
    );
    for (fabric, details) in sample.fabrics.iter().zip(&sample.rdma_details) {
        if let Some(rdma) = &fabric.rdma {
            count(&bytes, &[&fabric.daemon, "read"], rdma.read_bytes);
            count(&bytes, &[&fabric.daemon, "write"], rdma.write_bytes);
        }
        details.iter().for_each(|details| count(&requests, &[&fabric.daemon], details.work_requests));
    }
}
