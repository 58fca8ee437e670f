//! The runtime: takes a sample every [`INTERVAL`], gossips it, and maintains the load table.
//!
//! In a larger cluster a node also relays the newest samples of others, so that every sample reaches every node within a few
//! intervals. `gossip` chooses the receivers.

use crate::gossip;
use crate::idle::IdleSample;
use crate::procfs;
use crate::sampler::Sampler;
use crate::table::{LoadTable, NodeLoad, fastest};
use crate::wire::{AgedSample, SAMPLES_MAX, SampleBatch};
use base::limits::NODES_MAX;
use base::{NodeId, Prng, Time};
use bytes::Bytes;
use fabric::{Endpoint, Message, Peer, Priority, Reply, Role, Service, service};
use membership::{NodeState, View};
use parking_lot::Mutex;
use prost::Message as _;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

/// The sampling interval.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of nodes to which a sample is sent directly.
pub const PEERS_DIRECT: usize = 16;
/// Timeout for delivering a sample; after it the next one is due anyway.
const GOSSIP_TIMEOUT: Duration = Duration::from_millis(400);
/// The collector encodes its table at most this often, so the ages in its replies may be too low by as much.
const REPLY_KEPT: Duration = Duration::from_millis(250);
/// A task that runs on an idle machine is usually a daemon's thread, which is done within this time.
const SECOND_LOOK_DELAY: Duration = Duration::from_millis(10);

/// The resources that the node offers to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The number of cores that the node offers.
    pub cpus: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// Relative speed of a core; 100 is the reference.
    pub speed: u32,
}

/// Load levelling of one node, started by [`LoadLevel::start`].
pub struct LoadLevel;

impl LoadLevel {
    /// Starts sampling the processes in `procfs` (the root of the node view's own procfs), serves LOAD on `endpoint`, and gossips
    /// to the other nodes in `views`. Must be called inside a tokio runtime. Stops when the last handle is dropped.
    pub fn start(
        config: Config,
        endpoint: Endpoint,
        procfs: OwnedFd,
        views: watch::Receiver<Arc<View>>,
    ) -> Handle {
        let (procfs, processes) = (Arc::new(procfs), watch::Sender::default());
        let shared = Arc::new(LoadLevelState {
            start: Instant::now(),
            table: Mutex::default(),
            reply: Mutex::default(),
            views,
            local: config.node,
            endpoint: endpoint.clone(),
            procfs: procfs.clone(),
            processes,
        });
        endpoint.serve(service::LOAD, Arc::new(GossipHandler(Arc::downgrade(&shared))));
        let views = shared.views.clone();
        ::service::task::spawn(run(config, endpoint, procfs, views, Arc::downgrade(&shared)));
        Handle { shared }
    }
}

/// The state that the sampler task, the gossip handler and the handles share.
pub(crate) struct LoadLevelState {
    start: Instant,
    table: Mutex<LoadTable>,
    /// On the collector: the encoded table, and until when it is used.
    reply: Mutex<(Bytes, Time)>,
    views: watch::Receiver<Arc<View>>,
    pub(crate) local: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) procfs: Arc<OwnedFd>,
    /// The newest sample of this node, with each process's demand.
    pub(crate) processes: watch::Sender<(crate::Sample, Vec<(crate::ProcessStat, u64)>)>,
}

impl LoadLevelState {
    fn now(&self) -> Time {
        Time(u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// All fresh samples, as an encoded `SampleBatch`.
    fn encoded_table(&self) -> Bytes {
        let (now, mut reply) = (self.now(), self.reply.lock());
        if now >= reply.1 {
            let samples = self.table.lock().newest(now, NODES_MAX).into_iter().map(aged).collect();
            *reply = (SampleBatch { samples }.encode_to_vec().into(), now + REPLY_KEPT);
        }
        reply.0.clone()
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }
}

/// A daemon's handle to load levelling. Clones share their state.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<LoadLevelState>,
}

impl Handle {
    /// From now on, moves processes away from this node while load levelling is on for it.
    pub fn level(&self, migration: pm::daemon::MigrationHandle) {
        crate::leveller::start(self.clone(), migration);
    }

