//! A node's death and return, and the fate of its pids that run elsewhere.

use super::model::ModelTask;
use super::world::{SimEvent, World};
use super::{NODES, REGION};
use crate::daemon::Event;
use crate::wire::init::InitReport;
use crate::wire::{StatusChange, TaskId};
use std::collections::BTreeMap;

impl World {
    pub(super) fn is_down(&self, node: u32) -> bool {
        self.dead == Some(node) && !self.back
    }

    pub(super) fn kill_node(&mut self, node: u32) {
        self.dead = Some(node);
        self.cores.remove(&node);
        self.processes.get_mut(&node).unwrap().clear();
        for client in self.clients.iter_mut().filter(|client| client.node == node) {
            (client.gone, client.connection) = (true, None);
        }
        let found_out = 300 + self.prng.below(300);
        self.agree(found_out);
        if !self.prng.one_in(4) {
            let at = found_out + 100 + self.prng.below(3_000);
            self.after(at, SimEvent::ReturnNode(node));
        }
    }

    /// Delivers the current membership view to each node shortly after `milliseconds`.
    fn agree(&mut self, milliseconds: u64) {
        let view = self.view();
        for node in 1..=NODES {
            let at = milliseconds + self.prng.below(20);
            self.after(at, SimEvent::View { node, view: view.clone() });
        }
    }

    /// Restarts a node. Its kernel allocates from its first pid again, and a client spawns as early as possible.
    pub(super) fn return_node(&mut self, node: u32) {
        self.pids.remove(&node);
        self.reserved.remove(&node);
        // The restarted daemon begins with the membership view from when its node died.
        self.start_daemon(node);
        self.back = true;
        self.agree(1);
        self.add_client(node, true);
    }

    /// Allocates the next pid that is free on `node`, and asserts that no process on another node has it.
    pub(super) fn take_pid(&mut self, node: u32) -> u32 {
        let mut pid = self.pids.get(&node).copied().unwrap_or(node * REGION) + 1;
        while self.has(node, pid) {
            pid += 1;
        }
        self.pids.insert(node, pid);
        let lives = |process: &ModelTask| process.pid == pid && process.change.is_none();
        let elsewhere = self.processes.iter().find(|(_, processes)| processes.values().any(lives));
        assert!(
            elsewhere.is_none(),
            "{pid} is given out twice, by node {node} and to a process that runs elsewhere"
        );
        pid
    }

    pub(super) fn reserve(&mut self, node: u32, incarnation: u64, pids: &[u32]) {
        if self.cores.get(&node).is_none_or(|(current, _)| *current != incarnation) {
            return;
        }
        let living =
            self.processes.values().flat_map(BTreeMap::values).filter(|process| process.change.is_none());
        let living: Vec<u32> = living.map(|process| process.pid).filter(|pid| pids.contains(pid)).collect();
        self.reserved.entry(node).or_default().extend(living);
        self.drive_core(node, Event::Reserved);
    }

    /// Orphans a task. Most of those that kept their client's pid count as detached, and survive for a while.
    pub(super) fn orphan(&mut self, node: u32, id: TaskId) {
        let kept = self.clients.iter().find(|client| client.session == id.session).map(|client| client.pid);
        let Some(process) = self.processes.get_mut(&node).unwrap().get_mut(&id) else { return };
        if process.change.is_some() {
            return;
        }
        process.orphan = true;
        if kept == Some(process.pid) && !self.prng.one_in(4) {
            let at = self.prng.below(4_000);
            self.after(at, SimEvent::End { node, task: id });
        } else {
            self.end(node, id);
        }
    }

    pub(super) fn end(&mut self, node: u32, id: TaskId) {
        let Some(process) = self.processes.get_mut(&node).unwrap().get_mut(&id) else { return };
        let change = StatusChange { wait_status: 9, ended: true, ..StatusChange::default() };
        process.change = Some(change.clone());
        let pid = process.pid;
        for pids in self.reserved.values_mut() {
            pids.remove(&pid);
        }
        self.report(node, id, InitReport::Changed(change));
    }
}
