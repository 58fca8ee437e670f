//! Process control in `ssid`: tracks each client's tasks and their nodes, and relays all traffic between them.
//!
//! `ProcessControl` is a pure state machine: `ProcessControl::handle` takes an `Event` and returns `Effect`s. The runtime (`Pm`) executes them on the
//! clients' sockets, the link to `ssi-init` and the fabric. docs/design/processes.md describes the design.
//!
//! ```text
//!   client --ClientSaid--> [ home part: sessions, tasks ] --commands--> channel --> peer --> [ runner part ] --> ssi-init
//!          <-----Client--- [ shadows, grace             ] <--notices--- channel <-- peer <-- [ hosted      ] <-- ssi-init
//! ```
//!
//! Both parts run on every node. Within one node they communicate through a queue inside the core.
//!
//! Invariant: a local task is known to its home, or its home is within its grace period, or it is being killed.

pub mod core;
pub mod limits;
pub(crate) mod pid_blocks;
pub(crate) mod process_list;
pub mod syscalls;
pub mod table;
pub(crate) mod user_limits;

mod accounting;
mod admission;
mod attach;
mod early_requests;
mod frames;
mod init_link;
pub(crate) mod migration;
mod node_requests;
mod outbox;
mod reserve;
mod restart;
mod rpc;
mod runtime;

pub use core::event::{ClientId, CoreConfig, Effect, Event};
pub use migration::{MigrationConfig, MigrationHandle};
pub use outbox::Outbox;
pub(crate) use runtime::RuntimeState;
pub use runtime::{Config, Error, Handle, Pm};
pub(crate) use syscalls::forward::UNKNOWN;
#[doc(hidden)]
pub use syscalls::notify::{CallHandler, TrappedCall};

#[doc(hidden)]
pub use crate::compat::control::*;

use crate::wire::init::ToInit;
use crate::wire::peer::{PeerReply, Request, RequestBody, TaskCommand, TaskNotice};
use crate::wire::placeholder::OrphanReason;
use crate::wire::{Signal, TaskId, init};
use base::{NodeId, Time};
use core::location_reports::LocationReports;
use core::ordered_channel::{ChannelReceiver, OrderedChannel, ReceiveDecision, TrafficClass};
use core::routes::Routes;
use core::runner::HostedTask;
use core::session::{Session, SessionId};
use membership::View;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The kinds of timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimerKind {
    Channel(NodeId, TrafficClass),
    Session(SessionId),
    Spawn(TaskId),
    Unclaimed(TaskId),
    Homes,
    LocationReports,
}

/// A task that a runner reported and no client has claimed since this daemon started.
#[derive(Clone, Copy, Debug)]
struct UnclaimedTask {
    node: NodeId,
    until: Time,
}

/// Identifies an ordered channel to another node.
type ChannelKey = (NodeId, TrafficClass);
/// The `request_id` of the barrier request, whose reply means that `ssi-init` has reported all its tasks.
const FENCE: u64 = u64::MAX;

/// The process-control state machine of one node.
#[derive(Debug)]
pub struct ProcessControl {
    config: CoreConfig,
    now: Time,
    routes: Routes,
    routes_version: u64,
    settled: bool,
    greetings: core::greetings::Greetings,
    location_reports: LocationReports,
    sessions: BTreeMap<SessionId, Session>,
    clients: BTreeMap<ClientId, SessionId>,
    unclaimed: BTreeMap<TaskId, UnclaimedTask>,
    /// Tasks whose shadows were gone before this daemon knew of the task.
    lost_shadows: BTreeMap<TaskId, OrphanReason>,
    /// Shadows, by pid, whose tasks no client has claimed since this daemon's start.
    found_shadows: BTreeMap<TaskId, u32>,
    hosted: BTreeMap<TaskId, HostedTask>,
    channels: BTreeMap<ChannelKey, OrderedChannel>,
    channels_used: u64,
    receivers: BTreeMap<ChannelKey, ChannelReceiver>,
    dirty: BTreeSet<ChannelKey>,
    local: VecDeque<RequestBody>,
    due: BTreeSet<(Time, TimerKind)>,
    effects: Vec<Effect>,
}

impl ProcessControl {
    /// Creates the core and returns its initial effects.
    pub fn start(config: CoreConfig, now: Time) -> (ProcessControl, Vec<Effect>) {
        let core = ProcessControl {
            config,
            now,
            routes: Routes::new(config.node, config.regions),
            routes_version: 0,
            settled: false,
            greetings: core::greetings::Greetings::default(),
            location_reports: LocationReports::default(),
            sessions: BTreeMap::new(),
            clients: BTreeMap::new(),
            unclaimed: BTreeMap::new(),
            lost_shadows: BTreeMap::new(),
            found_shadows: BTreeMap::new(),
            hosted: BTreeMap::new(),
            channels: BTreeMap::new(),
            channels_used: 0,
            receivers: BTreeMap::new(),
            dirty: BTreeSet::new(),
            local: VecDeque::new(),
            due: BTreeSet::new(),
            effects: Vec::new(),
        };
        let request = Signal { target: 1, privileged: true, ..Signal::default() };
        let fence = ToInit { task: None, request_id: FENCE, request: Some(init::Request::Signal(request)) };
        (core, vec![Effect::Init(fence)])
    }

