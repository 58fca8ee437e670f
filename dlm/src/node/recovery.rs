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

mod guarded;
mod rebuild;

use super::canary::has_bug;
use super::{Member, MemberState, Node, PARTITIONS, partition};
use crate::event::{Event, LockId, PurgeCause};
use crate::message::{Key, LockReport, LockRequest, Message, RecoveryReport, ScopedLockReport};
use crate::resource::ValueBlock;
use base::{Epoch, Incarnation, NodeId, Time};
use rebuild::SurvivingLock;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum entries of each kind per report message, which keeps it within the fabric's size limit.
pub(super) const REPORT_MAX: usize = 8_000;

/// A node's recovery state for the current membership era.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// This node's directory partitions that are not recovered yet.
    pub frozen: BTreeSet<u32>,
    /// Resource trees whose master died, in unfrozen directory partitions.
    pub lost: BTreeSet<Key>,
    reports: BTreeMap<NodeId, RecoveryReport>,
    finished: BTreeSet<NodeId>,
    is_done: bool,
    /// The last membership era whose recovery finished on this node.
    pub last_done: Epoch,
    /// The last membership era for which each directory partition owner sent `Recovered`.
    recovered: BTreeMap<NodeId, Epoch>,
    /// `Release` messages that arrived while their directory partition was frozen.
    pub releases: Vec<(NodeId, Key, u64)>,
    /// Nodes that are DOWN but not FENCED, and until when they may access storage.
    unfenced: BTreeMap<NodeId, Time>,
    /// Each node's last incarnation that was seen DOWN.
    down_incarnations: BTreeMap<NodeId, Incarnation>,
    /// Resource trees on which an unfenced node may hold locks that no survivor knows of.
    pub guarded_keys: BTreeSet<Key>,
    guarded_partitions: BTreeSet<u32>,
    guarded_requests: Vec<(NodeId, LockRequest)>,
}

impl Recovery {
    /// When the next lease of an unfenced node expires.
    pub fn next_lease_expiry(&self) -> Option<Time> {
        self.unfenced.values().min().copied()
    }
}

impl Node {
    pub(super) fn is_frozen(&self, partition: u32) -> bool {
        self.recovery.frozen.contains(&partition)
    }

    /// True if an unfenced dead node may hold this guarded resource, unknown to all survivors, and still access its storage.
    pub(super) fn awaits_fencing(&self, key: &Key) -> bool {
        !has_bug!(self, RegrantsGuardedLocks)
            && self.guards(key.lockspace)
            && !self.recovery.unfenced.is_empty()
            && (self.recovery.guarded_keys.contains(&key.root())
                || self.recovery.guarded_partitions.contains(&partition(key)))
    }

    /// Applies a membership view.
    pub(super) fn on_view(&mut self, epoch: Epoch, members: Vec<Member>) {
        let live = members.iter().filter(|member| member.state.lives());
        let live: BTreeMap<NodeId, Incarnation> = live.map(|member| (member.node, member.life)).collect();
        let last_era = self.cluster.era();
        self.track_down_nodes(&members);
        if let Some(ended) = self.cluster.change(epoch, live) {
            let first_effect = self.out.len();
            self.abort_moves();
            self.enter_era(epoch);
            self.mark_lost_transfers(&ended);
            self.forget_masters(&ended);
            for &node in &ended {
                let state = members.iter().find(|member| member.node == node).map(|member| member.state);
                self.node_ended(node, state);
            }
            // Not earlier, because a reader can start a move, which would wait for a dead holder.
            for key in self.master_resources.keys_where(|_, resource| !resource.readers.is_empty()) {
                self.release_readers(key);
            }
            self.discard_replies(first_effect, &ended);
            self.renew_directory(epoch);
            self.retry_tree_releases();
            self.send_reports(last_era);
            self.announce_settled();
        }
        for member in members.iter().filter(|member| member.state != MemberState::Down) {
            if self.recovery.unfenced.remove(&member.node).is_some() {
                self.apply_at_master(Event::Gone(PurgeCause::Fenced(member.node)));
            }
        }
        self.update_stalled(&members);
        self.resume_guarded();
        let early = std::mem::take(&mut self.early);
        self.inbox.extend(early);
    }

