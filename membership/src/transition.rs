//! Transitions: the numbered changes of the cluster table. A transition's number is the epoch of the resulting view.
//!
//! Invariants: numbers have no gaps; a transition holds the old and new values of what it changed, so it can be applied or
//! undone; the same transitions on the same view give the same view.

use crate::quota::LimitShareChange;
use crate::ranges::RangeChange;
use crate::token::TicketChange;
use crate::wire::{Node, NodeState, View};
use base::{Epoch, NodeId};

#[doc(hidden)]
pub use crate::compat::transition::*;

/// The maximum size of a change's reason, in bytes.
pub const WHY_BYTES_MAX: usize = 200;

/// One change of the cluster table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Transition {
    /// The transition's number, from 1: the epoch of the resulting view.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// When the master proposed the transition: milliseconds since 1970, never less than in the previous one.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// What changed, by node.
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<NodeChange>,
    /// The old view header; `None` if it did not change.
    #[prost(message, optional, tag = "4")]
    pub charter_before: Option<ViewHeader>,
    /// The new view header; `None` if it did not change.
    #[prost(message, optional, tag = "5")]
    pub charter_after: Option<ViewHeader>,
    /// The changed tickets, by id.
    #[prost(message, repeated, tag = "6")]
    pub tickets: Vec<TicketChange>,
    /// The pid blocks and object id ranges that changed owner.
    #[prost(message, repeated, tag = "7")]
    pub ranges: Vec<RangeChange>,
    /// Limits of users, and nodes' shares of them, that changed.
    #[prost(message, repeated, tag = "30")]
    pub quotas: Vec<LimitShareChange>,
}

/// A change of one node, or a cluster-wide change attributed to it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeChange {
    /// The node id; 0 if the change concerns no node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The incarnation concerned.
    #[prost(uint64, tag = "2")]
    pub life: u64,
    /// The kind of change.
    #[prost(enumeration = "ChangeKind", tag = "3")]
    pub kind: i32,
    /// The reason, for operators; empty if the kind suffices.
    #[prost(string, tag = "4")]
    pub why: String,
    /// The row before; `None`: there was none, or no row changed.
    #[prost(message, optional, tag = "5")]
    pub before: Option<Node>,
    /// The row after; `None`: there is none, or no row changed.
    #[prost(message, optional, tag = "6")]
    pub after: Option<Node>,
}

/// The kinds of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ChangeKind {
    /// The cluster was created.
    Founded = 0,
    /// A machine became a node.
    Joined = 1,
    /// An incarnation started.
    Up = 2,
    /// A daemon is absent, and lock grants are frozen.
    Stalled = 3,
    /// The daemons are available again.
    Recovered = 4,
    /// An incarnation was declared DOWN.
    Down = 5,
    /// A DOWN incarnation can no longer access shared resources.
    Fenced = 6,
    /// An incarnation ended at its own request.
    Left = 8,
    /// A node was removed from the table.
    Removed = 9,
    /// A node was renamed.
    Renamed = 10,
    /// A node was drained, so no new work is placed on it.
    Drained = 11,
    /// A node accepts new work again.
    Undrained = 12,
    /// A node's property changed.
    Described = 13,
    /// A node became the master.
    Master = 14,
    /// The voters changed.
    Voters = 15,
    /// A setting of the cluster changed.
    Setting = 16,
    /// A node's `ssid` restarted, and lost its volatile state.
    Restarted = 17,
    /// A join token was created.
    Invited = 18,
    /// A join token was revoked.
    Revoked = 24,
    /// Fencing of a DOWN incarnation has failed so far.
    NotFenced = 19,
    /// Pids or object ids were allocated or returned.
    Ranges = 20,
    /// A user's process limit was set or removed.
    Limited = 30,
    /// A node's share of a user's limit changed.
    Shared = 31,
}

