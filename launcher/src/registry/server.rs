//! The job registry in `ssid`.

use super::wire::{
    CoreReservation, JobControl, JobInfo, JobListing, LaunchLockRequest, Operation, Query, Reply, Request,
    TurnClaim,
};
use base::NodeId;
use base::limits::NODES_MAX;
use futures_util::future::join_all;
use loadlevel::PlacementDemand;
use membership::NodeState;
use parking_lot::Mutex;
use prost::Message;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use service::local::{Access, Connection, is_administrator};
use service::{Context, Duplicate, numbers};
use slab::Slab;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::net::unix::UCred;
use tokio::sync::{Notify, OwnedMutexGuard, mpsc};

const PLACE_TIMEOUT: Duration = Duration::from_millis(500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Reservations are repeated this often, and expire after three times as long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How long a launch waits for an earlier launch of the same batch job to register. That launch may have been stopped.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const REQUEST_BYTES_MAX: usize = 512 << 10;
const LISTING_BYTES_MAX: usize = 3 << 20;
const CONNECTIONS_PER_USER_MAX: usize = 1_024;

/// Core counts by node id.
type CoresByNode = BTreeMap<u32, u64>;

fn add(sum: &mut CoresByNode, cores: impl IntoIterator<Item = (u32, u64)>) {
    cores.into_iter().for_each(|(node, count)| *sum.entry(node).or_default() += count);
}

fn placed<'a>(demand: &PlacementDemand, reply: &'a Reply) -> impl Iterator<Item = (u32, u64)> + use<'a> {
    let width = u64::from(demand.cores_per_rank.clamp(1, crate::RANKS_MAX));
    reply.nodes.iter().map(move |node| (*node, width))
}

/// The state of one client connection.
struct ClientState {
    uid: u32,
    job: Option<JobInfo>,
    cores: CoresByNode,
    controls: mpsc::Sender<JobControl>,
    turn: Option<Turn>,
}

/// A launch's right to choose slots of its batch job. Dropping it lets the next launch choose.
struct Turn {
    _on_this_node: OwnedMutexGuard<()>,
    registry: Arc<Registry>,
    /// The node that orders the job's launches, and our claim there.
    keeper: NodeId,
    claim: TurnClaim,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (registry, keeper) = (self.registry.clone(), self.keeper);
        let returned = Operation::Claim(TurnClaim { returns: true, ..self.claim.clone() });
        // If this is lost, the claim expires.
        service::task::spawn(async move { registry.call(keeper, returned, PLACE_TIMEOUT).await });
    }
}

/// The node and serial number of the claim that holds each batch job's turn, and since when; by user and batch job id.
type TurnHolders = BTreeMap<(u32, String), ((NodeId, u64), Instant)>;

/// The locks that serialize the launches of each batch job, by user and batch job id.
type LaunchLocks = BTreeMap<(u32, String), Weak<tokio::sync::Mutex<()>>>;

/// One node's part of the registry.
pub struct Registry {
    context: Context,
    load: loadlevel::Handle,
    entries: Mutex<Slab<ClientState>>,
    changed: Notify,
    /// Held during a call to the coordinator, so that our reports reach it in order. Holds the time of the last failure.
    reporting: tokio::sync::Mutex<Option<Instant>>,
    /// On the coordinator: the cores that each node's jobs occupy, and when that node reported them.
    reservations: Mutex<BTreeMap<NodeId, (CoresByNode, Instant)>>,
    turns: Mutex<LaunchLocks>,
    holders: Mutex<TurnHolders>,
    serials: AtomicU64,
}

impl Registry {
    /// Starts the registry, which runs as long as the daemon. Needs a tokio runtime.
    pub fn start(context: &Context, load: loadlevel::Handle) -> Result<Arc<Registry>, Duplicate> {
        let (entries, changed, reporting, reservations, turns, holders, serials) = Default::default();
        let registry = Arc::new(Registry {
            context: context.clone(),
            load,
            entries,
            changed,
            reporting,
            reservations,
            turns,
            holders,
            serials,
        });
        let (for_peers, for_commands) = (registry.clone(), registry.clone());
        context.serve(numbers::JOBS, move |from, request: Request| {
            std::future::ready(for_peers.serve_peer(from, request.operation))
        })?;
        context.local.register(super::SERVICE, Access::Cluster, move |connection| {
            for_commands.clone().serve(connection)
        })?;
        service::task::spawn(registry.clone().refresh());
        Ok(registry)
    }

