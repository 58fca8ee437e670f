//! The follower's side: handling the master's heartbeats and leases, and sending hellos when there is no master.
//!
//! Invariant: a lease runs from when this node sent the message that the master acknowledged, on this node's clock.

use super::event::Effect;
use super::{Core, is_alive_in};
use crate::path_probe::PADDING;
use crate::recovery::is_recovered_since;
use crate::rpc::{DataDaemonState, HeartbeatReply, Hello, MasterHeartbeat, RequestBody};
use crate::table::TableUpdate;
use crate::wire::{Node, NodeState};
use base::{NodeId, Time};
use std::collections::BTreeSet;
use std::time::Duration;

/// While no master is known, every Nth hello (`rpc::Hello`) goes to other nodes than the voters too.
const HELLOS_TO_VOTERS: u32 = 5;
/// In a large cluster it goes to this many in turn, and in a small one to all.
const HELLO_FAN_OUT: usize = 8;

/// What this node knows about the master.
#[derive(Clone, Debug)]
pub(super) struct FollowerState {
    pub(super) master: Option<NodeId>,
    pub(super) term: u64,
    /// The tree parent that delivered the master's last heartbeat.
    pub(super) tree_parent: Option<NodeId>,
    /// When the master's last heartbeat arrived.
    pub(super) last_heartbeat: Time,
    pub(super) lease: Option<Time>,
    next_hello: Time,
    pub(super) hellos: u32,
}

impl FollowerState {
    pub(super) fn new(now: Time) -> FollowerState {
        FollowerState {
            master: None,
            term: 0,
            tree_parent: None,
            last_heartbeat: now,
            lease: None,
            next_hello: now,
            hellos: 0,
        }
    }
}

impl Core {
    /// Handles a heartbeat from the master.
    pub(super) fn on_master_heartbeat(
        &mut self,
        now: Time,
        from: NodeId,
        mut lead: MasterHeartbeat,
    ) -> HeartbeatReply {
        if lead.term >= self.follower.term {
            self.follower.term = lead.term;
            self.follower.master = Some(from);
            self.follower.last_heartbeat = now;
            self.follower.hellos = 0;
            self.apply_update(now, &lead.feed.take().unwrap_or_default());
            self.take_lease(now, lead.life, Time(lead.echo), Duration::from_micros(lead.grant_us));
        }
        let disk = self.config.member.disk.0;
        HeartbeatReply {
            term: self.follower.term,
            epoch: self.view().epoch,
            incarnation: self.config.row.incarnation,
            condition: Some(self.condition),
            sent: now.0,
            disk_low: disk as u64,
            disk_high: (disk >> 64) as u64,
            unheard: self.awaited_heartbeats(),
            heard: self.detector.hearsay(&lead.missed),
            padding: Some(if lead.padding.is_empty() { lead.padding } else { PADDING }),
        }
    }

    /// The number of live nodes whose UDP heartbeats this node must still receive before it can be master.
    fn awaited_heartbeats(&self) -> u32 {
        let view = self.view();
        let others = view.nodes.iter().filter(|row| row.is_alive() && row.node_id() != self.me());
        let silent = others.filter(|row| !self.is_candidate || self.detector.awaits(row.node_id()));
        if view.is_watched() { 0 } else { u32::try_from(silent.count()).unwrap_or(u32::MAX) }
    }

    fn take_lease(&mut self, now: Time, incarnation: u64, said: Time, grant: Duration) {
        let ours = incarnation == self.config.row.incarnation && said > Time(0) && said <= now;
        if ours && !grant.is_zero() {
            let until = said + grant.min(self.config.timings.lease + self.timeouts.lease_extension());
            self.follower.lease = self.follower.lease.max(Some(until));
        }
    }

