//! The pure core of membership: one node's part in keeping the table. One event is applied, then everything that must
//! hold is restored; what must be done comes out as effects, to be carried out in their order.
//!
//! ```text
//!  heartbeats, links, answers --> Detector --opinions--+                            +--> Publish, Answer
//!                                                      +--> Command --> log --> Machine
//!  joins, leaves, removals ----> changes asked for ----+    (master)  (voters)      +--> Lead, to all nodes, or to the court
//!  notes <--> Station, where the view is watched                                    +--> Station: down the tree
//! ```
//!
//! Invariants: transitions are published in order and without holes; a life declared DOWN never acts again (its own node
//! learns of it and ends it, [`Effect::Evicted`]), and its lease was over before; what a voter promises is on its disk
//! before it is said (the log's invariant).

mod canary;
mod echoing;
mod event;
mod following;
mod healing;
mod leading;
mod logging;
mod opinions;
mod probing;
mod watching;

pub use canary::Canary;
pub use event::{Config, Effect, Event, NodeStatus, OnDisk, RequestId, Status};
pub use leading::CHANGES_MAX;

use crate::detection::Detector;
use crate::heartbeat::Heartbeat;
use crate::machine::Machine;
use crate::table::{self, Feed, Table};
use crate::talk::{Answer, Ask, Condition, DataDaemon, Hello, Noted, Request, Say};
use crate::timeouts::Timeouts;
use crate::timings::Timings;
use crate::watch::{Pace, Station, station};
use crate::wire::{Node, View};
use base::{NodeId, Time};
use following::Following;
use leading::{Purpose, Reign};
use replog::Committed;
use std::collections::{BTreeMap, BTreeSet};

/// One node's part in membership.
#[derive(Clone, Debug)]
pub struct Core {
    config: Config,
    /// As configured; `config.timings` follows the view.
    base_timings: Timings,
    condition: Condition,
    log: replog::Core,
    /// What the log says; on a node that keeps no log it is empty.
    machine: Machine,
    /// Entries that wait for the snapshot before them to be read; `None`: none is awaited.
    restoring: Option<Vec<Committed>>,
    /// An entry of the log was written by a later version: `machine` stays before it.
    outdated: bool,
    /// What is known to be agreed, from the log or from the master: what is published.
    known: Table,
    detector: Detector,
    station: Station,
    pace: Pace,
    /// The first epoch known to record this run of `ssid`.
    recorded_in: Option<u64>,
    /// The term in which this node leads the tree.
    office: Option<u64>,
    /// Until then leases may be held that some master gave by the tree.
    tree_leases: Time,
    /// The view's timeouts, and since when this core knows them.
    timeouts: Timeouts,
    timeouts_since: Time,
    in_court: bool,
    following: Following,
    reign: Option<Reign>,
    /// What was proposed and is not agreed yet, by the log's number for it.
    proposed: BTreeMap<u64, Purpose>,
    next_proposal: u64,
    downs: BTreeSet<NodeId>,
    reach: Vec<Node>,
    answers: Vec<(RequestId, Say)>,
    out: Vec<Effect>,
    told_lease: Option<Time>,
    evicted: Option<View>,
    ended: bool,
    /// The wall clock when it was last told, and when that was.
    wall: (u64, Time),
    last_event: Time,
    /// When this run of `ssid` began.
    began: Time,
    /// The heartbeats that were heard last and not answered, and when.
    unanswered: (Vec<Heartbeat>, Time),
    canary: Canary,
}

impl Core {
    /// The core of the node in `config.row`. Give it [`Event::Tick`] at once.
    pub fn new(now: Time, mut config: Config, disk: OnDisk, seed: u64) -> Core {
        config.row.daemon = config.daemon;
        let mut settings = replog::Config::new(config.member, seed);
        settings.heartbeat = config.timings.interval;
        settings.election_min = config.timings.election_min;
        settings.election_spread = config.timings.election_spread;
        settings.lease = config.timings.lease;
        settings.snapshot_after_bytes = config.snapshot_after_bytes;
        settings.keep_bytes = config.snapshot_after_bytes / 4;
        settings.catch_up = config.timings.heal_after * 2;
        // A master that cannot apply what is committed grants no leases.
        settings.disk_timeout = config.timings.election_min * 2;
        let pace = Pace::default();
        let mut core = Core {
            condition: Condition {
                data_up: true,
                daemon: config.daemon,
                lock_version: config.row.lock_version,
                data_daemon: DataDaemon::Working.into(),
            },
            log: replog::Core::new(now, settings, disk.log),
            machine: Machine::default(),
            restoring: None,
            outdated: false,
            known: disk.table,
            detector: Detector::new(config.timings, now),
            station: Station::new(config.row.node_id(), config.row.incarnation(), pace, now),
            pace,
            recorded_in: None,
            office: None,
            tree_leases: Time(0),
            timeouts: Timeouts::FAST,
            timeouts_since: now,
            in_court: true,
            following: Following::new(now),
            reign: None,
            proposed: BTreeMap::new(),
            next_proposal: 0,
            downs: BTreeSet::new(),
            reach: Vec::new(),
            answers: Vec::new(),
            out: Vec::new(),
            told_lease: None,
            evicted: None,
            ended: false,
            wall: (0, now),
            last_event: now,
            began: now,
            unanswered: (Vec::new(), now),
            canary: Canary::None,
            base_timings: config.timings,
            config,
        };
        core.track();
        // The run before this one may have been the master that gave them.
        let watched = core.known.was_watched();
        core.moved(now, &Feed::default(), watched);
        core
    }

