//! The tokio runtime of process control, which executes the core's effects.
//!
//! It owns the core behind one lock, the link to `ssi-init`, and the clients' sockets. Invariant: effects are executed in order,
//! under the lock that produced them, and nothing blocks under that lock.

use super::accounting::AccountingLog;
use super::core::ordered_channel::SendAttempt;
use super::core::routes::Routes;
use super::early_requests::{EarlyRequests, Turn};
use super::frames::PendingFrames;
use super::init_link;
use super::migration::movers::MoverRequests;
use super::outbox::Outbox;
use super::reserve::find_groups;
use super::rpc::{ChannelSenders, OutgoingRequest};
use super::syscalls::exit_watch::{ExitWatches, review_watches};
use super::{ClientId, CoreConfig, Effect, Event, ProcessControl};
use crate::daemon::core::ordered_channel::TrafficClass;
use crate::daemon::process_list::Requester;
use crate::daemon::syscalls::notify;
use crate::daemon::table::ForeignProcesses;
use crate::link::{self, Link};
use crate::procfs::ProcessTable;
use crate::sys::stream::LocalStream;
use crate::wire::Signal;
use crate::wire::call::CallResult;
use crate::wire::init::PidInterval;
use crate::wire::peer::PeerReply;
use crate::wire::usage::{UsageRecord, UsageRequest};
use admin::wire::{ProcessList, ProcessesRequest};
use base::{FrameReader, NodeId, Pid, PidRegions, Time};
use fabric::{Endpoint, service};
use membership::View;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::future::Future;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::{Notify, oneshot, watch};

/// The runtime's configuration. The descriptors come from `ssi-init`'s `HelloReply`.
#[derive(Debug)]
pub struct Config {
    /// The node.
    pub node: NodeId,
    /// The division of the pid space into one region per node.
    pub regions: PidRegions,
    /// Root directory of the view's own procfs; without it no process is visible to other nodes.
    pub procfs: Option<OwnedFd>,
    /// The user-notification listener; without it no trapped call is served.
    pub listener: Option<OwnedFd>,
    /// The listener's table of pending calls.
    pub ledger: Option<OwnedFd>,
    /// The accounting file; without it a restart loses the records.
    pub accounts: Option<PathBuf>,
}

