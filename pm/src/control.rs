//! Process control in `ssid`: tracks each client's tasks and their nodes, and relays all traffic between them.
//!
//! `Core` is a pure state machine: `Core::handle` takes an `Event` and returns `Effect`s. The runtime (`Pm`) executes them on the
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

pub mod caller;
pub mod event;
pub mod lane;
pub mod limits;
pub mod nodes;
pub mod origin;
pub mod routes;
pub mod streams;

mod accounts;
mod attach;
mod calls;
mod errand;
mod frames;
mod groups;
mod home;
mod leaving;
pub(crate) mod migration;
mod news;
mod orders;
mod outbox;
#[cfg(test)]
mod ownership_tests;
mod reserve;
mod rolls;
mod runner;
mod session;
mod shadow;
mod shell;
#[cfg(test)]
mod simulation;
mod supervisor;
mod usage;
mod watch;

pub(crate) use errand::UNKNOWN;
pub use event::{ClientId, CoreConfig, Effect, Event};
pub use outbox::Outbox;
pub(crate) use shell::Shared;
pub use shell::{Config, Error, Handle, Pm};

use crate::wire::init::ToInit;
use crate::wire::kin::Parting;
use crate::wire::peer::{Answer, Body, Command, Notice, Request};
use crate::wire::{Signal, TaskId, init};
use base::{NodeId, Time};
use lane::{Admission, Inlet, Lane, Track};
use membership::View;
use rolls::Rolls;
use routes::Routes;
use runner::Hosted;
use rustix::io::Errno;
use session::{Session, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The kinds of timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Lane(NodeId, Track),
    Session(SessionId),
    Spawn(TaskId),
    Unclaimed(TaskId),
    Homes,
    Rolls,
}

/// A task that a runner reported and no client has claimed since this daemon started.
#[derive(Clone, Copy, Debug)]
struct Unclaimed {
    node: NodeId,
    until: Time,
}

/// Identifies an ordered channel to another node.
type LaneKey = (NodeId, Track);
/// The `request_id` of the barrier request, whose reply means that `ssi-init` has reported all its tasks.
const FENCE: u64 = u64::MAX;

/// The process-control state machine of one node.
#[derive(Debug)]
pub struct Core {
    config: CoreConfig,
    now: Time,
    routes: Routes,
    routes_version: u64,
    settled: bool,
    rolls: Rolls,
    sessions: BTreeMap<SessionId, Session>,
    clients: BTreeMap<ClientId, SessionId>,
    unclaimed: BTreeMap<TaskId, Unclaimed>,
    /// Tasks whose shadows were gone before this daemon knew of the task.
    widowed: BTreeMap<TaskId, Parting>,
    /// Shadows, by pid, whose tasks no client has claimed since this daemon's start.
    found_shadows: BTreeMap<TaskId, u32>,
    hosted: BTreeMap<TaskId, Hosted>,
    lanes: BTreeMap<LaneKey, Lane>,
    lanes_used: u64,
    inlets: BTreeMap<LaneKey, Inlet>,
    dirty: BTreeSet<LaneKey>,
    local: VecDeque<Body>,
    due: BTreeSet<(Time, Due)>,
    effects: Vec<Effect>,
}

impl Core {
    /// Creates the core and returns its initial effects.
    pub fn start(config: CoreConfig, now: Time) -> (Core, Vec<Effect>) {
        let core = Core {
            config,
            now,
            routes: Routes::new(config.node, config.regions),
            routes_version: 0,
            settled: false,
            rolls: Rolls::default(),
            sessions: BTreeMap::new(),
            clients: BTreeMap::new(),
            unclaimed: BTreeMap::new(),
            widowed: BTreeMap::new(),
            found_shadows: BTreeMap::new(),
            hosted: BTreeMap::new(),
            lanes: BTreeMap::new(),
            lanes_used: 0,
            inlets: BTreeMap::new(),
            dirty: BTreeSet::new(),
            local: VecDeque::new(),
            due: BTreeSet::new(),
            effects: Vec::new(),
        };
        let question = Signal { target: 1, privileged: true, ..Signal::default() };
        let fence = ToInit { task: None, request_id: FENCE, request: Some(init::Request::Signal(question)) };
        (core, vec![Effect::Init(fence)])
    }