    /// Applies one event and says what must be done about it.
    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        if self.ended {
            return refuse_all(event);
        }
        let away = now.since(self.last_event);
        if away > self.config.timings.late_after {
            self.detector.was_away(away);
        }
        self.last_event = now;
        self.steer(now);
        self.apply(now, event);
        self.restore(now);
        self.effects(now)
    }

    /// When [`Event::Tick`] is wanted at the latest, besides every [`tick`](crate::Timings::tick).
    pub fn next_deadline(&self) -> Option<Time> {
        let lease = self.told_lease.filter(|until| until.0 < u64::MAX);
        [self.log.next_deadline(), lease].into_iter().flatten().min()
    }

    /// The times that hold under the present view.
    pub fn timings(&self) -> Timings {
        self.config.timings
    }

    /// The newest agreed view known here.
    pub fn view(&self) -> &View {
        self.known.view()
    }

    /// The newest agreed table known here.
    pub fn table(&self) -> &Table {
        &self.known
    }

    /// The log that this node keeps, if it keeps one.
    pub fn log(&self) -> &replog::Core {
        &self.log
    }

    /// If this node is master at this moment: in which term. A master that is about to learn that it was replaced may think so too;
    /// nothing that it proposes is agreed.
    pub fn mastership(&self, now: Time) -> Option<u64> {
        (self.is_ready(now) && self.reign.is_some()).then(|| self.log.term().0)
    }

    /// Until when this node may serve; `None`: it may not.
    pub fn lease(&self, now: Time) -> Option<Time> {
        let lives = !self.ended && lives_in(self.known.view(), self.me(), self.config.row.incarnation);
        if !lives {
            return None;
        }
        let own = self.log.followed_until().filter(|_| self.reign.is_some());
        let until = own.max(self.following.lease);
        until.filter(|&until| now < until || self.canary.keeps_its_lease())
    }

    /// How membership is.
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
            term: self.log.term().0.max(self.following.term),
            epoch: self.view().epoch(),
            lease: lease.map(|until| until.since(now)),
            nodes: nodes.collect(),
        }
    }

    fn me(&self) -> NodeId {
        self.config.row.node_id()
    }

    /// The master, while it is heard.
    fn master(&self, now: Time) -> Option<NodeId> {
        if self.mastership(now).is_some() {
            return Some(self.me());
        }
        let patience = match self.view().is_watched() {
            true => self.pace.lease,
            false => self.config.timings.master_after,
        };
        self.following.master.filter(|_| now.since(self.following.heard) < patience)
    }

    fn apply(&mut self, now: Time, event: Event) {
        match event {
            Event::Tick { wall_ms } => {
                self.wall = (wall_ms, now);
                self.drive(now, replog::Event::Tick);
                self.steer(now);
                self.tell_station(now, station::Event::Tick);
            }
            Event::Heard { beats, at } => {
                self.unanswered = (self.detector.heard(&beats, at), at);
                self.tell_station(now, station::Event::Heard { beats: &beats, at });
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
            Event::SnapshotRead(bytes) => self.take_snapshot(now, bytes),
            Event::Fenced(fenced) => self.fenced(now, fenced),
            Event::Answered { from, answer } => self.answered(now, from, answer),
            Event::Request { id, from, request } => {
                if let Some(say) = self.requested(now, id, from, request) {
                    self.answers.push((id, say));
                }
            }
        }
    }

    /// Applies a request; `None` if it is answered later.
    fn requested(&mut self, now: Time, id: RequestId, from: NodeId, request: Request) -> Option<Say> {
        let Some(ask) = request.ask else { return Some(Say::Refused("empty request".into())) };
        if request.sender != from.0 {
            return Some(Say::Refused(format!("node {from} claims to be node {}", request.sender)));
        }
        if from.0 != 0 && from != self.me() && has_ended_in(self.view(), from, request.incarnation) {
            return Some(Say::Evicted(self.view().clone()));
        }
        match ask {
            Ask::Newer(newer) => Some(Say::News(self.known.feed(newer.than))),
            Ask::Change(change) => self.change(now, id, from, change),
            _ if from.0 == 0 => Some(Say::Refused("a machine that is not a member can only join".into())),
            Ask::Replace(replace) => self.replace(now, id, replace),
            Ask::Lead(lead) => Some(Say::Followed(self.led(now, from, lead))),
            Ask::Hello(hello) => Some(self.greeted(now, from, hello, request.epoch)),
            Ask::Note(note) => {
                self.noted(now, from, &note);
                Some(Say::Nothing(()))
            }
            Ask::Log(_) => Some(Say::Nothing(())),
        }
    }

    fn greeted(&mut self, now: Time, from: NodeId, hello: Hello, knows: u64) -> Say {
        let (Some(row), Some(condition)) = (hello.row, hello.condition) else {
            return Say::Refused("incomplete hello message".into());
        };
        if row.id != from.0 {
            return Say::Refused(format!("node {from} sent a hello as node {}", row.id));
        }
        if let Err(why) = table::check_row(&row) {
            return Say::Refused(why);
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
        let feed = Some(self.known.feed(knows)).filter(|feed| !feed.is_empty());
        Say::Noted(Noted { master: self.master(now).map_or(0, |id| id.0), feed })
    }

    fn answered(&mut self, now: Time, from: NodeId, answer: Answer) {
        match answer.say {
            Some(Say::Followed(followed)) => self.followed(now, from, &followed),
            Some(Say::Noted(noted)) => self.learn(now, &noted.feed.unwrap_or_default()),
            Some(Say::News(feed)) => self.learn(now, &feed),
            Some(Say::Evicted(view)) if view.epoch > self.view().epoch => self.learn_end(&view),
            _ => {}
        }
    }

    fn learn_end(&mut self, view: &View) {
        let same = view.cluster == self.view().cluster;
        if same && has_ended_in(view, self.me(), self.config.row.incarnation) {
            self.evicted = Some(view.clone());
        }
    }

    /// Restores everything that must hold after any event.
    fn restore(&mut self, now: Time) {
        self.publish_log(now);
        self.track();
        self.lead(now);
        self.steer(now);
        if let Some(why) = self.log.halted() {
            self.ended = true;
            self.out.push(Effect::Failed(why));
        }
    }

    fn track(&mut self) {
        let me = self.me();
        let Core { known, detector, .. } = self;
        detector.track(known.view().nodes.iter().filter(|row| row.node_id() != me));
    }

    /// Everything that must be done, in the order that the invariants need.
    fn effects(&mut self, now: Time) -> Vec<Effect> {
        let mut effects = std::mem::take(&mut self.out);
        self.update_downs(now, &mut effects);
        effects.extend(self.reach.drain(..).map(Effect::Reach));
        self.say_hello(now, &mut effects);
        let answers = self.answers.drain(..);
        effects.extend(answers.map(|(id, say)| Effect::Answer { id, answer: say.answer() }));
        if let Some(view) = self.evicted.take() {
            self.ended = true;
            effects.push(Effect::Evicted(view));
        }
        let lease = self.lease(now);
        if lease != self.told_lease {
            self.told_lease = lease;
            effects.push(Effect::Lease(lease));
        }
        effects
    }

    fn request(&self, ask: Ask) -> Request {
        let (sender, incarnation) = (self.config.row.id, self.config.row.incarnation);
        Request { sender, incarnation, epoch: self.view().epoch, ask: Some(ask) }
    }

    /// Lets a bug in, so that the oracles of the simulation can be seen to catch it.
    #[cfg(test)]
    pub(crate) fn infect(&mut self, canary: Canary) {
        self.canary = canary;
    }
}

/// True if this very life of `node` is UP or STALLED.
fn lives_in(view: &View, node: NodeId, incarnation: u64) -> bool {
    view.node(node).is_some_and(|row| row.is_alive() && row.incarnation == incarnation)
}

/// True if this life of `node` is over as far as `view` knows.
fn has_ended_in(view: &View, node: NodeId, incarnation: u64) -> bool {
    match view.node(node) {
        Some(row) => row.incarnation > incarnation || (row.incarnation == incarnation && !row.is_alive()),
        None => node.0 <= view.last_id,
    }
}

fn refuse_all(event: Event) -> Vec<Effect> {
    let Event::Request { id, .. } = event else { return Vec::new() };
    let why = Say::Refused("this node's incarnation has ended".into());
    vec![Effect::Answer { id, answer: why.answer() }]
}