    /// Handles one event and returns its effects.
    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        self.now = self.now.max(now);
        self.dispatch(event);
        self.drain_local();
        self.fire_due();
        self.pump_channels();
        std::mem::take(&mut self.effects)
    }

    /// The latest time at which the runtime must deliver [`Event::Tick`].
    pub fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The routing table for signals and calls; changes whenever [`ProcessControl::routes_version`] does.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// A counter that is incremented on every change of [`ProcessControl::routes`].
    pub fn routes_version(&self) -> u64 {
        self.routes_version
    }

    /// True once the local processes and this node's remote pids are known, or the wait for other nodes' reports has timed out.
    pub fn knows_processes(&self) -> bool {
        self.location_reports.knows()
    }

    /// Tasks of sessions of this node, and tasks that run here: for status displays and tests.
    pub fn counts(&self) -> (usize, usize) {
        (self.sessions.values().map(|session| session.tasks.len()).sum(), self.hosted.len())
    }

    /// Running tasks of this node's clients that have no shadow here, each with the pid of its client in the view.
    fn started_by(&self) -> Vec<(u32, u32)> {
        let clients = self.sessions.values().filter(|session| session.client_pid != 0);
        let tasks = clients.flat_map(|session| session.tasks.values().map(|task| (task, session.client_pid)));
        let running = tasks.filter(|(task, _)| task.shadow.is_none() && !task.has_ended());
        running.filter_map(|(task, client)| Some((task.started.as_ref()?.pid, client))).collect()
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::View(view) => self.take_view(&view),
            Event::Admitted { is_first_run } => {
                self.greetings.admit(is_first_run);
                self.greet();
            }
            Event::Init(report) => self.take_report(report),
            Event::Peer { from, request } => self.take_request(from, request),
            Event::Tick => {}
            Event::Kin { pid, here } => {
                let changed = if here {
                    self.routes.placeholders.insert(pid)
                } else {
                    self.routes.placeholders.remove(&pid)
                };
                self.routes_version += u64::from(changed);
            }
            Event::Groups(groups) => self.take_groups(groups),
            Event::FindRunner(task) => self.find_runner(task),
            Event::Reserved => self.reserved(),
            Event::Answered { from, track: class, ticket, errno } => {
                if let Some(channel) = self.channels.get_mut(&(from, class)) {
                    if channel.answered(self.now, ticket, errno) {
                        tracing::warn!(
                            "{from} runs an earlier version: unsupported messages are not sent to it"
                        );
                    }
                    self.dirty.insert((from, class));
                }
            }
            Event::CallFailed { from, track: class, ticket } => {
                if let Some(channel) = self.channels.get_mut(&(from, class)) {
                    channel.failed(self.now, ticket);
                    self.dirty.insert((from, class));
                }
            }
            // A client's Resume must find every task that ssi-init still has.
            event if !self.location_reports.is_open() => self.location_reports.hold_event(event),
            Event::ClientOpened { client, hello, credentials, pid, confined } => {
                self.open_client(client, &hello, credentials, pid, confined);
            }
            Event::ClientSaid { client, batch } => self.take_batch(client, batch),
            Event::ClientWritten { client, bytes } => self.client_written(client, bytes),
            Event::ClientClosed(client) => self.client_closed(client),
        }
    }

    /// Continues start-up after `ssi-init` has reported all its tasks.
    fn settled(&mut self) {
        self.settled = true;
        // Wait for the grace period: the first membership view may predate the restart.
        self.due.insert((self.now + core::home::GRACE, TimerKind::Homes));
        self.await_reports();
    }

    fn take_request(&mut self, from: NodeId, request: Request) {
        let class = request.body.as_ref().map_or(TrafficClass::Control, TrafficClass::of);
        // A node that is not alive in our membership view may retry later.
        let ready = self.settled && self.routes.nodes.is_alive(from);
        let errno = match (ready, request.body) {
            (false, _) => Errno::AGAIN.raw_os_error() as u32,
            (true, None) => Errno::INVAL.raw_os_error() as u32,
            (true, Some(body)) => {
                let inlet = self.receivers.entry((from, class)).or_default();
                match inlet.admit(request.lane, request.sequence) {
                    ReceiveDecision::Answer(errno) => errno,
                    ReceiveDecision::Next => {
                        self.execute(from, body);
                        0
                    }
                }
            }
        };
        self.effects.push(Effect::Answer(PeerReply { errno, ..PeerReply::default() }));
    }

    fn execute(&mut self, from: NodeId, body: RequestBody) {
        match body {
            RequestBody::Spawn(_) | RequestBody::Command(_) if !self.location_reports.is_open() => {
                self.location_reports.hold_order(from, body)
            }
            RequestBody::Spawn(many) => self.host(from, many),
            RequestBody::Command(TaskCommand { task: Some(task), order: Some(order) })
                if task.home == from.0 =>
            {
                self.execute_task_op(task, order);
            }
            RequestBody::Notice(TaskNotice { task: Some(task), news: Some(event) })
                if task.home == self.config.node.0 =>
            {
                self.handle_runner_event(from, task, event);
            }
            RequestBody::Greet(()) => {
                self.routes.directory.forget_struck(from);
                self.resend_to_runner(from);
                self.announce_all(from);
                self.resend_reports(from);
            }
            RequestBody::Roll(report) => self.take_location_report(from, &report),
            RequestBody::Moved(moved) => self.take_location_update(from, &moved),
            // Other requests are unordered ones, which the runtime handles, or invalid ones, which are ignored.
            _ => {}
        }
    }

    /// Sends `body` to `node`, which may be this one.
    fn post(&mut self, node: NodeId, body: RequestBody) {
        let class = TrafficClass::of(&body);
        if node == self.config.node {
            self.local.push_back(body);
        } else if self.routes.nodes.is_alive(node) {
            self.channel(node, class).push(body);
            self.dirty.insert((node, class));
        }
    }

    /// As `post` for non-urgent messages, which are batched or sent with the next urgent one.
    fn post_lazily(&mut self, node: NodeId, body: RequestBody) {
        let class = TrafficClass::of(&body);
        if node == self.config.node || !self.routes.nodes.is_alive(node) {
            return self.post(node, body);
        }
        self.channel(node, class).push(body);
        let round = limits::LAZY_SEND_INTERVAL.as_nanos() as u64;
        self.due.insert((Time((self.now.0 / round + 1) * round), TimerKind::Channel(node, class)));
    }

    fn channel(&mut self, node: NodeId, class: TrafficClass) -> &mut OrderedChannel {
        let (incarnation, used) = (self.config.life, &mut self.channels_used);
        self.channels.entry((node, class)).or_insert_with(|| {
            // A channel that restarts its numbering takes the next id, so initial ids are spaced apart.
            *used += 1;
            let channel = OrderedChannel::new(incarnation + (*used << 16));
            if self.greetings.is_sparse {
                channel.with_backoff_max(limits::LARGE_CLUSTER_RETRY_MAX)
            } else {
                channel
            }
        })
    }

    fn drain_local(&mut self) {
        while let Some(body) = self.local.pop_front() {
            self.execute(self.config.node, body);
        }
    }

    fn pump_channels(&mut self) {
        for key in std::mem::take(&mut self.dirty) {
            let Some(channel) = self.channels.get_mut(&key) else { continue };
            while let Some((ticket, body)) = channel.poll(self.now) {
                let request = Request { body: Some(body), lane: ticket.lane, sequence: ticket.sequence };
                self.effects.push(Effect::Call { to: key.0, track: key.1, ticket, request });
            }
            if let Some(at) = channel.retry_at() {
                self.due.insert((at, TimerKind::Channel(key.0, key.1)));
            }
            if key.1 == TrafficClass::Data && channel.bytes() < limits::CHANNEL_QUEUE_BYTES_MAX / 2 {
                self.catch_up(key.0);
            }
        }
    }

    fn fire_due(&mut self) {
        while let Some((at, due)) = self.due.first().copied() {
            if at > self.now {
                break;
            }
            self.due.pop_first();
            match due {
                TimerKind::Channel(node, class) => {
                    self.dirty.insert((node, class));
                }
                TimerKind::Session(number) => self.session_due(number),
                TimerKind::Spawn(task) => self.spawn_due(task),
                TimerKind::Unclaimed(task) => self.unclaimed_due(task),
                TimerKind::Homes => {
                    self.drop_dead_homes();
                    self.lose_found(|core, runner| !core.routes.nodes.is_alive(runner));
                }
                TimerKind::LocationReports => self.open_with_what_is_known(),
            }
            self.drain_local();
        }
    }

    fn take_view(&mut self, view: &Arc<View>) {
        let (here, changes) = (self.config.node, self.routes.nodes.update(view));
        for node in changes.ended.into_iter().filter(|node| *node != here) {
            for class in [TrafficClass::Control, TrafficClass::Data] {
                self.channels.remove(&(node, class));
                self.receivers.remove(&(node, class));
            }
            self.routes.directory.lose_node(node);
            self.location_reports.lose_node(node);
            self.lose_node(node);
            self.drop_home(node);
        }
        self.routes.close_others();
        if view.epoch == self.routes.nodes.epoch() {
            self.greetings.take_view(view, changes.arrived);
        }
        self.greet();
    }

    fn send_to_init(&mut self, task: TaskId, request: init::Request) {
        self.effects.push(Effect::Init(ToInit { task: Some(task), request_id: 0, request: Some(request) }));
    }
}
