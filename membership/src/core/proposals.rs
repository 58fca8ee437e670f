//! Turns the master's observations into proposals.
//!
//! Invariants: one batch of these proposals is pending at a time; incarnations that are found failed together share one command.

use super::Core;
use super::master::ProposalPurpose;
use crate::command::{DaemonRun, DaemonRuns, IncarnationList, NodeIncarnation, Operation};
use crate::rpc::NodeCondition;
use crate::timings::Timings;
use crate::wire::{Node, NodeState};
use base::{NodeId, Time};

const SILENT: &str = "neither its supervisor nor its daemon is heard";
const OUTLIVED: &str = "a later life of it has begun";
const UNREACHABLE: &str =
    "it sends heartbeats, but its daemon is away, receives nothing or loses large packets";
const NO_DATA_DAEMON: &str = "its data daemon hangs or cannot start";
const STALLED: &str = "a daemon of it is away or does not answer";

/// The state changes to propose.
#[derive(Default)]
struct StateChanges {
    silent: Vec<NodeIncarnation>,
    superseded: Vec<NodeIncarnation>,
    unreachable: Vec<NodeIncarnation>,
    without_data: Vec<NodeIncarnation>,
    stalled: Vec<NodeIncarnation>,
    recovered: Vec<NodeIncarnation>,
    runs: Vec<DaemonRun>,
    rejoined: Vec<Node>,
}

fn incarnation_of(row: &Node) -> NodeIncarnation {
    NodeIncarnation { node: row.id, life: row.incarnation }
}

impl Core {
    /// Proposes the changes that make the table match the master's observations.
    pub(super) fn propose_state_changes(&mut self, now: Time) {
        if !self.has_no_own_proposals() {
            return;
        }
        if self.known.view().master != self.me().0 {
            self.propose(now, Operation::Reign(self.me().0), None, ProposalPurpose::Internal);
        }
        let voters: Vec<u32> = self.log_voters().iter().map(|member| member.node.0).collect();
        if !voters.is_empty() && voters != self.known.view().voters {
            let voters = crate::command::VoterList { nodes: voters };
            self.propose(now, Operation::Voters(voters), None, ProposalPurpose::Internal);
        }
        let mut changes = StateChanges::default();
        for row in &self.known.view().nodes {
            self.evaluate_node(row, now, &mut changes);
        }
        if self.known.view().is_watched() {
            // The cut detector already batches failures, and waits for their leases to expire.
            self.master_state.iter_mut().for_each(|master_state| master_state.failed.clear());
        } else {
            self.batch_failures(now, &mut changes.silent);
        }
        self.batch_arrivals(now, &mut changes.superseded, &mut changes.rejoined);
        let StateChanges {
            silent,
            superseded,
            unreachable,
            without_data,
            stalled,
            recovered,
            runs,
            rejoined,
        } = changes;
        self.propose_down(now, silent, SILENT);
        self.propose_down(now, superseded, OUTLIVED);
        self.propose_down(now, unreachable, UNREACHABLE);
        self.propose_down(now, without_data, NO_DATA_DAEMON);
        if !stalled.is_empty() {
            let incarnations = IncarnationList { lives: stalled, why: STALLED.into() };
            self.propose(now, Operation::Stall(incarnations), None, ProposalPurpose::Internal);
        }
        if !runs.is_empty() {
            self.propose(now, Operation::Run(DaemonRuns { runs }), None, ProposalPurpose::Internal);
        }
        if !recovered.is_empty() {
            let incarnations = IncarnationList { lives: recovered, why: String::new() };
            self.propose(now, Operation::Recover(incarnations), None, ProposalPurpose::Internal);
        }
        if !rejoined.is_empty() {
            let rise = |row| self.proposal(now, Operation::Rise(row), None, ProposalPurpose::Internal);
            let together = rejoined.into_iter().map(rise).collect();
            self.drive(now, replog::Event::Propose(together));
        }
    }

