//! Membership of one node, as a pure state machine. It applies one event, restores its invariants, and returns effects to be
//! executed in order.
//!
//! ```text
//!  heartbeats, links, replies --> FailureDetector --+                           +--> Publish, replies
//!                                                   +--> Command --> Raft --> table
//!  joins, leaves, removals -----> change requests --+    (master)  (voters)     +--> MasterHeartbeat, to all nodes or the candidates
//!  observer messages <--> ObserverNode, in observer mode                        +--> ObserverNode: down the tree
//! ```
//!
//! Invariants: transitions are published in order and without gaps; an incarnation declared DOWN never acts again (its node
//! learns of it and ends it, [`Effect::Evicted`]), and its lease expired first; votes and acknowledgements are durable before
//! they are sent (Raft's invariant).

mod arrivals;
mod canary;
mod event;
mod follower;
mod lease_replies;
mod master;
mod observer_mode;
mod path_probes;
mod proposals;
mod raft_log;
mod voter_selection;

pub use canary::CanaryBug;
pub use event::{Config, Effect, Event, NodeStatus, RequestId, Status, StoredState};
pub use master::CHANGES_MAX;

#[doc(hidden)]
pub use crate::compat::core::*;

use crate::detection::FailureDetector;
use crate::heartbeat::Heartbeat;
use crate::observers::{ObserverNode, ObserverTimings, observer_node};
use crate::recovery::is_recovered_since;
use crate::rpc::{
    DataDaemonState, Hello, HelloReply, NodeCondition, ReplyBody, Request, RequestBody, RpcReply,
};
use crate::state_machine::TableMachine;
use crate::table::{self, Table, TableUpdate};
use crate::timeouts::Timeouts;
use crate::timings::Timings;
use crate::wire::{Node, View};
use base::{NodeId, Time};
use follower::FollowerState;
use master::{MasterState, ProposalPurpose};
use replog::CommittedEntry;
use std::collections::{BTreeMap, BTreeSet};

/// The membership state machine of one node.
#[derive(Clone, Debug)]
pub struct Core {
    config: Config,
    /// The timings as configured; `config.timings` is adapted to the current view.
    base_timings: Timings,
    condition: NodeCondition,
    log: replog::Core,
    /// The state applied from the Raft log; empty on a node that is not a Raft member.
    machine: TableMachine,
    /// Committed entries that wait for the preceding snapshot to be read; `None` if no read is pending.
    restoring: Option<Vec<CommittedEntry>>,
    /// A later version wrote an unknown log entry, so `machine` stops before it.
    outdated: bool,
    /// The published table: everything known to be committed, from the local log or from the master.
    known: Table,
    detector: FailureDetector,
    /// The epoch of the view whose nodes `detector` tracks.
    tracked_epoch: Option<u64>,
    observer_node: ObserverNode,
    observer_timings: ObserverTimings,
    /// The first epoch known to record this run of `ssid`.
    recorded_in: Option<u64>,
    /// The term in which this node is the root of the observer tree.
    root_term: Option<u64>,
    /// Leases that any master granted through the tree may last until this time.
    tree_leases: Time,
    /// The view's timeouts, and since when this core has known them.
    timeouts: Timeouts,
    timeouts_since: Time,
    is_candidate: bool,
    follower: FollowerState,
    master_state: Option<MasterState>,
    /// Uncommitted proposals, by Raft request id.
    proposed: BTreeMap<u64, ProposalPurpose>,
    next_proposal: u64,
    downs: BTreeSet<NodeId>,
    reach: Vec<Node>,
    replies: Vec<(RequestId, ReplyBody)>,
    out: Vec<Effect>,
    reported_lease: Option<Time>,
    evicted: Option<View>,
    ended: bool,
    /// The last wall clock reading, and when it was taken.
    wall: (u64, Time),
    last_event: Time,
    /// When this run of `ssid` started.
    started: Time,
    /// The last batch of heartbeats that has no lease replies yet, and when it was read.
    unreplied_heartbeats: (Vec<Heartbeat>, Time),
    canary: CanaryBug,
}