    async fn refresh(self: Arc<Self>) {
        loop {
            let has_changed = tokio::time::timeout(REFRESH_INTERVAL, self.changed.notified()).await.is_ok();
            if has_changed || !self.entries.lock().is_empty() {
                self.report(None).await;
            }
        }
    }

    /// Serves one connection of the admin socket.
    async fn serve(self: Arc<Self>, mut connection: Connection) {
        let (peer, uid) = (connection.peer, connection.peer.uid());
        if self.entries.lock().iter().filter(|(_, entry)| entry.uid == uid).count()
            >= CONNECTIONS_PER_USER_MAX
        {
            let error =
                format!("a user may launch at most {CONNECTIONS_PER_USER_MAX} jobs at once from one node");
            let _ = connection.send(&Reply { error, ..Reply::default() }).await;
            return;
        }
        let launcher =
            peer.pid().and_then(Pid::from_raw).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let (controls, mut pending) = mpsc::channel(64);
        let key = self.entries.lock().insert(ClientState {
            uid,
            job: None,
            cores: CoresByNode::new(),
            controls,
            turn: None,
        });
        loop {
            let reply = tokio::select! {
                request = connection.receive::<Request>() => {
                    let request = request.filter(|request| request.encoded_len() <= REQUEST_BYTES_MAX);
                    let Some(Request { operation: Some(operation) }) = request else { break };
                    self.execute(key, peer, operation).await
                }
                control = pending.recv() => {
                    // After ^Z the `ssirun` process itself is stopped, so resume it to let it act on the request.
                    if let (Some(JobControl::Kill(()) | JobControl::Signal(libc::SIGCONT | libc::SIGKILL)), Some(pidfd)) = (control, &launcher) {
                        let _ = pidfd_send_signal(pidfd, Signal::CONT);
                    }
                    Some(Reply { control, ..Reply::default() })
                }
            };
            if let Some(reply) = reply
                && connection.send(&reply).await.is_err()
            {
                break;
            }
        }
        if !self.entries.lock().remove(key).cores.is_empty() {
            self.changed.notify_one();
        }
    }

    async fn execute(self: &Arc<Self>, key: usize, peer: UCred, operation: Operation) -> Option<Reply> {
        match operation {
            Operation::Place(demand) => Some(self.report(Some((key, demand))).await),
            Operation::Register(job) => {
                let cores: CoresByNode =
                    job.shares.iter().take(NODES_MAX).map(|share| (share.node, share.cores.into())).collect();
                let entry = &mut self.entries.lock()[key];
                if entry.cores != cores {
                    entry.cores = cores;
                    self.changed.notify_one();
                }
                entry.job = Some(JobInfo { uid: peer.uid(), home: self.context.node.0, ..job });
                entry.turn = None;
                None
            }
            Operation::TakeTurn(turn) => {
                Some(Reply { cores: self.take_turn(key, peer.uid(), turn).await, ..Reply::default() })
            }
            Operation::Query(query) => {
                let uid = if is_administrator(peer.uid()) { query.uid } else { Some(peer.uid()) };
                Some(Reply { listing: Some(self.query(Query { uid, ..query }).await), ..Reply::default() })
            }
            Operation::HostPid(()) => {
                Some(Reply { pid: peer.pid().unwrap_or(0).cast_unsigned(), ..Reply::default() })
            }
            Operation::JoinStep(member) => {
                let join = move || match peer.pid() {
                    Some(pid @ 1..) => pm::cgroup::join_step(pid.cast_unsigned(), peer.uid(), member),
                    _ => Err(std::io::ErrorKind::NotFound.into()),
                };
                let joined =
                    service::task::spawn_blocking(join).await.unwrap_or_else(|error| Err(error.into()));
                let error = joined.err().map(|error| error.to_string()).unwrap_or_default();
                Some(Reply { error, ..Reply::default() })
            }
            Operation::Reserve(_) | Operation::Claim(_) => None,
        }
    }