/// Why process control did not start, or a client was not taken.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The link to `ssi-init` cannot be used.
    #[error(transparent)]
    Link(#[from] link::Error),
    /// A local system call failed.
    #[error("process control: {what}: {source}")]
    Machine {
        /// The step that failed.
        what: &'static str,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// Wraps an I/O error with the step that failed.
pub(super) fn machine(what: &'static str) -> impl Fn(std::io::Error) -> Error {
    move |source| Error::Machine { what, source }
}

/// The state that the runtime's tasks and threads share.
pub(crate) struct RuntimeState {
    pub(super) node: NodeId,
    pub(super) endpoint: Endpoint,
    pub(crate) procfs: Option<Arc<OwnedFd>>,
    pub(crate) runtime: tokio::runtime::Handle,
    core: Mutex<ProcessControl>,
    started: Instant,
    /// A lazy copy of the core's routes, which change with every task's start and exit and grow with the number of tasks.
    routes: RwLock<Option<Arc<Routes>>>,
    pub(super) init: Outbox,
    pub(super) init_process: OwnedFd,
    pub(super) watches: ExitWatches,
    pub(crate) movers: MoverRequests,
    pub(super) accounts: AccountingLog,
    pub(super) job_rules: Arc<crate::batch_job::JobRules>,
    pub(super) frames: Mutex<PendingFrames>,
    pub(super) clients: Mutex<HashMap<ClientId, Arc<Outbox>>>,
    senders: ChannelSenders,
    pub(super) early: EarlyRequests,
    pub(super) pending_replies: Mutex<HashMap<u64, oneshot::Sender<CallResult>>>,
    pub(super) next_request_id: AtomicU64,
    armed: AtomicU64,
    alarm: Notify,
    pub(super) stop: watch::Sender<bool>,
    /// Publishes whether start-up has learnt where this node's processes run; see [`ProcessControl::knows_processes`].
    knows: watch::Sender<bool>,
    /// Notified when a task starts or exits, which may change the set of process groups.
    pub(super) regrouped: Notify,
    /// The current pid range; set again whenever it wraps around.
    pub(super) pids: watch::Sender<Option<PidInterval>>,
}

/// Process control of one node. Start it with [`Pm::start`].
#[derive(Debug)]
pub struct Pm;

impl Pm {
    /// Starts process control on the current tokio runtime: registers the service on `endpoint`, serves what `ssi-init` and the
    /// kernel have pending, and follows `view`.
    ///
    /// # Errors
    /// See [`Error`]; nothing is left running then.
    pub fn start(
        config: Config,
        endpoint: Endpoint,
        link: Link,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<Handle, Error> {
        Pm::start_with(config, endpoint, link, view, None)
    }

    /// As [`Pm::start`]. Without a handler, System V calls stay on their node.
    #[doc(hidden)]
    pub fn start_with(
        config: Config,
        endpoint: Endpoint,
        link: Link,
        view: watch::Receiver<Arc<View>>,
        system_v: Option<super::CallHandler>,
    ) -> Result<Handle, Error> {
        let (stream, reader) = link.into_parts();
        let stream = Arc::new(LocalStream::new(stream).map_err(machine("the socket of ssi-init"))?);
        let init_process = init_link::process(&stream).map_err(machine("the process of ssi-init"))?;
        let core_config =
            CoreConfig { node: config.node, regions: config.regions, life: nanoseconds_since_epoch() };
        let (accounts, writer) = AccountingLog::open(config.accounts);
        let (core, first) = ProcessControl::start(core_config, Time(0));
        let shared = Arc::new(RuntimeState {
            node: config.node,
            endpoint: endpoint.clone(),
            procfs: config.procfs.map(Arc::new),
            runtime: tokio::runtime::Handle::current(),
            routes: RwLock::default(),
            core: Mutex::new(core),
            started: Instant::now(),
            init: Outbox::new(stream.clone()),
            init_process,
            watches: ExitWatches::default(),
            movers: MoverRequests::default(),
            accounts,
            frames: Mutex::default(),
            job_rules: Arc::default(),
            clients: Mutex::default(),
            senders: ChannelSenders::default(),
            early: EarlyRequests::default(),
            pending_replies: Mutex::default(),
            next_request_id: AtomicU64::new(1),
            armed: AtomicU64::new(u64::MAX),
            alarm: Notify::new(),
            stop: watch::Sender::new(false),
            knows: watch::Sender::new(false),
            regrouped: Notify::new(),
            pids: watch::Sender::new(None),
        });
        shared.take(Event::Groups(shared.foreign_groups()));
        shared.execute(first);
        shared.drive(Event::View(view.borrow().clone()));
        if let Some((listener, pending_calls)) = config.listener.zip(config.ledger) {
            let serving = notify::serve(listener, pending_calls, shared.clone(), system_v);
            serving.map_err(machine("the listener for trapped calls"))?;
        }
        shared.spawn(follow_view(shared.clone(), view));
        shared.spawn(wait_for_deadlines(shared.clone()));
        shared.spawn(review_watches(shared.clone()));
        shared.spawn(find_groups(shared.clone()));
        shared.spawn(writer.write());
        shared.spawn(init_link::write(shared.clone()));
        shared.spawn(init_link::read(shared.clone(), stream, reader));
        endpoint.serve(service::PROCESSES, Arc::new(super::rpc::ProcessService(shared.clone())));
        Ok(Handle { shared })
    }
}

fn nanoseconds_since_epoch() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX >> 1)
}

impl RuntimeState {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Passes `event` to the core and executes the effects; returns the reply if the event was a request.
    pub(super) fn drive(self: &Arc<Self>, event: Event) -> Option<PeerReply> {
        let reply = self.take(event);
        self.send_frames();
        reply
    }

    /// As `drive`, for one of several events. The caller calls `send_frames` after the last.
    pub(super) fn take(self: &Arc<Self>, event: Event) -> Option<PeerReply> {
        let mut core = self.core.lock();
        let version = core.routes_version();
        let effects = core.handle(self.now(), event);
        if core.routes_version() != version {
            *self.routes.write() = None;
        }
        let reply = self.execute(effects);
        let (deadline, knows) = (core.deadline().map_or(u64::MAX, |at| at.0), core.knows_processes());
        drop(core);
        if knows && !self.knows_processes() {
            self.knows.send_replace(true);
        }
        if deadline < self.armed.load(Ordering::Acquire) {
            self.alarm.notify_one();
        }
        reply
    }

    fn execute(self: &Arc<Self>, effects: Vec<Effect>) -> Option<PeerReply> {
        let mut reply = None;
        for effect in effects {
            match effect {
                Effect::Client { client, message } => self.frames.lock().for_client(client, &message),
                Effect::CloseClient { client, why } => self.close_client(client, &why),
                Effect::Init(mut message) => {
                    if let Some(crate::wire::init::Request::Spawn(spec)) = &mut message.request
                        && message.task.as_ref().is_some_and(|task| task.home != self.node.0)
                    {
                        self.job_rules.adapt_environment(spec);
                    }
                    self.frames.lock().for_init(&message);
                }
                Effect::Call { to, track: class, ticket, request } => {
                    self.senders.post(self, to, class, OutgoingRequest { ticket, request });
                }
                Effect::Finished(finished) => self.accounts.add(finished),
                Effect::Answer(given) => reply = Some(given),
                Effect::Reserve(pids) => self.spawn(self.clone().reserve(pids)),
                Effect::Keep(numbers) => self.keep(numbers),
            }
        }
        reply
    }

    fn close_client(&self, client: ClientId, why: &str) {
        if !why.is_empty() {
            tracing::warn!(client = client.0, "client rejected: {why}");
        }
        self.send_frames();
        if let Some(outbox) = self.clients.lock().remove(&client) {
            outbox.close();
        }
    }

    /// True once this daemon knows where its pids run; see `ProcessControl::knows_processes`.
    pub(crate) fn knows_processes(&self) -> bool {
        *self.knows.borrow()
    }

    /// Waits for `knows_processes`, which becomes true soon whatever other nodes do.
    pub(crate) async fn until_known(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.knows.subscribe().wait_for(|knows| *knows).await;
    }

    /// The current routing table. Must not be called with the core locked.
    pub(crate) fn routes(&self) -> Arc<Routes> {
        if let Some(routes) = self.routes.read().clone() {
            return routes;
        }
        let core = self.core.lock();
        self.routes.write().get_or_insert_with(|| Arc::new(core.routes().clone())).clone()
    }

    /// Runs `future` until it ends or the runtime is closed.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                () = future => {}
            }
        });
    }

    /// True for a request of a data channel that has overtaken an earlier one.
    pub(super) fn is_early(&self, Turn { from, channel, sequence }: Turn) -> bool {
        let core = self.core.lock();
        core.receivers.get(&(from, TrafficClass::Data)).is_some_and(|inlet| inlet.is_early(channel, sequence))
    }

    pub(super) fn on_peer_reply(
        self: &Arc<Self>,
        from: NodeId,
        class: TrafficClass,
        ticket: SendAttempt,
        errno: Option<u32>,
    ) {
        self.drive(match errno {
            Some(errno) => Event::Answered { from, track: class, ticket, errno },
            None => Event::CallFailed { from, track: class, ticket },
        });
    }

    /// The running tasks of this node's clients that have no shadow here, each with its client's pid.
    pub(crate) fn started_by(&self) -> Vec<(u32, u32)> {
        self.core.lock().started_by()
    }

    /// Subscribes to the current pid range, which is sent again whenever it wraps around.
    pub(crate) fn pids(&self) -> watch::Receiver<Option<PidInterval>> {
        self.pids.subscribe()
    }
}