impl Core {
    /// Creates the core of the node in `config.row`. Pass it [`Event::Tick`] at once.
    pub fn new(now: Time, mut config: Config, disk: StoredState, seed: u64) -> Core {
        config.row.daemon = config.daemon;
        let mut settings = replog::Config::new(config.member, seed);
        settings.heartbeat = config.timings.interval;
        settings.election_min = config.timings.election_min;
        settings.election_spread = config.timings.election_spread;
        settings.lease = config.timings.lease;
        settings.snapshot_after_bytes = config.snapshot_after_bytes;
        settings.keep_bytes = config.snapshot_after_bytes / 4;
        settings.catch_up = config.timings.heal_after * 2;
        // A master whose disk hangs cannot apply committed entries, and so grants no leases. It resigns after this long.
        settings.disk_timeout = config.timings.election_min * 2;
        let timings = ObserverTimings::default();
        let mut core = Core {
            condition: NodeCondition {
                data_up: true,
                daemon: config.daemon,
                lock_version: config.row.lock_version,
                data_daemon: DataDaemonState::Working.into(),
            },
            log: replog::Core::new(now, settings, disk.log),
            machine: TableMachine::default(),
            restoring: None,
            outdated: false,
            known: disk.table,
            detector: FailureDetector::new(config.timings, now),
            observer_node: ObserverNode::new(config.row.node_id(), config.row.incarnation(), timings, now),
            tracked_epoch: None,
            observer_timings: timings,
            recorded_in: None,
            root_term: None,
            tree_leases: Time(0),
            timeouts: Timeouts::FAST,
            timeouts_since: now,
            is_candidate: true,
            follower: FollowerState::new(now),
            master_state: None,
            proposed: BTreeMap::new(),
            next_proposal: 0,
            downs: BTreeSet::new(),
            reach: Vec::new(),
            replies: Vec::new(),
            out: Vec::new(),
            reported_lease: None,
            evicted: None,
            ended: false,
            wall: (0, now),
            last_event: now,
            started: now,
            unreplied_heartbeats: (Vec::new(), now),
            canary: CanaryBug::None,
            base_timings: config.timings,
            config,
        };
        core.track();
        // The previous run of `ssid` may have been a master that granted leases through the tree.
        let watched = core.known.was_watched();
        core.on_view_change(now, &TableUpdate::default(), watched);
        core
    }

