//! Recovery at a new era, when incarnations have begun or ended. Every node reports to every other, and partition owners rebuild
//! the trees that lost their master.
//!
//! ```text
//!  view of era e:  purge the dead -> Report(e) to each live node ----> owner O, still in era e, has all reports:
//!                                                                       rebuilds its directory, takes over masterless trees
//!  resends outstanding requests   <---------- Recovered(e) -----------  serves
//! ```
//!
//! Invariants: O finishes era e only while its era is e. A live master's claim beats reports of masterless locks. Only partitions
//! that moved, and trees whose master died, are frozen meanwhile.

mod held;
mod rebuilding;

use super::canary::sings;
use super::{Member, MemberState, Node, PARTITIONS, partition};
use crate::event::{Event, Gone, LockId};
use crate::message::{Ask, Copy, Key, Message, Report, ScopedCopy};
use crate::resource::Value;
use base::{Epoch, Incarnation, NodeId, Time};
use rebuilding::Survivor;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum entries of each kind per report message, which keeps it within the fabric's size limit.
pub(super) const REPORT_MAX: usize = 8_000;

/// A node's recovery state for the current era.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// This node's partitions that are not recovered yet.
    pub frozen: BTreeSet<u32>,
    /// Trees whose master died, in unfrozen partitions.
    pub lost: BTreeSet<Key>,
    reports: BTreeMap<NodeId, Report>,
    finished: BTreeSet<NodeId>,
    is_done: bool,
    /// The last era whose recovery finished on this node.
    pub last_done: Epoch,
    /// The last era for which each partition owner sent `Recovered`.
    recovered: BTreeMap<NodeId, Epoch>,
    /// `Release` messages that arrived while their partition was frozen.
    pub releases: Vec<(NodeId, Key, u64)>,
    /// Nodes that are DOWN but not FENCED, and until when they may access storage.
    unfenced: BTreeMap<NodeId, Time>,
    /// Each node's last incarnation that was seen DOWN.
    downs: BTreeMap<NodeId, Incarnation>,
    /// Trees on which an unfenced node may hold locks that no survivor knows of.
    pub held_keys: BTreeSet<Key>,
    held_partitions: BTreeSet<u32>,
    held_asks: Vec<(NodeId, Ask)>,
}

impl Recovery {
    /// When the next lease of an unfenced node expires.
    pub fn held_until(&self) -> Option<Time> {
        self.unfenced.values().min().copied()
    }
}

impl Node {
    pub(super) fn is_frozen(&self, partition: u32) -> bool {
        self.recovery.frozen.contains(&partition)
    }

    /// True if an unfenced dead node may hold this guarded resource, unknown to all survivors, and still access its storage.
    pub(super) fn is_held(&self, key: &Key) -> bool {
        !sings!(self, GivesOnGuards)
            && self.guards(key.lockspace)
            && !self.recovery.unfenced.is_empty()
            && (self.recovery.held_keys.contains(&key.root())
                || self.recovery.held_partitions.contains(&partition(key)))
    }

    /// Applies a membership view.
    pub(super) fn view(&mut self, epoch: Epoch, members: Vec<Member>) {
        let live = members.iter().filter(|member| member.state.lives());
        let live: BTreeMap<NodeId, Incarnation> = live.map(|member| (member.node, member.life)).collect();
        let last_era = self.cluster.era();
        self.note_downs(&members);
        if let Some(ended) = self.cluster.change(epoch, live) {
            self.end_moves();
            self.enter_era(epoch);
            self.end_hands(&ended);
            self.forget_masters(&ended);
            for node in ended {
                let state = members.iter().find(|member| member.node == node).map(|member| member.state);
                self.node_ended(node, state);
            }
            self.renew_directory(epoch);
            self.renew_leaving();
            self.send_reports(last_era);
            self.settle_life();
        }
        for member in members.iter().filter(|member| member.state != MemberState::Down) {
            if self.recovery.unfenced.remove(&member.node).is_some() {
                self.master(Event::Gone(Gone::Fenced(member.node)));
            }
        }
        self.note_stalled(&members);
        self.release_held();
        let early = std::mem::take(&mut self.early);
        self.inbox.extend(early);
    }