async fn follow_view(shared: Arc<RuntimeState>, mut view: watch::Receiver<Arc<View>>) {
    while view.changed().await.is_ok() {
        let newest = view.borrow_and_update().clone();
        shared.drive(Event::View(newest));
        shared.renew_watches();
    }
    // Membership has ended, so the daemon is ending.
    std::future::pending().await
}

async fn wait_for_deadlines(shared: Arc<RuntimeState>) {
    loop {
        let deadline = {
            let core = shared.core.lock();
            let deadline = core.deadline().map_or(u64::MAX, |at| at.0);
            // Store the deadline under the lock, so that a new, earlier one is never compared with a stale one.
            shared.armed.store(deadline, Ordering::Release);
            deadline
        };
        let wait = Duration::from_nanos(deadline).saturating_sub(shared.started.elapsed());
        tokio::select! {
            () = tokio::time::sleep(wait), if deadline != u64::MAX => { shared.drive(Event::Tick); }
            () = shared.alarm.notified() => {}
        }
    }
}

/// The daemon's shared handle to process control.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<RuntimeState>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle of process control on node {}", self.shared.node)
    }
}

impl Handle {
    /// Takes over a client that asked for the service `tasks`: its stream, and what was read from it behind that request.
    pub fn attach_client(&self, stream: UnixStream, read: FrameReader) {
        super::attach::attach(&self.shared, stream, read);
    }