    fn propose_down(&mut self, now: Time, incarnations: Vec<NodeIncarnation>, why: &str) {
        if incarnations.is_empty() {
            return;
        }
        let doomed: Vec<(NodeId, u64)> =
            incarnations.iter().map(|incarnation| (NodeId(incarnation.node), incarnation.life)).collect();
        let operation = Operation::Down(IncarnationList { lives: incarnations, why: why.into() });
        if self.canary.bypasses_log() {
            let command = crate::Command { at_ms: 0, act: Some(operation) };
            self.machine.table.apply(&command);
            return;
        }
        if let Some(master_state) = &mut self.master_state {
            master_state.proposed_down.extend(&doomed);
        }
        self.propose(now, operation, None, ProposalPurpose::Down(doomed));
    }

    fn evaluate_node(&self, row: &Node, now: Time, changes: &mut StateChanges) {
        let itself = row.node_id() == self.me();
        let mine = (itself && row.incarnation < self.config.row.incarnation).then_some(&self.config.row);
        if let Some(hello) = mine.or_else(|| self.detector.returning(row)) {
            if row.is_alive() {
                changes.superseded.push(incarnation_of(row));
            } else if itself || self.detector.is_present(hello) {
                changes.rejoined.push(hello.clone());
            }
            return;
        }
        if !row.is_alive() {
            return;
        }
        let condition = if itself { Some(self.condition) } else { self.detector.condition(row) };
        if let Some(new) = condition.filter(|condition| condition.daemon != row.daemon) {
            let NodeCondition { daemon, lock_version, .. } = new;
            changes.runs.push(DaemonRun { life: incarnation_of(row), daemon, lock_version });
        }
        let verdict = match itself {
            true if self.condition.data_up => NodeState::Up,
            true => NodeState::Stalled,
            false if self.known.view().is_watched() => self.observer_verdict(row, now),
            false => self.detector.opinion(row, now),
        };
        match verdict {
            NodeState::Down if self.detector.is_outlived(row) => changes.superseded.push(incarnation_of(row)),
            NodeState::Down => changes.silent.push(incarnation_of(row)),
            _ if self.must_leave(row.node_id(), now) => {
                match self.detector.lacks_data_daemon(row.node_id()) {
                    true => changes.without_data.push(incarnation_of(row)),
                    false => changes.unreachable.push(incarnation_of(row)),
                }
            }
            NodeState::Stalled if row.state() == NodeState::Up => changes.stalled.push(incarnation_of(row)),
            NodeState::Up if row.state() == NodeState::Stalled => changes.recovered.push(incarnation_of(row)),
            _ => {}
        }
    }

    /// Delays DOWN for nodes that are about to time out as well, so that one partition makes one transition. Also waits briefly
    /// for live nodes that owe a reply, because they may relay heartbeats that this master misses.
    fn batch_failures(&mut self, now: Time, silent: &mut Vec<NodeIncarnation>) {
        if silent.is_empty() {
            return self.master_state.iter_mut().for_each(|master_state| master_state.batch_since = None);
        }
        let dead: Vec<u32> = silent.iter().map(|incarnation| incarnation.node).collect();
        let rows = self.known.view().nodes.iter();
        let others = rows.filter(|row| row.is_alive() && row.node_id() != self.me());
        let others: Vec<&Node> = others.filter(|row| !dead.contains(&row.id)).collect();
        let fading = others.iter().any(|row| self.detector.is_fading(row, now));
        let Timings { settle, witness, down_after, .. } = self.config.timings;
        let leases_end = self.tree_leases.max(self.extended_leases_end());
        let Some(master_state) = &mut self.master_state else { return };
        let has_answered = |row: &Node| {
            let follower = master_state.followers.get(&row.node_id());
            follower.is_some_and(|follower| now.since(follower.reply_received) < witness)
        };
        let owed = others.iter().any(|row| self.detector.hears(row.node_id()) && !has_answered(row));
        let since = *master_state.batch_since.get_or_insert(now);
        let judges_from = master_state.down_not_before.max(leases_end);
        let waited = now.since(since);
        if now < judges_from || (fading && waited < settle) || (owed && waited < down_after) {
            silent.clear();
        }
    }
}