    /// Records incarnations that are DOWN and not FENCED, including those that ended before this node joined.
    fn note_downs(&mut self, members: &[Member]) {
        let until = self.now + self.config.lease;
        for member in members.iter().filter(|member| member.state == MemberState::Down) {
            if self.recovery.downs.insert(member.node, member.life) != Some(member.life) {
                self.recovery.unfenced.insert(member.node, until);
            }
        }
    }

    /// Purges or freezes the locks of an incarnation that is DOWN or was replaced by a restart.
    fn node_ended(&mut self, node: NodeId, state: Option<MemberState>) {
        let until = self.now + self.config.lease;
        let gone = match state {
            Some(MemberState::Down) => Gone::Down { node, until },
            _ => Gone::Fenced(node),
        };
        self.trees.for_each(|tree| tree.waiting.retain(|(from, _)| *from != node));
        self.spots.for_each(|spot| {
            spot.ahead.remove(&node);
            spot.readers.retain(|reader| reader.from != node);
        });
        self.recovery.held_asks.retain(|(from, _)| *from != node);
        self.recovery.recovered.remove(&node);
        if self.cluster.is_live(node) {
            self.freeze(node);
        } else {
            self.forget_followed(node);
            self.master(Event::Gone(gone));
        }
        for key in self.spots.keys_that(|_, spot| !spot.readers.is_empty()) {
            self.release_readers(key);
        }
    }

    /// Clears the master of cached locks and requests whose master died.
    fn forget_masters(&mut self, ended: &[NodeId]) {
        let is_dead = |node: Option<NodeId>| node.is_some_and(|node| ended.contains(&node));
        self.recovery.lost.extend(self.directory.entries.keys_that(|_, master| ended.contains(master)));
        self.directory.entries.retain(|_, master| !ended.contains(master));
        self.forget_scoped_masters(ended);
        for key in self.tokens.keys_that(|_, token| token.called.is_some() && is_dead(token.master)) {
            self.forget_call(key);
        }
        self.tokens.for_each(|token| {
            if is_dead(token.master) {
                token.master = None;
                token.lock = None;
            }
            token.moving.take_if(|(one, other)| is_dead(Some(*one)) || is_dead(Some(*other)));
            if let Some(asked) = token.asked.as_mut().filter(|asked| is_dead(asked.to)) {
                asked.to = None;
                asked.is_cancelled = false;
            }
        });
    }

    fn renew_directory(&mut self, era: Epoch) {
        let me = self.me();
        let mine = |partition: u32| self.cluster.owner(partition) == Some(me);
        let is_new = |partition: &u32| self.cluster.moved_since(*partition, Epoch(era.0 - 1));
        let was_frozen = std::mem::take(&mut self.recovery.frozen);
        let all = (0..PARTITIONS).filter(|partition| mine(*partition));
        self.recovery.frozen = all.filter(|p| is_new(p) || was_frozen.contains(p)).collect();
        let frozen = &self.recovery.frozen;
        self.directory.entries.retain(|key, _| {
            let partition = partition(key);
            mine(partition) && !frozen.contains(&partition)
        });
        let cluster = &self.cluster;
        self.directory
            .waiting
            .retain(|(from, life, ask)| mine(partition(&ask.key)) && cluster.is_live_life(*from, *life));
        self.recovery.lost.retain(|key| mine(partition(key)) && !frozen.contains(&partition(key)));
        self.directory.floor = self.directory.floor.max(self.table.last_token());
        self.recovery.reports.clear();
        self.recovery.finished.clear();
        self.recovery.releases.clear();
        self.recovery.is_done = false;
    }

    /// Resends `Release` for trees being released. If the partition has moved, drops the tree instead.
    fn renew_leaving(&mut self) {
        let era = self.cluster.era();
        // A tree that the purge of dead nodes just emptied already sent its `Release` in this era.
        let is_old = |tree: &super::Tree| tree.is_leaving && tree.left_in != era;
        for key in self.trees.keys_that(|_, tree| is_old(tree)) {
            if !self.cluster.moved_since(partition(&key), Epoch(era.0 - 1)) {
                self.leave(key);
                continue;
            }
            // The old partition owner may have appointed another master. The tree is empty, so dropping it loses nothing.
            let waiting = self.remove_tree(&key).map(|tree| tree.waiting).unwrap_or_default();
            for (from, ask) in waiting {
                self.post(from, Message::NotMaster { tag: ask.tag, key: ask.key });
            }
        }
    }