    /// Applies committed transitions that another node sent.
    pub(super) fn apply_update(&mut self, now: Time, update: &TableUpdate) {
        let cluster = update.view.as_ref().map_or(&self.view().cluster, |view| &view.cluster);
        if *cluster != self.view().cluster {
            return;
        }
        // As a voter with the old cluster's log, this node could never agree with the others.
        if let Some(view) = update.view.as_ref().filter(|view| is_recovered_since(self.view().epoch, view)) {
            let master = view.node(NodeId(view.master)).map_or("ADDRESS:PORT", |row| &row.control_address);
            self.ended = true;
            return self.out.push(Effect::Failed(format!(
                "the cluster was recovered from another node; stop this one and run `ssi cluster recover --from {master}`"
            )));
        }
        let watched = update.passes_watching(self.view());
        if self.known.take(update) {
            self.publish(now, update.clone(), watched);
        }
    }

    /// Publishes an update of the table. `watched` is true if it passed through a view in observer mode.
    pub(super) fn publish(&mut self, now: Time, update: TableUpdate, watched: bool) {
        let view = self.known.view().clone();
        self.check_eviction(&view);
        self.on_view_change(now, &update, watched);
        self.out.push(Effect::Publish(update));
    }

    /// Makes calls to DOWN peers fail at once, but only after this `ssid` has heard from a master. Until then the table may be stale, and
    /// two nodes that each consider the other DOWN could not hold an election. For the same reason voters stay reachable while there is no
    /// master. The master always stays reachable: it may be DOWN in the table until its new incarnation commits.
    pub(super) fn update_downs(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let master = self.master(now);
        let view = self.known.view();
        let is_down = |row: &&Node| {
            let id = row.node_id();
            id != self.me()
                && !row.is_alive()
                && self.detector.returning(row).is_none()
                && master != Some(id)
                && (master.is_some() || (self.downs.contains(&id) && !view.voters.contains(&id.0)))
        };
        let downs: BTreeSet<NodeId> = self.view().nodes.iter().filter(is_down).map(Node::node_id).collect();
        if downs == self.downs {
            return;
        }
        effects.extend(downs.difference(&self.downs).map(|&peer| Effect::Down { peer, down: true }));
        effects.extend(self.downs.difference(&downs).map(|&peer| Effect::Down { peer, down: false }));
        self.downs = downs;
    }

    /// Sends hellos while this node has no master, or the view does not describe it correctly.
    pub(super) fn send_hello(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let master = self.master(now);
        let incarnations = is_alive_in(self.view(), self.me(), self.config.row.incarnation);
        let settled = master.is_some()
            && ((incarnations && self.view_matches_condition()) || master == Some(self.me()));
        if settled || now < self.follower.next_hello {
            return;
        }
        self.follower.next_hello = now + self.config.timings.hello;
        self.follower.hellos = self.follower.hellos.saturating_add(1);
        let hello = Hello { row: Some(self.config.row.clone()), condition: Some(self.condition) };
        let request = self.request(RequestBody::Hello(hello));
        let to = self.hello_targets(master).into_iter().filter(|&id| id != self.me());
        effects.extend(to.map(|to| Effect::Ask { to, request: request.clone() }));
    }

    /// True if the view matches this node's condition. Acknowledgements through the tree do not carry the condition to the
    /// master.
    fn view_matches_condition(&self) -> bool {
        let row = self.view().node(self.me()).filter(|_| self.view().is_watched());
        row.is_none_or(|row| {
            row.daemon == self.condition.daemon
                && (row.state() == NodeState::Up) == self.condition.data_up
                && self.condition.data_daemon() != DataDaemonState::Failed
        })
    }

    fn hello_targets(&self, master: Option<NodeId>) -> BTreeSet<NodeId> {
        if let Some(master) = master {
            return BTreeSet::from([master]);
        }
        let view = self.view();
        let mut targets: BTreeSet<NodeId> = view.voters.iter().map(|&id| NodeId(id)).collect();
        if targets.is_empty() || self.follower.hellos.is_multiple_of(HELLOS_TO_VOTERS) {
            let count = if view.is_large() { HELLO_FAN_OUT } else { view.nodes.len() };
            let first = self.me().0 as usize + (self.follower.hellos / HELLOS_TO_VOTERS) as usize * count;
            targets.extend((first..first + count).map(|at| view.nodes[at % view.nodes.len()].node_id()));
        }
        targets
    }
}
