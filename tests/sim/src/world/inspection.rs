//! Queries on the world's state, and its event trace.

use super::World;
use super::machine::Machine;
use base::NodeId;
use membership::NodeState;
use std::collections::VecDeque;

/// The number of trace lines printed on a failure.
const HISTORY_LINES: usize = 120;

/// The event trace: a hash of all lines, and the text of the last ones.
#[derive(Default)]
pub struct Trace {
    trace: u64,
    lines: VecDeque<String>,
}

impl World {
    /// The membership master, if there is one.
    pub fn master(&self) -> Option<u32> {
        let is_master = |machine: &Machine| {
            let shown = machine.clock.local_time(self.now);
            machine.daemon.as_ref().is_some_and(|daemon| daemon.driven.core().mastership(shown).is_some())
        };
        self.machines.iter().find(|(_, machine)| is_master(machine)).map(|(&id, _)| id)
    }

    /// True if the node is alive in the newest published view.
    pub fn lives(&self, node: u32) -> bool {
        self.lives.contains_key(&node)
    }

    /// The lock manager and membership of a running daemon.
    pub fn handles(&self, node: u32) -> (&dlm::Handle, &membership::Handle) {
        let daemon = self.machines[&node].daemon.as_ref().expect("the daemon runs");
        (&daemon.locks, &daemon.membership)
    }

    /// A node that masters some lock tree.
    pub fn lock_master(&self) -> Option<u32> {
        let is_master = |machine: &Machine| {
            machine.daemon.as_ref().is_some_and(|daemon| !daemon.locks.mastered().1.is_empty())
        };
        self.machines.iter().find(|(_, machine)| is_master(machine)).map(|(&id, _)| id)
    }

    /// True if all nodes run, have the same view, are UP in it, and hold a lease.
    pub fn is_whole(&self) -> bool {
        let view = |machine: &Machine| machine.daemon.as_ref().map(|daemon| daemon.table.view().epoch);
        let first = self.machines.values().next().and_then(view);
        let is_up = |machine: &Machine, id: u32| {
            let daemon = machine.daemon.as_ref();
            let row = daemon.and_then(|daemon| daemon.table.view().node(NodeId(id)).cloned());
            row.is_some_and(|row| row.state() == NodeState::Up && row.incarnation == machine.incarnation)
        };
        first.is_some()
            && self
                .machines
                .iter()
                .all(|(&id, machine)| is_up(machine, id) && machine.is_leased() && view(machine) == first)
    }

    /// True if `is_whole` holds, and no program holds or awaits a lock.
    pub fn has_converged(&self) -> bool {
        let programs = self.machines.values().flat_map(|machine| &machine.programs);
        let mut users = programs.map(|program| &program.user);
        self.is_whole() && users.all(|user| !user.waits() && user.held.is_empty())
    }

    pub fn note(&mut self, line: impl FnOnce() -> String) {
        let Some(history) = &mut self.history else { return };
        let line = format!("{:>11.6} {}", self.now.0 as f64 / 1e9, line());
        let add = |trace: u64, byte: u8| (trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        history.trace = line.bytes().fold(history.trace, add);
        history.lines.push_back(line);
        if history.lines.len() > HISTORY_LINES {
            history.lines.pop_front();
        }
    }

    /// The hash of the whole trace; 0 without tracing.
    pub fn trace(&self) -> u64 {
        self.history.as_ref().map_or(0, |history| history.trace)
    }

    /// The last events, and the state of every node and program.
    pub fn describe(&self) -> String {
        let lines = self.history.iter().flat_map(|history| &history.lines);
        let mut text: String = lines.map(|line| format!("{line}\n")).collect();
        for (id, machine) in &self.machines {
            let daemon = machine.daemon.as_ref();
            let epoch = daemon.map(|daemon| daemon.table.view().epoch);
            let (incarnation, leased) = (machine.incarnation, machine.is_leased());
            text += &format!("node {id}: life {incarnation}, ssid at view {epoch:?}, leased {leased}\n");
            for user in machine.programs.iter().map(|program| &program.user) {
                let held: Vec<_> = user.held.iter().map(|held| (held.key.name, held.mode)).collect();
                let wants = (user.state, user.key.map(|key| key.name), user.wanted, user.since);
                text += &format!("  program {}: has {held:?}, {wants:?}\n", user.owner.holder);
            }
        }
        text
    }
}