    /// The load of every node that is alive, by id.
    pub fn table(&self) -> Vec<NodeLoad> {
        self.shared.table.lock().rows(self.shared.now(), &self.shared.view())
    }

    /// The node where one more process costs least; `None` if no node is UP. This reserves nothing: a caller that places a
    /// process there calls [`Handle::placed`].
    pub fn fastnode(&self) -> Option<NodeId> {
        fastest(&self.table(), &self.shared.view())
    }

    /// Like [`Handle::fastnode`] among the wanted nodes, followed by [`Handle::placed`] in the same step. So callers that
    /// come together see each other's choice.
    pub fn claim_fastest(&self, is_wanted: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let (now, view, mut table) = (self.shared.now(), self.shared.view(), self.shared.table.lock());
        let mut rows = table.rows(now, &view);
        rows.retain(|row| is_wanted(row.sample.node_id()));
        fastest(&rows, &view).inspect(|node| table.placed(now, &[*node]))
    }

    /// Records that processes are about to start on these nodes, one for each entry. They count as load at once, until samples
    /// reflect them.
    pub fn placed(&self, nodes: &[NodeId]) {
        self.shared.table.lock().placed(self.shared.now(), nodes);
    }
}

struct GossipHandler(Weak<LoadLevelState>);

impl Service for GossipHandler {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        match (self.0.upgrade(), SampleBatch::decode(request.head)) {
            (Some(shared), Ok(batch)) => {
                merge_samples(&shared, &batch);
                if gossip::collector(&shared.view()) == Some(shared.local) {
                    return Reply::Now(Message { head: Bytes::new(), bulk: shared.encoded_table() });
                }
            }
            (_, Err(error)) => tracing::debug!("a load sample of {from} does not decode: {error}"),
            (None, _) => {}
        }
        Reply::Now(Message::default())
    }
}

fn merge_samples(shared: &LoadLevelState, batch: &SampleBatch) {
    let (now, view) = (shared.now(), shared.view());
    let mut table = shared.table.lock();
    for AgedSample { sample, age_ms } in batch.samples.iter().take(NODES_MAX) {
        // Ignore relayed samples of this node itself, and of nodes that are not members.
        let known = |sample: &crate::Sample| {
            sample.node_id() != shared.local && view.node(sample.node_id()).is_some()
        };
        if let Some(sample) = sample.filter(known) {
            table.take(now, sample, Duration::from_millis(*age_ms));
        }
    }
}

async fn run(
    config: Config,
    endpoint: Endpoint,
    procfs: Arc<OwnedFd>,
    mut views: watch::Receiver<Arc<View>>,
    shared: Weak<LoadLevelState>,
) {
    let Config { node, cpus, memory_bytes, speed } = config;
    let ticks_per_second = rustix::param::clock_ticks_per_second();
    let mut sampler = Sampler::new(node, cpus, memory_bytes, speed, ticks_per_second);
    let mut prng = Prng::new(u64::from(node.0));
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut idle, mut complained, mut has_sent) = (IdleSample::default(), false, false);
    let mut announced: Option<(u64, crate::Sample)> = None;
    loop {
        // A membership change triggers a sample at once, so that a new node need not wait for the next tick. In a large
        // cluster all those samples would reach the collector together.
        let is_small = !views.borrow().is_large();
        tokio::select! {
            _ = ticks.tick() => {}
            Ok(()) = views.changed(), if is_small => {}
        }
        let Some(shared) = shared.upgrade() else { return };
        let mut tasks = procfs::task_counts(&*procfs);
        if idle.exists() && tasks.is_some_and(|tasks| tasks.runnable > 1) {
            tokio::time::sleep(SECOND_LOOK_DELAY).await;
            tasks = procfs::task_counts(&*procfs);
        }
        if let Some(tasks) = tasks.filter(|tasks| idle.is_in_doubt(*tasks))
            && list_processes(procfs.clone())
                .await
                .is_ok_and(|pids| pids.iter().eq(sampler.demands().iter().map(|(row, _)| &row.pid)))
        {
            idle.confirm(tasks);
        }
        let mut sample = match tasks.and_then(|tasks| idle.repeat(tasks)) {
            Some(sample) => sample,
            None => match read_processes(procfs.clone()).await {
                Ok(rows) => {
                    let sample = sampler.sample(shared.now(), &rows);
                    idle.record(sample, tasks);
                    sample
                }
                Err(error) => {
                    if !std::mem::replace(&mut complained, true) {
                        tracing::warn!(
                            "node {node}: its load is not known, its procfs cannot be read: {error}"
                        );
                    }
                    continue;
                }
            },
        };
        sample.at_ms = wall_clock_ms();
        let view = shared.view();
        {
            let mut table = shared.table.lock();
            if announced.is_none_or(|(epoch, _)| epoch != view.epoch) {
                table.keep(&view);
            }
            table.take(shared.now(), sample, Duration::ZERO);
        }
        shared.processes.send_replace((sample, sampler.demands().to_vec()));
        let has_changed =
            announced.is_none_or(|(epoch, old)| epoch != view.epoch || gossip::has_changed(&old, &sample));
        if has_changed {
            announced = Some((view.epoch, sample));
        }
        if let Some(collector) = gossip::collector(&view) {
            has_sent = has_changed || !has_sent;
            if has_sent && collector != node {
                ::service::task::spawn(exchange_samples(shared, collector, sample));
            }
            continue;
        }
        let up = up_nodes(&view);
        has_sent = gossip::is_due(up.len(), has_changed, has_sent);
        if has_sent {
            let batch = samples_to_send(&shared.table.lock(), shared.now(), sample, &view);
            send_samples(&endpoint, gossip::receivers(&up, node, has_changed, &mut prng), &batch);
        }
    }
}