    async fn take_turn(
        self: &Arc<Self>,
        key: usize,
        uid: u32,
        LaunchLockRequest { batch_job, nodes, launch: own }: LaunchLockRequest,
    ) -> CoresByNode {
        let lock = {
            let (mut turns, name) = (self.turns.lock(), (uid, batch_job.clone()));
            turns.retain(|_, lock| lock.strong_count() > 0);
            let lock = turns.get(&name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name, Arc::downgrade(&lock));
            lock
        };
        let view = self.context.view();
        let is_up = |node: &NodeId| view.node(*node).is_some_and(|node| node.state() == NodeState::Up);
        let keeper = nodes.iter().copied().map(NodeId).filter(is_up).min().unwrap_or(self.context.node);
        let serial = self.serials.fetch_add(1, Ordering::Relaxed);
        let claim = TurnClaim { uid, batch_job: batch_job.clone(), serial, returns: false };
        let take = async {
            let turn = Turn { _on_this_node: lock.lock_owned().await, registry: self.clone(), keeper, claim };
            // A keeper that is silent, or of an older release, holds nobody up.
            let claim = || self.call(keeper, Operation::Claim(turn.claim.clone()), QUERY_TIMEOUT);
            while claim().await.is_some_and(|reply| reply.is_taken) {
                tokio::time::sleep(TURN_POLL_INTERVAL).await;
            }
            turn
        };
        let turn = tokio::time::timeout(TURN_TIMEOUT, take).await.ok();
        self.entries.lock()[key].turn = turn;
        let query = Query { uid: Some(uid), id: Some(batch_job), control: None };
        let launches =
            self.query_on(query, |node| node == self.context.node || nodes.contains(&node.0)).await.jobs;
        let shares = launches
            .iter()
            .filter(|launch| !launch.is_batch_script && Some(launch.id) != own)
            .flat_map(|launch| &launch.shares);
        let mut cores = CoresByNode::new();
        add(&mut cores, shares.map(|share| (share.node, share.cores.into())));
        cores
    }

    fn decide_claim(&self, from: NodeId, TurnClaim { uid, batch_job, serial, returns }: TurnClaim) -> Reply {
        let (mut holders, name, own) = (self.holders.lock(), (uid, batch_job), (from, serial));
        holders.retain(|held, (holder, since)| {
            since.elapsed() < TURN_TIMEOUT && (held, *holder) != (&name, own)
        });
        let is_taken = !returns && holders.entry(name).or_insert((own, Instant::now())).0 != own;
        Reply { is_taken, ..Reply::default() }
    }

    async fn call(&self, node: NodeId, operation: Operation, timeout: Duration) -> Option<Reply> {
        if node == self.context.node {
            return Some(self.serve_peer(node, Some(operation)));
        }
        self.context.call(node, numbers::JOBS, &Request { operation: Some(operation) }, timeout).await.ok()
    }

    /// Tells the coordinator what our jobs occupy, and has it place the ranks of a connection, if given.
    async fn report(&self, wanted: Option<(usize, PlacementDemand)>) -> Reply {
        let mut last_failure = self.reporting.lock().await;
        let view = self.context.view();
        let mut cores = CoresByNode::new();
        self.entries.lock().iter().for_each(|(_, entry)| add(&mut cores, entry.cores.clone()));
        cores.retain(|node, _| view.node(NodeId(*node)).is_some());
        let request = CoreReservation { cores, demand: wanted.as_ref().map(|(_, demand)| demand.clone()) };
        let coordinator =
            view.nodes.iter().filter(|node| node.state() == NodeState::Up).map(|node| node.node_id()).min();
        let coordinator =
            coordinator.filter(|_| last_failure.is_none_or(|at| at.elapsed() > REFRESH_INTERVAL));
        let reply = self
            .call(
                coordinator.unwrap_or(self.context.node),
                Operation::Reserve(request.clone()),
                PLACE_TIMEOUT,
            )
            .await;
        let reply = reply.unwrap_or_else(|| {
            *last_failure = Some(Instant::now());
            self.coordinate(self.context.node, request)
        });
        if let Some((key, demand)) = wanted {
            add(&mut self.entries.lock()[key].cores, placed(&demand, &reply));
        }
        reply
    }