/// A view's cluster-wide settings, without its rows and epoch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ViewHeader {
    /// The cluster's name.
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// The master when the view was committed.
    #[prost(uint32, tag = "2")]
    pub master: u32,
    /// The number of pids in each node's home region.
    #[prost(uint32, tag = "3")]
    pub pid_region: u32,
    /// The node that created the filesystem.
    #[prost(uint32, tag = "4")]
    pub mds: u32,
    /// The highest node id ever allocated.
    #[prost(uint32, tag = "5")]
    pub last_id: u32,
    /// The Raft voters, by id.
    #[prost(uint32, repeated, tag = "6")]
    pub voters: Vec<u32>,
    /// The desired number of voters.
    #[prost(uint32, tag = "7")]
    pub voters_wanted: u32,
    /// The last epoch in which an incarnation, or a run of an `ssid`, started or ended.
    #[prost(uint64, tag = "8")]
    pub era: u64,
    /// The largest cluster size that uses direct mode; 0 means the default.
    #[prost(uint32, tag = "25")]
    pub direct_max: u32,
    /// The cluster's lease, failure timeout and I/O timeout.
    #[prost(message, optional, tag = "130")]
    pub timeouts: Option<crate::Timeouts>,
}

impl Transition {
    /// The epoch of the resulting view.
    pub fn epoch(&self) -> Epoch {
        Epoch(self.number)
    }

    /// The transition from `old` to `new`, whose epochs are consecutive. `subject` is the node concerned if no row changed.
    pub fn between(
        old: &View,
        new: &View,
        kind: ChangeKind,
        why: &str,
        subject: u32,
        at_ms: u64,
    ) -> Transition {
        let why = shortened(why).to_owned();
        let row_change = |before: Option<&Node>, after: Option<&Node>| {
            let row = after.or(before).cloned().unwrap_or_default();
            NodeChange {
                node: row.id,
                life: row.incarnation,
                kind: kind as i32,
                why: why.clone(),
                before: before.cloned(),
                after: after.cloned(),
            }
        };
        let mut changes: Vec<NodeChange> = Vec::new();
        for row in &new.nodes {
            let before = old.node(row.node_id());
            if before != Some(row) {
                changes.push(row_change(before, Some(row)));
            }
        }
        let gone = old.nodes.iter().filter(|row| new.node(row.node_id()).is_none());
        changes.extend(gone.map(|row| row_change(Some(row), None)));
        changes.sort_by_key(|change| change.node);
        if changes.is_empty() {
            let incarnation = new.node(NodeId(subject)).map_or(0, |row| row.incarnation);
            changes.push(NodeChange {
                node: subject,
                life: incarnation,
                kind: kind as i32,
                why,
                before: None,
                after: None,
            });
        }
        let (before, after) = (old.charter(), new.charter());
        let differs = before != after;
        Transition {
            number: new.epoch,
            at_ms,
            changes,
            charter_before: differs.then_some(before),
            charter_after: differs.then_some(after),
            tickets: old.tickets.changes_to(&new.tickets),
            ranges: old.ranges.changes_to(&new.ranges),
            quotas: old.quotas.changes_to(&new.quotas),
        }
    }
}

/// Truncates a reason to [`WHY_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn shortened(why: &str) -> &str {
    let at = (0..=WHY_BYTES_MAX.min(why.len())).rev().find(|&at| why.is_char_boundary(at));
    &why[..at.unwrap_or(0)]
}

impl NodeChange {
    /// The node concerned.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// The node's state before; `None`: there was no such row.
    pub fn from(&self) -> Option<NodeState> {
        self.before.as_ref().map(Node::state)
    }

    /// The node's state after; `None`: there is no such row any more.
    pub fn to(&self) -> Option<NodeState> {
        self.after.as_ref().map(Node::state)
    }
}