/// Reading thousands of processes takes milliseconds, so it is kept off the runtime's workers.
async fn read_processes(procfs: Arc<OwnedFd>) -> std::io::Result<Vec<crate::ProcessStat>> {
    let page_bytes = rustix::param::page_size() as u64;
    ::service::task::spawn_blocking(move || procfs::rows(&*procfs, page_bytes)).await?
}

async fn list_processes(procfs: Arc<OwnedFd>) -> std::io::Result<Vec<u32>> {
    ::service::task::spawn_blocking(move || procfs::pids(&*procfs)).await?
}

/// The wall clock orders this node's samples, also across daemon restarts.
fn wall_clock_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn aged((sample, age): (crate::Sample, Duration)) -> AgedSample {
    AgedSample { sample: Some(sample), age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX) }
}

/// Sends this node's sample to the collector, and takes those of its reply. After a failure the next sample tries again.
async fn exchange_samples(shared: Arc<LoadLevelState>, collector: NodeId, own: crate::Sample) {
    let head = SampleBatch { samples: vec![aged((own, Duration::ZERO))] }.encode_to_vec().into();
    let (peer, message) =
        (Peer { node: collector, role: Role::Control }, Message { head, bulk: Bytes::new() });
    if let Ok(reply) =
        shared.endpoint.call(peer, service::LOAD, Priority::Meta, message, GOSSIP_TIMEOUT).await
        && let Ok(batch) = SampleBatch::decode(reply.bulk)
    {
        merge_samples(&shared, &batch);
    }
}

fn samples_to_send(table: &LoadTable, now: Time, own: crate::Sample, view: &View) -> SampleBatch {
    if view.nodes.len() <= gossip::DIRECT_NODES_MAX {
        return SampleBatch { samples: vec![aged((own, Duration::ZERO))] };
    }
    SampleBatch { samples: table.newest(now, SAMPLES_MAX).into_iter().map(aged).collect() }
}

fn up_nodes(view: &View) -> Vec<NodeId> {
    view.nodes.iter().filter(|row| row.state() == NodeState::Up).map(membership::Node::node_id).collect()
}

fn send_samples(endpoint: &Endpoint, peers: Vec<NodeId>, batch: &SampleBatch) {
    let message = Message { head: Bytes::from(batch.encode_to_vec()), bulk: Bytes::new() };
    for node in peers {
        let (endpoint, message) = (endpoint.clone(), message.clone());
        ::service::task::spawn(async move {
            let peer = Peer { node, role: Role::Control };
            // Ignore errors: another sample follows, and the receiver marks old ones as stale.
            let _ = endpoint.call(peer, service::LOAD, Priority::Meta, message, GOSSIP_TIMEOUT).await;
        });
    }
}