    /// Handles one event and returns its effects.
    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        self.now = self.now.max(now);
        self.dispatch(event);
        self.settle_local();
        self.fire_due();
        self.pump_lanes();
        std::mem::take(&mut self.effects)
    }

    /// When [`Event::Tick`] is wanted at the latest.
    pub fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Where signals go; changes whenever [`Core::routes_version`] does.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Grows with every change of [`Core::routes`].
    pub fn routes_version(&self) -> u64 {
        self.routes_version
    }

    /// True once the local processes and this node's remote pids are known, or the wait for other nodes' reports has timed out.
    pub fn knows_processes(&self) -> bool {
        self.rolls.knows()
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
            Event::Init(report) => self.take_report(report),
            Event::Peer { from, request } => self.take_request(from, request),
            Event::Tick => {}
            Event::Kin { pid, here } => {
                let changed = if here { self.routes.kin.insert(pid) } else { self.routes.kin.remove(&pid) };
                self.routes_version += u64::from(changed);
            }
            Event::Groups(groups) => self.take_groups(groups),
            Event::FindRunner(task) => self.find_runner(task),
            Event::Reserved => self.reserved(),
            Event::Answered { from, track, ticket, errno } => {
                if let Some(lane) = self.lanes.get_mut(&(from, track)) {
                    if lane.answered(self.now, ticket, errno) {
                        tracing::warn!(
                            "{from} runs an earlier version: unsupported messages are not sent to it"
                        );
                    }
                    self.dirty.insert((from, track));
                }
            }
            Event::CallFailed { from, track, ticket } => {
                if let Some(lane) = self.lanes.get_mut(&(from, track)) {
                    lane.failed(self.now, ticket);
                    self.dirty.insert((from, track));
                }
            }
            // A client's Resume must find every task that ssi-init still has.
            event if !self.rolls.is_open() => self.rolls.hold_event(event),
            Event::ClientOpened { client, hello, credentials, pid, confined } => {
                self.open_client(client, &hello, credentials, pid, confined);
            }
            Event::ClientSaid { client, batch } => self.take_batch(client, batch),
            Event::ClientWritten { client, bytes } => self.client_written(client, bytes),
            Event::ClientClosed(client) => self.client_closed(client),
        }
    }

    /// `ssi-init` has reported all its tasks.
    fn settled(&mut self) {
        self.settled = true;
        // Wait for the grace period: the first membership view may predate the restart.
        self.due.insert((self.now + home::GRACE, Due::Homes));
        self.await_rolls();
    }

    fn take_request(&mut self, from: NodeId, request: Request) {
        let track = request.body.as_ref().map_or(Track::Control, Track::of);
        // A node that is not alive in our membership view may retry later.
        let ready = self.settled && self.routes.nodes.is_alive(from);
        let errno = match (ready, request.body) {
            (false, _) => Errno::AGAIN.raw_os_error() as u32,
            (true, None) => Errno::INVAL.raw_os_error() as u32,
            (true, Some(body)) => {
                let inlet = self.inlets.entry((from, track)).or_default();
                match inlet.admit(request.lane, request.sequence) {
                    Admission::Answer(errno) => errno,
                    Admission::Next => {
                        self.carry_out(from, body);
                        0
                    }
                }
            }
        };
        self.effects.push(Effect::Answer(Answer { errno, ..Answer::default() }));
    }

    fn carry_out(&mut self, from: NodeId, body: Body) {
        match body {
            Body::Spawn(_) | Body::Command(_) if !self.rolls.is_open() => self.rolls.hold_order(from, body),
            Body::Spawn(many) => self.host(from, many),
            Body::Command(Command { task: Some(task), order: Some(order) }) if task.home == from.0 => {
                self.obey(task, order);
            }
            Body::Notice(Notice { task: Some(task), news: Some(news) })
                if task.home == self.config.node.0 =>
            {
                self.hear(from, task, news);
            }
            Body::Greet(()) => {
                self.routes.books.forget_struck(from);
                self.tell_again_as_home(from);
                self.announce_all(from);
                self.tell_rolls_again(from);
            }
            Body::Roll(roll) => self.take_roll(from, &roll),
            Body::Moved(moved) => self.take_moved(from, &moved),
            // Other requests are unordered ones, which the runtime handles, or invalid ones, which are ignored.
            _ => {}
        }
    }

    /// Sends `body` to `node`, which may be this one.
    fn post(&mut self, node: NodeId, body: Body) {
        let track = Track::of(&body);
        if node == self.config.node {
            self.local.push_back(body);
        } else if self.routes.nodes.is_alive(node) {
            self.lane(node, track).push(body);
            self.dirty.insert((node, track));
        }
    }

    /// As `post` for non-urgent messages, which are batched or sent with the next urgent one.
    fn post_by_and_by(&mut self, node: NodeId, body: Body) {
        let track = Track::of(&body);
        if node == self.config.node || !self.routes.nodes.is_alive(node) {
            return self.post(node, body);
        }
        self.lane(node, track).push(body);
        let round = limits::BY_AND_BY.as_nanos() as u64;
        self.due.insert((Time((self.now.0 / round + 1) * round), Due::Lane(node, track)));
    }

    fn lane(&mut self, node: NodeId, track: Track) -> &mut Lane {
        let (life, used) = (self.config.life, &mut self.lanes_used);
        self.lanes.entry((node, track)).or_insert_with(|| {
            // A channel that restarts its numbering takes the next id, so initial ids are spaced apart.
            *used += 1;
            Lane::new(life + (*used << 16))
        })
    }

    fn settle_local(&mut self) {
        while let Some(body) = self.local.pop_front() {
            self.carry_out(self.config.node, body);
        }
    }

    fn pump_lanes(&mut self) {
        for key in std::mem::take(&mut self.dirty) {
            let Some(lane) = self.lanes.get_mut(&key) else { continue };
            while let Some((ticket, body)) = lane.poll(self.now) {
                let request = Request { body: Some(body), lane: ticket.lane, sequence: ticket.sequence };
                self.effects.push(Effect::Call { to: key.0, track: key.1, ticket, request });
            }
            if let Some(at) = lane.retry_at() {
                self.due.insert((at, Due::Lane(key.0, key.1)));
            }
            if key.1 == Track::Data && lane.bytes() < limits::LANE_QUEUE_BYTES_MAX / 2 {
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
                Due::Lane(node, track) => {
                    self.dirty.insert((node, track));
                }
                Due::Session(number) => self.session_due(number),
                Due::Spawn(task) => self.spawn_due(task),
                Due::Unclaimed(task) => self.unclaimed_due(task),
                Due::Homes => {
                    self.drop_dead_homes();
                    self.lose_found(|core, runner| !core.routes.nodes.is_alive(runner));
                }
                Due::Rolls => self.open_with_what_is_known(),
            }
            self.settle_local();
        }
    }

    fn take_view(&mut self, view: &Arc<View>) {
        let (here, changes) = (self.config.node, self.routes.nodes.update(view));
        for node in changes.ended.into_iter().filter(|node| *node != here) {
            for track in [Track::Control, Track::Data] {
                self.lanes.remove(&(node, track));
                self.inlets.remove(&(node, track));
            }
            self.routes.books.lose_node(node);
            self.rolls.lose_node(node);
            self.lose_node(node);
            self.drop_home(node);
        }
        self.routes.close_others();
        for node in changes.arrived.into_iter().filter(|node| *node != here) {
            self.post(node, Body::Greet(()));
        }
        if self.settled {
            self.tell_rolls();
            self.open();
        }
        self.routes_version += 1;
    }

    fn order_init(&mut self, task: TaskId, request: init::Request) {
        self.effects.push(Effect::Init(ToInit { task: Some(task), request_id: 0, request: Some(request) }));
    }
}
