//! The runtime: drives the core on its own thread (`ssi-membership`) with a real clock, disk and fabric.
//!
//! ```text
//!  ssi-heartbeat --Heard--+
//!  fabric links ----------+                             +--> fabric (tokio), history, lease
//!  fabric requests -------+--> inbox --> core thread ---+
//!  ssi-clms-disk --Stored-+                             +--> ssi-clms-disk: log, table
//! ```
//!
//! Invariant: one thread executes the effects in order, and blocks only on its inbox. If the log's disk fails, this node's
//! membership ends, because it could no longer keep Raft's guarantees.

mod driven;
mod event_loop;
mod inbox;

pub use driven::{DrivenConfig, DrivenMembership};
pub use inbox::INBOX_MAX;
pub(crate) use inbox::{Inbox, Input};

use crate::bootstrap::log_dir;
use crate::clock::Clock;
use crate::core::{Config as CoreConfig, StoredState};
use crate::fencing::{FencePlan, FencingTask};
use crate::heartbeat_sources::HeartbeatSources;
use crate::history::History;
use crate::lease::Lease;
use crate::log_writer::LogWriter;
use crate::receiver::HeartbeatReceiver;
use crate::rpc::DataDaemonState;
use crate::table::Table;
use crate::timings::Timings;
use crate::wire::{Node, View};
use crate::{Error, links, table_file};
use base::NodeId;
use event_loop::{EffectSinks, EventLoop, StatePublishers};
use fabric::{Endpoint, service};
use replog::{Directory, Member, RecoveredState, Store, WaitingDirectory};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI32};
use std::sync::{Arc, Mutex, mpsc};
use std::task::Waker;
use tokio::sync::watch;

/// The Raft log size, in bytes, that triggers a snapshot.
const SNAPSHOT_AFTER_BYTES: usize = 1 << 20;

/// The settings for starting membership.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's row as it should appear: its id, addresses, resources and current incarnation.
    pub local: Node,
    /// The directory that holds the file `table` and the log's store `clms/`.
    pub state_dir: PathBuf,
    /// The cluster key, for heartbeats.
    pub key: [u8; 32],
    /// The cluster's name, for heartbeats.
    pub cluster: String,
    /// The protocol's intervals and timeouts.
    pub timings: Timings,
    /// How this node fences DOWN nodes when it is master. If empty, no agents run.
    pub fencing: FencePlan,
    /// Called first on each thread that failure detection depends on, to raise its priority beyond the nice -10 that it requests
    /// itself.
    pub on_thread_start: fn(),
}

/// Why this node's membership ended.
#[derive(Clone, Debug)]
pub enum ExitReason {
    /// This view declared the incarnation DOWN. Its processes must be killed; the node rejoins as a new incarnation.
    Evicted(Arc<View>),
    /// The node left the cluster.
    Left,
    /// Membership cannot continue, as after a disk failure, and must be restarted.
    Failed(String),
}

/// The state shared by membership's threads, tasks and handles.
pub(crate) struct RuntimeState {
    pub(crate) local: Node,
    pub(crate) endpoint: Endpoint,
    pub(crate) inbox: Inbox,
    pub(crate) history: History,
    pub(crate) lease: Lease,
    pub(crate) over: watch::Receiver<bool>,
    pub(crate) ended: watch::Receiver<Option<ExitReason>>,
    pub(crate) stopping: Arc<AtomicBool>,
    pub(crate) leaving: AtomicBool,
    pub(crate) data_up: AtomicBool,
    /// A `DataDaemonState`.
    pub(crate) data_daemon: AtomicI32,
    /// The keys with which heartbeats may be signed.
    pub(crate) keys: Arc<Mutex<Vec<[u8; 32]>>>,
}

impl RuntimeState {
    /// Creates the shared state, its publishers and the inbox's receiver. A simulation passes its own clock, and a waker for new
    /// inputs.
    pub(crate) fn new(
        local: Node,
        endpoint: Endpoint,
        table: &Table,
        key: [u8; 32],
        stopping: Arc<AtomicBool>,
        by_hand: Option<(Clock, Waker)>,
    ) -> (Arc<RuntimeState>, StatePublishers, mpsc::Receiver<Input>) {
        let (clock, waker) = by_hand.unzip();
        let (inbox, events) = Inbox::new(waker);
        let (ended_out, ended) = watch::channel(None);
        let (over_out, over) = watch::channel(false);
        let (lease_writer, lease) = Lease::on(clock.unwrap_or_default());
        let shared = Arc::new(RuntimeState {
            local,
            endpoint,
            inbox,
            history: History::new(table.clone()),
            lease,
            over,
            ended,
            stopping,
            leaving: AtomicBool::new(false),
            data_up: AtomicBool::new(true),
            data_daemon: AtomicI32::new(DataDaemonState::Starting.into()),
            keys: Arc::new(Mutex::new(vec![key])),
        });
        (shared, StatePublishers { lease_writer, ended: ended_out, over: over_out }, events)
    }
}