impl ChangeKind {
    /// The kind's name in tables and logs.
    pub fn word(self) -> &'static str {
        match self {
            ChangeKind::Founded => "founded",
            ChangeKind::Joined => "joined",
            ChangeKind::Up => "up",
            ChangeKind::Stalled => "stalled",
            ChangeKind::Recovered => "recovered",
            ChangeKind::Down => "down",
            ChangeKind::Fenced => "fenced",
            ChangeKind::Left => "left",
            ChangeKind::Removed => "removed",
            ChangeKind::Renamed => "renamed",
            ChangeKind::Drained => "drained",
            ChangeKind::Undrained => "undrained",
            ChangeKind::Described => "described",
            ChangeKind::Master => "master",
            ChangeKind::Voters => "voters",
            ChangeKind::Setting => "setting",
            ChangeKind::Restarted => "restarted",
            ChangeKind::Invited => "join token made",
            ChangeKind::Revoked => "join token revoked",
            ChangeKind::NotFenced => "not fenced",
            ChangeKind::Ranges => "ids",
            ChangeKind::Limited => "limit",
            ChangeKind::Shared => "share",
        }
    }
}

impl View {
    /// This view's cluster-wide settings.
    pub fn charter(&self) -> ViewHeader {
        ViewHeader {
            cluster: self.cluster.clone(),
            master: self.master,
            pid_region: self.pid_region,
            mds: self.mds,
            last_id: self.last_id,
            voters: self.voters.clone(),
            voters_wanted: self.voters_wanted,
            era: self.era,
            direct_max: self.direct_max,
            timeouts: self.timeouts,
        }
    }

    fn set_header(&mut self, header: &ViewHeader) {
        let ViewHeader {
            cluster,
            master,
            pid_region,
            mds,
            last_id,
            voters,
            voters_wanted,
            era,
            direct_max,
            timeouts,
        } = header.clone();
        (self.cluster, self.master, self.pid_region, self.mds) = (cluster, master, pid_region, mds);
        (self.last_id, self.voters, self.voters_wanted, self.era) = (last_id, voters, voters_wanted, era);
        (self.direct_max, self.timeouts) = (direct_max, timeouts);
    }

    /// Applies a transition. Returns false, and changes nothing, unless it is the next one.
    #[must_use]
    pub fn advance(&mut self, step: &Transition) -> bool {
        if self.epoch.checked_add(1) != Some(step.number) {
            return false;
        }
        self.epoch = step.number;
        step.charter_after.iter().for_each(|header| self.set_header(header));
        step.tickets
            .iter()
            .for_each(|change| self.tickets.set(change.before.as_ref(), change.after.as_ref()));
        step.ranges.iter().for_each(|change| self.ranges.set(change));
        step.quotas.iter().for_each(|change| self.quotas.set(change));
        step.changes.iter().for_each(|change| self.set_row(change.before.as_ref(), change.after.as_ref()));
        true
    }

    /// Undoes a transition. Returns false, and changes nothing, unless it was the last one.
    #[must_use]
    pub fn retreat(&mut self, step: &Transition) -> bool {
        if self.epoch != step.number || step.number == 0 {
            return false;
        }
        self.epoch -= 1;
        step.charter_before.iter().for_each(|header| self.set_header(header));
        step.tickets
            .iter()
            .for_each(|change| self.tickets.set(change.after.as_ref(), change.before.as_ref()));
        step.ranges.iter().for_each(|change| self.ranges.set(&change.reverse()));
        step.quotas.iter().for_each(|change| self.quotas.set(&change.reverse()));
        step.changes.iter().for_each(|change| self.set_row(change.after.as_ref(), change.before.as_ref()));
        true
    }

    fn set_row(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let Some(id) = old.or(new).map(|row| row.id) else { return };
        match (self.nodes.binary_search_by_key(&id, |row| row.id), new) {
            (Ok(at), Some(row)) => self.nodes[at] = row.clone(),
            (Err(at), Some(row)) => self.nodes.insert(at, row.clone()),
            (Ok(at), None) => drop(self.nodes.remove(at)),
            (Err(_), None) => {}
        }
    }
}