    /// Records incarnations that are DOWN and not FENCED, including those that ended before this node joined.
    fn track_down_nodes(&mut self, members: &[Member]) {
        let until = self.now + self.config.lease;
        for member in members.iter().filter(|member| member.state == MemberState::Down) {
            if self.recovery.down_incarnations.insert(member.node, member.life) != Some(member.life) {
                self.recovery.unfenced.insert(member.node, until);
            }
        }
    }

    /// Purges or freezes the locks of an incarnation that is DOWN or was replaced by a restart.
    fn node_ended(&mut self, node: NodeId, state: Option<MemberState>) {
        let until = self.now + self.config.lease;
        let gone = match state {
            Some(MemberState::Down) => PurgeCause::Down { node, until },
            _ => PurgeCause::Fenced(node),
        };
        self.trees.for_each(|tree| tree.waiting.retain(|(from, _)| *from != node));
        self.master_resources.for_each(|resource| {
            resource.early_requests.remove(&node);
            resource.readers.retain(|reader| reader.from != node);
        });
        self.recovery.guarded_requests.retain(|(from, _)| *from != node);
        self.recovery.recovered.remove(&node);
        if self.cluster.is_live(node) {
            self.freeze(node);
        } else {
            self.forget_restarted(node);
            self.apply_at_master(Event::Gone(gone));
        }
    }