    fn coordinate(&self, from: NodeId, CoreReservation { mut cores, demand }: CoreReservation) -> Reply {
        let mut reservations = self.reservations.lock();
        reservations.retain(|node, (_, at)| *node != from && at.elapsed() < 3 * REFRESH_INTERVAL);
        let mut reply = Reply::default();
        if let Some(demand) = demand {
            let mut all = cores.clone();
            reservations.values().for_each(|(cores, _)| add(&mut all, cores.clone()));
            let all = all.into_iter().map(|(node, count)| (NodeId(node), count)).collect();
            let view = self.context.view();
            match loadlevel::place(&demand, &view, &self.load.table(), &all) {
                Ok(nodes) => reply.nodes = nodes.iter().map(|node| node.0).collect(),
                Err(error) => reply.error = error.to_string(),
            }
            add(&mut cores, placed(&demand, &reply));
        }
        reservations.insert(from, (cores, Instant::now()));
        reply
    }

    /// Runs a query on all live nodes.
    pub async fn query(&self, query: Query) -> JobListing {
        self.query_on(query, |_| true).await
    }

    async fn query_on(&self, query: Query, is_wanted: impl Fn(NodeId) -> bool) -> JobListing {
        let nodes: Vec<NodeId> = self
            .context
            .view()
            .nodes
            .iter()
            .filter(|node| node.is_alive() && is_wanted(node.node_id()))
            .map(|node| node.node_id())
            .collect();
        let replies = join_all(
            nodes.iter().map(|node| self.call(*node, Operation::Query(query.clone()), QUERY_TIMEOUT)),
        )
        .await;
        let mut all = JobListing::default();
        for (node, reply) in nodes.iter().zip(replies) {
            let part = reply
                .and_then(|reply| reply.listing)
                .unwrap_or(JobListing { jobs: Vec::new(), incomplete: vec![node.0] });
            all.jobs.extend(part.jobs);
            all.incomplete.extend(part.incomplete);
        }
        fit(all)
    }

    fn query_here(&self, query: &Query) -> JobListing {
        let is_wanted = |job: &&JobInfo| {
            query.uid.is_none_or(|uid| uid == job.uid)
                && query
                    .id
                    .as_ref()
                    .is_none_or(|id| *id == job.id.to_string() || job.batch_job.as_ref() == Some(id))
        };
        let mut listing = JobListing::default();
        for (_, entry) in self.entries.lock().iter() {
            if let Some(job) = entry.job.as_ref().filter(is_wanted) {
                listing.jobs.push(job.clone());
                if query.control.is_some_and(|control| entry.controls.try_send(control).is_err()) {
                    listing.incomplete.push(self.context.node.0);
                }
            }
        }
        fit(listing)
    }

    fn serve_peer(&self, from: NodeId, operation: Option<Operation>) -> Reply {
        match operation {
            Some(Operation::Reserve(request)) => self.coordinate(from, request),
            Some(Operation::Claim(claim)) => self.decide_claim(from, claim),
            Some(Operation::Query(query)) => {
                Reply { listing: Some(self.query_here(&query)), ..Reply::default() }
            }
            _ => Reply { error: "unknown request".into(), ..Reply::default() },
        }
    }
}

/// Sorts a listing and cuts it to the size of a message.
fn fit(mut listing: JobListing) -> JobListing {
    listing.jobs.sort_by_key(|job| job.id);
    let mut bytes = 0;
    let excess = listing.jobs.extract_if(.., |job| {
        bytes += job.encoded_len() + 4;
        bytes > LISTING_BYTES_MAX
    });
    listing.incomplete.extend(excess.map(|job| job.home));
    listing.incomplete.sort_unstable();
    listing.incomplete.dedup();
    listing
}
