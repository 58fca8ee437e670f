//! Turns the master's observations into proposals.
//!
//! Invariants: one batch of these proposals is pending at a time; incarnations that are found failed together share one command.

use super::Core;
use super::leading::Purpose;
use crate::command::{Act, Life, Lives, Run, Runs};
use crate::talk::Condition;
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
struct Opinions {
    silent: Vec<Life>,
    outlived: Vec<Life>,
    unreachable: Vec<Life>,
    without_data: Vec<Life>,
    stalled: Vec<Life>,
    recovered: Vec<Life>,
    runs: Vec<Run>,
    risen: Vec<Node>,
}

fn life(row: &Node) -> Life {
    Life { node: row.id, life: row.incarnation }
}

impl Core {
    /// Proposes the changes that make the table match the master's observations.
    pub(super) fn form_opinions(&mut self, now: Time) {
        if !self.is_quiet() {
            return;
        }
        if self.known.view().master != self.me().0 {
            self.propose(now, Act::Reign(self.me().0), None, Purpose::Opinion);
        }
        let voters: Vec<u32> = self.log_voters().iter().map(|member| member.node.0).collect();
        if !voters.is_empty() && voters != self.known.view().voters {
            let voters = crate::command::Voters { nodes: voters };
            self.propose(now, Act::Voters(voters), None, Purpose::Opinion);
        }
        let mut opinions = Opinions::default();
        for row in &self.known.view().nodes {
            self.judge(row, now, &mut opinions);
        }
        if self.known.view().is_watched() {
            // The cut detector already batches failures, and waits for their leases to expire.
            self.reign.iter_mut().for_each(|reign| reign.sentenced.clear());
        } else {
            self.wait_for_fading(now, &mut opinions.silent);
        }
        let Opinions { silent, outlived, unreachable, without_data, stalled, recovered, runs, risen } =
            opinions;
        self.doom(now, silent, SILENT);
        self.doom(now, outlived, OUTLIVED);
        self.doom(now, unreachable, UNREACHABLE);
        self.doom(now, without_data, NO_DATA_DAEMON);
        if !stalled.is_empty() {
            let lives = Lives { lives: stalled, why: STALLED.into() };
            self.propose(now, Act::Stall(lives), None, Purpose::Opinion);
        }
        if !runs.is_empty() {
            self.propose(now, Act::Run(Runs { runs }), None, Purpose::Opinion);
        }
        if !recovered.is_empty() {
            let lives = Lives { lives: recovered, why: String::new() };
            self.propose(now, Act::Recover(lives), None, Purpose::Opinion);
        }
        for row in risen {
            self.propose(now, Act::Rise(row), None, Purpose::Opinion);
        }
    }

    fn doom(&mut self, now: Time, lives: Vec<Life>, why: &str) {
        if lives.is_empty() {
            return;
        }
        let doomed: Vec<(NodeId, u64)> = lives.iter().map(|life| (NodeId(life.node), life.life)).collect();
        let act = Act::Down(Lives { lives, why: why.into() });
        if self.canary.decides_alone() {
            let command = crate::Command { at_ms: 0, act: Some(act) };
            self.machine.table.apply(&command);
            return;
        }
        if let Some(reign) = &mut self.reign {
            reign.doomed.extend(&doomed);
        }
        self.propose(now, act, None, Purpose::Doom(doomed));
    }

    fn judge(&self, row: &Node, now: Time, opinions: &mut Opinions) {
        let itself = row.node_id() == self.me();
        let mine = (itself && row.incarnation < self.config.row.incarnation).then_some(&self.config.row);
        if let Some(hello) = mine.or_else(|| self.detector.returning(row)) {
            if row.is_alive() {
                opinions.outlived.push(life(row));
            } else if itself || self.detector.is_present(hello) {
                opinions.risen.push(hello.clone());
            }
            return;
        }
        if !row.is_alive() {
            return;
        }
        let condition = if itself { Some(self.condition) } else { self.detector.condition(row) };
        if let Some(new) = condition.filter(|condition| condition.daemon != row.daemon) {
            let Condition { daemon, lock_version, .. } = new;
            opinions.runs.push(Run { life: life(row), daemon, lock_version });
        }
        let opinion = match itself {
            true if self.condition.data_up => NodeState::Up,
            true => NodeState::Stalled,
            false if self.known.view().is_watched() => self.watched_opinion(row, now),
            false => self.detector.opinion(row, now),
        };
        match opinion {
            NodeState::Down if self.detector.is_outlived(row) => opinions.outlived.push(life(row)),
            NodeState::Down => opinions.silent.push(life(row)),
            _ if self.must_leave(row.node_id(), now) => {
                match self.detector.lacks_data_daemon(row.node_id()) {
                    true => opinions.without_data.push(life(row)),
                    false => opinions.unreachable.push(life(row)),
                }
            }
            NodeState::Stalled if row.state() == NodeState::Up => opinions.stalled.push(life(row)),
            NodeState::Up if row.state() == NodeState::Stalled => opinions.recovered.push(life(row)),
            _ => {}
        }
    }

    /// Delays DOWN for nodes that are about to time out as well, so that one partition makes one transition. Also waits briefly
    /// for live nodes that owe a reply, because they may relay heartbeats that this master misses.
    fn wait_for_fading(&mut self, now: Time, silent: &mut Vec<Life>) {
        if silent.is_empty() {
            return self.reign.iter_mut().for_each(|reign| reign.fading_since = None);
        }
        let dead: Vec<u32> = silent.iter().map(|life| life.node).collect();
        let rows = self.known.view().nodes.iter();
        let others = rows.filter(|row| row.is_alive() && row.node_id() != self.me());
        let others: Vec<&Node> = others.filter(|row| !dead.contains(&row.id)).collect();
        let fading = others.iter().any(|row| self.detector.is_fading(row, now));
        let Timings { settle, witness, down_after, .. } = self.config.timings;
        let leases_end = self.tree_leases.max(self.extended_leases_end());
        let Some(reign) = &mut self.reign else { return };
        let has_answered = |row: &Node| {
            let follower = reign.followers.get(&row.node_id());
            follower.is_some_and(|follower| now.since(follower.heard) < witness)
        };
        let owed = others.iter().any(|row| self.detector.hears(row.node_id()) && !has_answered(row));
        let since = *reign.fading_since.get_or_insert(now);
        let judges_from = reign.judges_from.max(leases_end);
        let waited = now.since(since);
        if now < judges_from || (fading && waited < settle) || (owed && waited < down_after) {
            silent.clear();
        }
    }
}