    /// Clears the master of cached locks and requests whose master died.
    fn forget_masters(&mut self, ended: &[NodeId]) {
        let is_dead = |node: Option<NodeId>| node.is_some_and(|node| ended.contains(&node));
        self.recovery.lost.extend(self.directory.entries.keys_where(|_, master| ended.contains(master)));
        self.directory.entries.retain(|_, master| !ended.contains(master));
        self.forget_scoped_masters(ended);
        for key in
            self.cached_locks.keys_where(|_, token| token.callback_mode.is_some() && is_dead(token.master))
        {
            self.clear_callback(key);
        }
        self.cached_locks.for_each(|token| {
            if is_dead(token.master) {
                token.master = None;
                token.lock = None;
            }
            token.moving.take_if(|(one, other)| is_dead(Some(*one)) || is_dead(Some(*other)));
            if let Some(asked) = token.outstanding.as_mut().filter(|asked| is_dead(asked.to)) {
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
        self.directory.waiting.retain(|(from, incarnation, request)| {
            mine(partition(&request.key)) && cluster.is_live_incarnation(*from, *incarnation)
        });
        self.recovery.lost.retain(|key| mine(partition(key)) && !frozen.contains(&partition(key)));
        self.directory.floor = self.directory.floor.max(self.master_table.last_token());
        self.recovery.reports.clear();
        self.recovery.finished.clear();
        self.recovery.releases.clear();
        self.recovery.is_done = false;
    }

    /// Resends `Release` for resource trees being released. If the directory partition has moved, drops the tree instead.
    fn retry_tree_releases(&mut self) {
        let era = self.cluster.era();
        // Skip trees whose `Release` was sent in this membership era, as happens when purging a dead node's locks has just emptied them.
        let is_old = |tree: &super::MasterTreeState| tree.is_releasing && tree.release_era != era;
        for key in self.trees.keys_where(|_, tree| is_old(tree)) {
            if !self.cluster.moved_since(partition(&key), Epoch(era.0 - 1)) {
                self.release_tree(key);
                continue;
            }
            // The old directory partition owner may have appointed another master. The resource tree is empty, so dropping it loses nothing.
            let waiting = self.remove_tree(&key).map(|tree| tree.waiting).unwrap_or_default();
            for (from, request) in waiting {
                self.send(from, Message::NotMaster { tag: request.tag, key: request.key });
            }
        }
    }

    pub(super) fn send_reports(&mut self, last_era: Epoch) {
        if self.is_reclaiming() {
            return;
        }
        let era = self.cluster.era();
        let mut reports: BTreeMap<NodeId, RecoveryReport> = BTreeMap::new();
        let needs_claim = |cluster: &super::Cluster, owner: NodeId, key: &Key| {
            self.recovery.recovered.get(&owner) != Some(&last_era)
                || cluster.moved_since(partition(key), Epoch(era.0 - 1))
        };
        for (key, tree) in self.trees.entries_where(|_, tree| tree.transferred.is_none()) {
            let Some(owner) = self.cluster.owner(partition(key)) else { continue };
            if needs_claim(&self.cluster, owner, key) || tree.taken_from.is_some() {
                reports.entry(owner).or_default().masters.push(*key);
            }
        }
        let is_orphan = |_: &Key, token: &super::CachedLock| {
            token.mode.is_some()
                && token.master.is_none()
                && token.moving.is_none()
                && token.reclaimed_value.is_none()
        };
        for (key, token) in self.cached_locks.entries_where(is_orphan) {
            let Some(mode) = token.mode else { continue };
            let Some(owner) = self.cluster.owner(partition(key)) else { continue };
            let local = self.cached_value(key);
            let serial = token.serial + (local.serial - token.synced.min(local.serial));
            let value = ValueBlock { serial, ..local };
            reports.entry(owner).or_default().orphans.push(LockReport { key: *key, mode, value });
        }
        for copy in self.masterless_scoped_locks() {
            let Some(owner) = self.cluster.owner(partition(&copy.key)) else { continue };
            reports.entry(owner).or_default().scoped.push(copy);
        }
        for copy in self.reclaim_reports() {
            let Some(owner) = self.cluster.owner(partition(&copy.key)) else { continue };
            reports.entry(owner).or_default().declared.push(copy);
        }
        for handed in self.report_transfers() {
            let Some(owner) = self.cluster.owner(partition(&handed.key)) else { continue };
            reports.entry(owner).or_default().handed.push(handed);
        }
        let floor = self.master_table.last_token().max(self.users.last_token());
        for node in self.cluster.live() {
            let report = reports.remove(&node).unwrap_or_default();
            self.send_report(node, report, floor);
        }
    }

    fn send_report(&mut self, to: NodeId, report: RecoveryReport, floor: u64) {
        let (mut masters, mut orphans) =
            (report.masters.chunks(REPORT_MAX), report.orphans.chunks(REPORT_MAX));
        let (mut scoped, mut declared) =
            (report.scoped.chunks(REPORT_MAX), report.declared.chunks(REPORT_MAX));
        let mut handed = report.handed;
        loop {
            let part = RecoveryReport {
                masters: masters.next().unwrap_or_default().to_vec(),
                orphans: orphans.next().unwrap_or_default().to_vec(),
                scoped: scoped.next().unwrap_or_default().to_vec(),
                declared: declared.next().unwrap_or_default().to_vec(),
                handed: std::mem::take(&mut handed),
                floor,
                more: masters.len() + orphans.len() + scoped.len() + declared.len() > 0,
            };
            let more = part.more;
            self.send(to, Message::Report(part));
            if !more {
                return;
            }
        }
    }

    pub(super) fn on_report(&mut self, from: NodeId, report: RecoveryReport) {
        self.directory.floor = self.directory.floor.max(report.floor);
        let all = self.recovery.reports.entry(from).or_default();
        // In an unfrozen partition the directory entries are newer than a report from the start of the membership era.
        let frozen = &self.recovery.frozen;
        all.masters.extend(report.masters.into_iter().filter(|key| frozen.contains(&partition(key))));
        all.orphans.extend(report.orphans);
        all.declared.extend(report.declared);
        all.scoped.extend(report.scoped);
        all.handed.extend(report.handed);
        if !report.more {
            self.recovery.finished.insert(from);
        }
        // Only nodes that are live in this membership era send reports for it, so counting the reports suffices.
        if !self.recovery.is_done && self.recovery.finished.len() == self.cluster.live_count() {
            self.finish_recovery(&self.cluster.live());
        }
    }

    /// Once all nodes have reported, rebuilds the lost resource trees and unfreezes the directory partitions.
    fn finish_recovery(&mut self, live: &[NodeId]) {
        self.recovery.is_done = true;
        let floor = self.directory.floor;
        self.raise_token_floor(floor);
        let reports = std::mem::take(&mut self.recovery.reports);
        let mut copies: Vec<SurvivingLock> = Vec::new();
        let mut scoped: BTreeMap<Key, Vec<(NodeId, ScopedLockReport)>> = BTreeMap::new();
        self.resolve_transfers(&reports);
        self.recovery.last_done = self.cluster.era();
        for (node, report) in reports {
            for key in report.masters {
                // Keep an existing directory entry: it names a master that took over the resource tree after this report was sent.
                if !self.directory.entries.contains_key(&key) {
                    self.directory.entries.insert(key, node);
                }
            }
            let survivor = |is_reclaimed| move |copy| SurvivingLock { node, report: copy, is_reclaimed };
            copies.extend(report.orphans.into_iter().map(survivor(false)));
            copies.extend(report.declared.into_iter().map(survivor(true)));
            for copy in report.scoped {
                scoped.entry(copy.key).or_default().push((node, copy));
            }
        }
        let frozen = std::mem::take(&mut self.recovery.frozen);
        self.recovery.guarded_partitions.extend(frozen);
        let lost = std::mem::take(&mut self.recovery.lost);
        let guarded: Vec<Key> = lost.into_iter().filter(|key| self.guards(key.lockspace)).collect();
        self.recovery.guarded_keys.extend(guarded);
        let copies = self.without_mastered(copies);
        scoped.retain(|key, _| !self.directory.entries.contains_key(&key.root()));
        let output = self.rebuild_all(copies, scoped);
        self.send_recovered(live, output);
        for (from, key, floor) in std::mem::take(&mut self.recovery.releases) {
            self.on_tree_release(from, key, floor);
        }
        self.serve_waiting();
    }

    /// Purges the locks of a node that is no longer live.
    pub(super) fn purge_dead(&mut self, node: NodeId) {
        let gone = match self.recovery.unfenced.get(&node) {
            Some(until) => PurgeCause::Down { node, until: *until },
            None => PurgeCause::Fenced(node),
        };
        self.apply_at_master(Event::Gone(gone));
    }

    /// Handles a directory partition owner's `Recovered`: rebinds cached locks to their new master and resends requests.
    pub(super) fn on_recovered(&mut self, from: NodeId, era: Epoch, trees: &[(Key, LockId)], done: bool) {
        for (key, lock) in trees {
            self.rebind_cached_lock(from, *key, *lock);
        }
        if done && era == self.cluster.era() {
            self.recovery.recovered.insert(from, era);
            self.forget_lost_transfers(from);
            let again = |key: &Key, token: &super::CachedLock| {
                let lost = token.outstanding.as_ref().is_some_and(|asked| asked.to.is_none());
                // While its resource tree moves, a cached lock has no id at a master. The request is resent after the move.
                lost && token.moving.is_none() && self.cluster.owner(partition(key)) == Some(from)
            };
            for key in self.cached_locks.keys_where(again) {
                self.send_request(key);
            }
        }
        for (key, _) in trees {
            self.reconcile(*key);
        }
    }

    /// Resumes the requests deferred for fencing, once every dead node is fenced or past its lease.
    pub(super) fn resume_guarded(&mut self) {
        let now = self.now;
        self.recovery.unfenced.retain(|_, until| *until > now);
        if !self.recovery.unfenced.is_empty() {
            return;
        }
        self.recovery.guarded_keys.clear();
        self.recovery.guarded_partitions.clear();
        for (from, request) in std::mem::take(&mut self.recovery.guarded_requests) {
            self.on_request(from, request);
        }
        self.serve_waiting();
    }

    fn serve_waiting(&mut self) {
        for (from, incarnation, request) in std::mem::take(&mut self.directory.waiting) {
            if self.cluster.is_live_incarnation(from, incarnation) {
                self.lookup(from, incarnation, request);
            }
        }
    }
}