    /// The node where the process runs; `None`: no such process that this node could find.
    pub async fn where_pid(&self, pid: Pid) -> Option<NodeId> {
        self.shared.where_pid(pid.0).await.ok()
    }

    /// Makes the pid of a process on another node exist in this node's pid namespace for at least ten seconds, as
    /// pidfd_open(2) does. The kernel replaces an unknown pid by 0, for example in the result of `F_GETLK`.
    pub async fn represent(&self, pid: Pid) -> bool {
        self.shared.open_pidfd(pid.0, 0).await.is_ok()
    }

    /// kill(2) of any process of the cluster: 0 or the errno that a local kill would return; ESTALE if its location could not be
    /// found in time. `signal` carries the sender's credentials.
    pub async fn kill(&self, signal: Signal) -> u32 {
        self.shared.kill(signal).await
    }

    /// The newest accounting records of all responsive nodes, oldest first.
    pub async fn usage(&self, wanted: UsageRequest) -> Vec<UsageRecord> {
        self.shared.usage(wanted).await
    }

    /// All processes of the other nodes, for /proc.
    pub fn process_table(&self) -> Arc<dyn ProcessTable> {
        Arc::new(ForeignProcesses::new(self.shared.clone()))
    }

    /// A page of the cluster's processes in pid order, limited to those that the requester sees in /proc.
    pub async fn census(&self, wanted: ProcessesRequest, requester: Requester) -> ProcessList {
        crate::daemon::process_list::cluster_page(&self.shared, wanted, requester).await
    }

    /// Tasks of this node's clients, and tasks that run here.
    pub fn counts(&self) -> (usize, usize) {
        self.shared.core.lock().counts()
    }

    /// Waits until `ssi-init` has exited or accepted another daemon, or `close` was called.
    pub async fn closed(&self) {
        let mut stop = self.shared.stop.subscribe();
        // The wait cannot fail, because `shared` owns the sender.
        let _ = stop.wait_for(|stop| *stop).await;
    }

    /// Stops the runtime's tasks. The view's processes keep running, and `ssi-init` retains all that a successor needs.
    pub fn close(&self) {
        self.shared.stop.send_replace(true);
        for (_, outbox) in self.shared.clients.lock().drain() {
            outbox.close();
        }
    }
}