    pub(super) fn send_reports(&mut self, last_era: Epoch) {
        if self.is_declaring() {
            return;
        }
        let era = self.cluster.era();
        let mut reports: BTreeMap<NodeId, Report> = BTreeMap::new();
        let needs_claim = |cluster: &super::Cluster, owner: NodeId, key: &Key| {
            self.recovery.recovered.get(&owner) != Some(&last_era)
                || cluster.moved_since(partition(key), Epoch(era.0 - 1))
        };
        for (key, tree) in self.trees.that(|_, tree| tree.handed.is_none()) {
            let Some(owner) = self.cluster.owner(partition(key)) else { continue };
            if needs_claim(&self.cluster, owner, key) || tree.taken_from.is_some() {
                reports.entry(owner).or_default().masters.push(*key);
            }
        }
        let is_orphan = |_: &Key, token: &super::Token| {
            token.mode.is_some()
                && token.master.is_none()
                && token.moving.is_none()
                && token.declared.is_none()
        };
        for (key, token) in self.tokens.that(is_orphan) {
            let Some(mode) = token.mode else { continue };
            let Some(owner) = self.cluster.owner(partition(key)) else { continue };
            let local = self.token_value(key);
            let serial = token.serial + (local.serial - token.synced.min(local.serial));
            let value = Value { serial, ..local };
            reports.entry(owner).or_default().orphans.push(Copy { key: *key, mode, value });
        }
        for copy in self.scoped_orphans() {
            let Some(owner) = self.cluster.owner(partition(&copy.key)) else { continue };
            reports.entry(owner).or_default().scoped.push(copy);
        }
        for copy in self.declared_copies() {
            let Some(owner) = self.cluster.owner(partition(&copy.key)) else { continue };
            reports.entry(owner).or_default().declared.push(copy);
        }
        for handed in self.report_handed() {
            let Some(owner) = self.cluster.owner(partition(&handed.key)) else { continue };
            reports.entry(owner).or_default().handed.push(handed);
        }
        let floor = self.table.last_token().max(self.users.last_token());
        for node in self.cluster.live() {
            let report = reports.remove(&node).unwrap_or_default();
            self.send_report(node, report, floor);
        }
    }

    fn send_report(&mut self, to: NodeId, report: Report, floor: u64) {
        let (mut masters, mut orphans) =
            (report.masters.chunks(REPORT_MAX), report.orphans.chunks(REPORT_MAX));
        let (mut scoped, mut declared) =
            (report.scoped.chunks(REPORT_MAX), report.declared.chunks(REPORT_MAX));
        let mut handed = report.handed;
        loop {
            let part = Report {
                masters: masters.next().unwrap_or_default().to_vec(),
                orphans: orphans.next().unwrap_or_default().to_vec(),
                scoped: scoped.next().unwrap_or_default().to_vec(),
                declared: declared.next().unwrap_or_default().to_vec(),
                handed: std::mem::take(&mut handed),
                floor,
                more: masters.len() + orphans.len() + scoped.len() + declared.len() > 0,
            };
            let more = part.more;
            self.post(to, Message::Report(part));
            if !more {
                return;
            }
        }
    }

    pub(super) fn report(&mut self, from: NodeId, report: Report) {
        self.directory.floor = self.directory.floor.max(report.floor);
        let all = self.recovery.reports.entry(from).or_default();
        // In an unfrozen partition the directory entries are newer than a report from the start of the era.
        let frozen = &self.recovery.frozen;
        all.masters.extend(report.masters.into_iter().filter(|key| frozen.contains(&partition(key))));
        all.orphans.extend(report.orphans);
        all.declared.extend(report.declared);
        all.scoped.extend(report.scoped);
        all.handed.extend(report.handed);
        if !report.more {
            self.recovery.finished.insert(from);
        }
        // Only nodes live in this era send its reports, so counting them suffices.
        if !self.recovery.is_done && self.recovery.finished.len() == self.cluster.live_count() {
            self.finish(&self.cluster.live());
        }
    }