    /// Handles one event and returns its effects.
    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        if self.ended {
            return refuse_all(event);
        }
        let away = now.since(self.last_event);
        if away > self.config.timings.late_after {
            self.detector.was_away(away);
        }
        self.last_event = now;
        self.update_tree_root(now);
        self.apply(now, event);
        self.finish_event(now);
        self.effects(now)
    }

    /// The latest time for the next [`Event::Tick`], in addition to one every [`tick`](crate::Timings::tick).
    pub fn next_deadline(&self) -> Option<Time> {
        let lease = self.reported_lease.filter(|until| until.0 < u64::MAX);
        // An ended core ignores ticks, so its deadlines would stay in the past.
        [self.log.next_deadline(), lease].into_iter().flatten().min().filter(|_| !self.ended)
    }

    /// The timings in effect under the current view.
    pub fn timings(&self) -> Timings {
        self.config.timings
    }

    /// The newest committed view known to this node.
    pub fn view(&self) -> &View {
        self.known.view()
    }

    /// The newest committed table known to this node.
    pub fn table(&self) -> &Table {
        &self.known
    }

    /// The embedded Raft core.
    pub fn log(&self) -> &replog::Core {
        &self.log
    }

    /// The term, if this node is the master now. A deposed master may not know it yet, but cannot commit anything.
    pub fn mastership(&self, now: Time) -> Option<u64> {
        (self.is_ready(now) && self.master_state.is_some()).then(|| self.log.term().0)
    }

    /// When this node's lease expires; `None` if it has none.
    pub fn lease(&self, now: Time) -> Option<Time> {
        let incarnations =
            !self.ended && is_alive_in(self.known.view(), self.me(), self.config.row.incarnation);
        if !incarnations {
            return None;
        }
        let own = self.log.followed_until().filter(|_| self.master_state.is_some());
        let until = own.max(self.follower.lease);
        until.filter(|&until| now < until || self.canary.keeps_expired_lease())
    }

    /// The membership status, for operators.
    pub fn status(&self, now: Time) -> Status {
        let lease = self.lease(now);
        let nodes = self.view().nodes.iter().map(|row| NodeStatus {
            node: row.node_id(),
            heartbeat_age: self.detector.heard_before(row.node_id(), now),
            linked: row.id == self.config.row.id || self.detector.is_linked(row.node_id()),
        });
        Status {
            quorum: lease.is_some(),
            master: self.master(now).filter(|_| !self.ended),
            term: self.log.term().0.max(self.follower.term),
            epoch: self.view().epoch(),
            lease: lease.map(|until| until.since(now)),
            nodes: nodes.collect(),
        }
    }

    fn me(&self) -> NodeId {
        self.config.row.node_id()
    }

    /// The master, if it was heard from recently.
    fn master(&self, now: Time) -> Option<NodeId> {
        if self.mastership(now).is_some() {
            return Some(self.me());
        }
        let timeout = match self.view().is_watched() {
            true => self.observer_timings.lease + self.observer_timings.slack(),
            false => self.config.timings.master_after,
        };
        self.follower.master.filter(|_| now.since(self.follower.last_heartbeat) < timeout)
    }

    fn apply(&mut self, now: Time, event: Event) {
        match event {
            Event::Tick { wall_ms } => {
                self.wall = (wall_ms, now);
                self.drive(now, replog::Event::Tick);
                self.update_tree_root(now);
                self.drive_observers(now, observer_node::Event::Tick);
            }
            Event::Heard { beats: heartbeats, at } => {
                self.unreplied_heartbeats = (self.detector.heard(&heartbeats, at), at);
                self.drive_observers(now, observer_node::Event::Heard { beats: &heartbeats, at });
            }
            Event::Link { peer, linked } => {
                self.detector.link(peer, linked, now);
                if !linked && self.log.leader().is_some_and(|leader| leader.node == peer) {
                    self.drive(now, replog::Event::LeaderUnlinked);
                }
            }
            Event::DataUp(data_up) => self.condition.data_up = data_up,
            Event::DataDaemon(state) => self.condition.set_data_daemon(state),
            Event::Log(envelope) => self.drive(now, replog::Event::Message(envelope)),
            Event::Stored(ticket) => self.drive(now, replog::Event::Persisted(ticket)),
            Event::StoreFailed(why) => self.drive(now, replog::Event::StoreFailed(why)),
            Event::SnapshotMade(meta) => self.drive(now, replog::Event::SnapshotMade(meta)),
            Event::SnapshotFailed => self.drive(now, replog::Event::SnapshotFailed),
            Event::SnapshotRead(bytes) => self.restore_snapshot(now, bytes),
            Event::Fenced(fenced) => self.fenced(now, fenced),
            Event::Answered { from, answer: reply } => self.on_reply(now, from, reply),
            Event::Request { id, from, request } => {
                if let Some(body) = self.on_request(now, id, from, request) {
                    self.replies.push((id, body));
                }
            }
        }
    }

    /// Handles a request. Returns `None` if the reply comes later.
    fn on_request(&mut self, now: Time, id: RequestId, from: NodeId, request: Request) -> Option<ReplyBody> {
        let Some(body) = request.ask else { return Some(ReplyBody::Refused("empty request".into())) };
        if request.sender != from.0 {
            return Some(ReplyBody::Refused(format!("node {from} claims to be node {}", request.sender)));
        }
        if from.0 != 0 && from != self.me() && has_ended_in(self.view(), from, request.incarnation) {
            return Some(ReplyBody::Evicted(self.view().clone()));
        }
        match body {
            RequestBody::Newer(newer) => Some(ReplyBody::News(self.known.feed(newer.than))),
            RequestBody::Change(change) => self.change(now, id, from, change),
            _ if from.0 == 0 => {
                Some(ReplyBody::Refused("a machine that is not a member can only join".into()))
            }
            RequestBody::Replace(replace) => self.replace(now, id, replace),
            RequestBody::Lead(lead) => Some(ReplyBody::Followed(self.on_master_heartbeat(now, from, lead))),
            RequestBody::Hello(hello) => Some(self.on_hello(now, from, hello, request.epoch)),
            RequestBody::Note(note) => {
                self.on_observer_message(now, from, &note);
                Some(ReplyBody::Nothing(()))
            }
            RequestBody::Log(_) => Some(ReplyBody::Nothing(())),
        }
    }

    fn on_hello(&mut self, now: Time, from: NodeId, hello: Hello, knows: u64) -> ReplyBody {
        let (Some(row), Some(condition)) = (hello.row, hello.condition) else {
            return ReplyBody::Refused("incomplete hello message".into());
        };
        if row.id != from.0 {
            return ReplyBody::Refused(format!("node {from} sent a hello as node {}", row.id));
        }
        if let Err(why) = table::check_row(&row) {
            return ReplyBody::Refused(why);
        }
        // The reply makes a node that has not followed a recovery stop, so it must not be admitted.
        if is_recovered_since(knows, self.view()) {
            return self.hello_reply(now, knows);
        }
        if self.view().node(from).is_some_and(|known| {
            known.incarnation < row.incarnation && self.detector.returning(known).is_none()
        }) {
            self.probe_again(now, from);
        }
        self.detector.hello(from, row.clone());
        if self.view().node(from).is_some_and(|known| known.incarnation < row.incarnation) {
            self.reach.push(row);
        }
        self.detector.answered(from, condition, now);
        self.hello_reply(now, knows)
    }

    fn hello_reply(&self, now: Time, knows: u64) -> ReplyBody {
        let update = Some(self.known.feed(knows)).filter(|update| !update.is_empty());
        ReplyBody::Noted(HelloReply { master: self.master(now).map_or(0, |id| id.0), feed: update })
    }

    fn on_reply(&mut self, now: Time, from: NodeId, reply: RpcReply) {
        match reply.say {
            Some(ReplyBody::Followed(followed)) => self.on_heartbeat_reply(now, from, &followed),
            Some(ReplyBody::Noted(noted)) => self.apply_update(now, &noted.feed.unwrap_or_default()),
            Some(ReplyBody::News(update)) => self.apply_update(now, &update),
            Some(ReplyBody::Evicted(view)) if view.epoch > self.view().epoch => self.check_eviction(&view),
            _ => {}
        }
    }

    fn check_eviction(&mut self, view: &View) {
        let same = view.cluster == self.view().cluster;
        if same && has_ended_in(view, self.me(), self.config.row.incarnation) {
            self.evicted = Some(view.clone());
        }
    }

    /// Restores the invariants after an event.
    fn finish_event(&mut self, now: Time) {
        self.publish_log(now);
        self.track();
        self.lead(now);
        self.update_tree_root(now);
        if let Some(why) = self.log.halted() {
            self.ended = true;
            self.out.push(Effect::Failed(why));
        }
    }

    fn track(&mut self) {
        if self.tracked_epoch.replace(self.known.view().epoch) == Some(self.known.view().epoch) {
            return;
        }
        let me = self.me();
        let Core { known, detector, .. } = self;
        detector.track(known.view().nodes.iter().filter(|row| row.node_id() != me));
    }

    /// Collects the pending effects, in the order that the invariants need.
    fn effects(&mut self, now: Time) -> Vec<Effect> {
        let mut effects = std::mem::take(&mut self.out);
        self.update_downs(now, &mut effects);
        effects.extend(self.reach.drain(..).map(Effect::Reach));
        self.send_hello(now, &mut effects);
        let answers = self.replies.drain(..);
        effects.extend(answers.map(|(id, body)| Effect::Answer { id, answer: body.answer() }));
        if let Some(view) = self.evicted.take() {
            self.ended = true;
            effects.push(Effect::Evicted(view));
        }
        let lease = self.lease(now);
        if lease != self.reported_lease {
            self.reported_lease = lease;
            effects.push(Effect::Lease(lease));
        }
        effects
    }

    fn request(&self, body: RequestBody) -> Request {
        let (sender, incarnation) = (self.config.row.id, self.config.row.incarnation);
        Request { sender, incarnation, epoch: self.view().epoch, ask: Some(body) }
    }

    /// Injects a bug, to prove that the simulation's checks catch it.
    #[cfg(test)]
    pub(crate) fn inject_bug(&mut self, canary: CanaryBug) {
        self.canary = canary;
    }
}

/// True if this incarnation of `node` is UP or STALLED.
fn is_alive_in(view: &View, node: NodeId, incarnation: u64) -> bool {
    view.node(node).is_some_and(|row| row.is_alive() && row.incarnation == incarnation)
}

/// True if `view` shows that this incarnation of `node` has ended.
fn has_ended_in(view: &View, node: NodeId, incarnation: u64) -> bool {
    match view.node(node) {
        Some(row) => row.incarnation > incarnation || (row.incarnation == incarnation && !row.is_alive()),
        None => node.0 <= view.last_id,
    }
}

fn refuse_all(event: Event) -> Vec<Effect> {
    let Event::Request { id, .. } = event else { return Vec::new() };
    let why = ReplyBody::Refused("this node's incarnation has ended".into());
    vec![Effect::Answer { id, answer: why.answer() }]
}