/// Membership of one node, started by [`Membership::start`].
pub struct Membership;

impl Membership {
    /// Starts membership from the table in the state directory. Must be called inside a tokio runtime, which carries its
    /// messages. The node rejoins automatically if the table has an earlier incarnation of it.
    ///
    /// # Errors
    /// No table, a damaged one, one without this node, or a thread that cannot be started.
    pub fn start(
        config: Config,
        endpoint: Endpoint,
        heartbeat_socket: UdpSocket,
    ) -> Result<crate::Handle, Error> {
        let Config { mut local, state_dir, key, cluster, timings, fencing, on_thread_start } = config;
        let table = table_file::load(&state_dir)?;
        local.daemon = crate::pace::marked_run(random_number());
        let id = local.node_id();
        if table.view().node(id).is_none() {
            return Err(Error::NotInTable(id));
        }
        check_incarnation(table.view(), &local)?;
        let stopping = Arc::default();
        let (store, log) = open_log(&log_dir(&state_dir), id, &stopping)?;
        let member = Member { node: id, disk: store.id() };
        let (shared, publishers, events) =
            RuntimeState::new(local.clone(), endpoint.clone(), &table, key, stopping, None);
        let inbox = shared.inbox.clone();
        let start_error = |what| move |source| Error::Start { what, source };
        let save = Box::new(move |table: &Table| table_file::save(&state_dir, table));
        let writer = LogWriter { store, me: member, save, shared: shared.clone() };
        let (disk_jobs, disk_thread) =
            writer.start(on_thread_start).map_err(start_error("the disk's thread"))?;
        let tick = timings.tick;
        let settings = CoreConfig {
            daemon: local.daemon,
            row: local,
            timings,
            member,
            fencing: true,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        };
        let fence_requests = FencingTask::start(fencing, shared.history.watch(), inbox.clone());
        let (socket, keys) = (heartbeat_socket, shared.keys.clone());
        let sources = Arc::new(HeartbeatSources {
            socket,
            keys,
            cluster,
            tick: Mutex::new(tick),
            known: Mutex::default(),
        });
        let sinks = EffectSinks {
            disk_jobs,
            fence_requests,
            publishers,
            sources: Some(sources.clone()),
            clock: Clock::default(),
        };
        let event_loop =
            EventLoop::new(settings, StoredState { log, table }, random_number(), &shared, sinks);
        endpoint.serve(service::MEMBERSHIP, Arc::new(crate::service::RequestHandler::new(shared.clone())));
        tokio::spawn(links::watch(endpoint, inbox.clone()));
        let stopping = shared.stopping.clone();
        HeartbeatReceiver { sources, inbox, stopping, on_thread_start }
            .start()
            .map_err(start_error("the heartbeat receiver"))?;
        event_loop
            .launch(events, disk_thread, on_thread_start)
            .map_err(start_error("the membership thread"))?;
        Ok(crate::Handle::new(shared))
    }
}

/// Opens or creates the Raft store. Every node has one, because it may become a voter at any time.
fn open_log(
    dir: &Path,
    node: NodeId,
    stopping: &Arc<AtomicBool>,
) -> Result<(Store<WaitingDirectory>, RecoveredState), Error> {
    let open = || {
        let file = dir.display().to_string();
        let at = Directory::at(dir).map_err(|source| replog::Error::Disk { action: "open", file, source })?;
        Store::open(WaitingDirectory::new(at, stopping.clone()))
    };
    match open() {
        Err(replog::Error::NoStore) => {
            replog::create(dir, node, |_| None)?;
            Ok(open()?)
        }
        opened => Ok(opened?),
    }
}

/// Refuses an incarnation older than the table's, which would only be evicted repeatedly.
fn check_incarnation(view: &View, local: &Node) -> Result<(), Error> {
    let known = view.node(local.node_id()).map_or(0, |row| row.incarnation);
    if local.incarnation < known {
        return Err(Error::OldLife { node: local.node_id(), life: local.incarnation, known });
    }
    Ok(())
}

/// A random number, or the time if the kernel provides no randomness.
pub(crate) fn random_number() -> u64 {
    getrandom::u64().unwrap_or_else(|_| {
        let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
    })
}