    /// Once all nodes have reported, rebuilds the lost trees and unfreezes the partitions.
    fn finish(&mut self, live: &[NodeId]) {
        self.recovery.is_done = true;
        let floor = self.directory.floor;
        self.lift(floor);
        let reports = std::mem::take(&mut self.recovery.reports);
        let mut copies: Vec<Survivor> = Vec::new();
        let mut scoped: BTreeMap<Key, Vec<(NodeId, ScopedCopy)>> = BTreeMap::new();
        self.find_receivers(&reports);
        self.recovery.last_done = self.cluster.era();
        for (node, report) in reports {
            for key in report.masters {
                // An existing entry comes from a master that took over the tree after this report.
                if !self.directory.entries.contains_key(&key) {
                    self.directory.entries.insert(key, node);
                }
            }
            let survivor = |is_declared| move |copy| Survivor { node, copy, is_declared };
            copies.extend(report.orphans.into_iter().map(survivor(false)));
            copies.extend(report.declared.into_iter().map(survivor(true)));
            for copy in report.scoped {
                scoped.entry(copy.key).or_default().push((node, copy));
            }
        }
        let frozen = std::mem::take(&mut self.recovery.frozen);
        self.recovery.held_partitions.extend(frozen);
        let lost = std::mem::take(&mut self.recovery.lost);
        let guarded: Vec<Key> = lost.into_iter().filter(|key| self.guards(key.lockspace)).collect();
        self.recovery.held_keys.extend(guarded);
        let copies = self.without_mastered(copies);
        scoped.retain(|key, _| !self.directory.entries.contains_key(&key.root()));
        let told = self.rebuild_all(copies, scoped);
        self.tell_recovered(live, told);
        for (from, key, floor) in std::mem::take(&mut self.recovery.releases) {
            self.release(from, key, floor);
        }
        self.serve_waiting();
    }

    /// Purges the locks of a node that is no longer live.
    pub(super) fn purge_dead(&mut self, node: NodeId) {
        let gone = match self.recovery.unfenced.get(&node) {
            Some(until) => Gone::Down { node, until: *until },
            None => Gone::Fenced(node),
        };
        self.master(Event::Gone(gone));
    }

    /// Handles a partition owner's `Recovered`: rebinds cached locks to their new master and resends requests.
    pub(super) fn recovered(&mut self, from: NodeId, era: Epoch, trees: &[(Key, LockId)], done: bool) {
        for (key, lock) in trees {
            self.token_placed(from, *key, *lock);
        }
        if done && era == self.cluster.era() {
            self.recovery.recovered.insert(from, era);
            self.forget_lost_hands(from);
            let again = |key: &Key, token: &super::Token| {
                let lost = token.asked.as_ref().is_some_and(|asked| asked.to.is_none());
                // While its tree moves, a cached lock has no id at a master. The request is resent after the move.
                lost && token.moving.is_none() && self.cluster.owner(partition(key)) == Some(from)
            };
            for key in self.tokens.keys_that(again) {
                self.send_ask(key);
            }
        }
        for (key, _) in trees {
            self.settle(*key);
        }
    }

    /// Resumes the requests deferred for fencing, once every dead node is fenced or past its lease.
    pub(super) fn release_held(&mut self) {
        let now = self.now;
        self.recovery.unfenced.retain(|_, until| *until > now);
        if !self.recovery.unfenced.is_empty() {
            return;
        }
        self.recovery.held_keys.clear();
        self.recovery.held_partitions.clear();
        for (from, ask) in std::mem::take(&mut self.recovery.held_asks) {
            self.asked(from, ask);
        }
        self.serve_waiting();
    }

    fn serve_waiting(&mut self) {
        for (from, life, ask) in std::mem::take(&mut self.directory.waiting) {
            if self.cluster.is_live_life(from, life) {
                self.lookup(from, life, ask);
            }
        }
    }
}
