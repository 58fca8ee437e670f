//! User exits, and the orphans that they leave.

use super::{SimEvent, World};
use crate::feature_sim::users::UserState;
use base::NodeId;
use dlm::node::Event;
use dlm::{LockId, Owner};

impl World {
    /// A user's process exits.
    pub(super) fn user_exits(&mut self, node: NodeId, user: usize) -> Result<(), String> {
        self.last_tag += 1;
        let running = self.machines.get_mut(&node).filter(|machine| machine.runs && !machine.is_cut);
        let Some(machine) = running.filter(|m| m.users[user].state != UserState::Nothing) else {
            return Ok(());
        };
        let gone = machine.users[user].clone();
        let left = machine.users[user].exit(u64::from(node.0) * 100_000 + self.last_tag);
        machine.orphans.extend(left);
        self.oracle.on_exit(self.now, gone.key.unwrap(), gone.owner, left.is_some());
        for (key, ..) in &gone.ancestors {
            self.oracle.on_exit(self.now, *key, gone.owner, false);
        }
        self.log(format!("{node} {gone:?} vanishes, {left:?}"));
        self.apply_event(node, Event::User(dlm::Event::Gone(dlm::PurgeCause::Holder(gone.owner))))?;
        let pause = 1 + self.prng.below(1_500);
        self.later(pause, SimEvent::UserStep { node, user });
        if left.is_some() {
            let length = 500 + self.prng.below(8_000);
            self.later(length, SimEvent::Purges(gone.owner));
        }
        Ok(())
    }

    /// Purges an unadopted orphan, by a request from a random node.
    pub(super) fn purges(&mut self, owner: Owner) -> Result<(), String> {
        let running = self.machines.iter().filter(|(_, machine)| machine.runs && !machine.is_cut);
        let nodes: Vec<NodeId> = running.map(|(node, _)| *node).collect();
        let is_there = |node: &NodeId| self.machines[node].orphans.iter().any(|o| o.owner == owner);
        if !nodes.iter().any(is_there) {
            return Ok(());
        }
        let from = nodes[self.prng.below(nodes.len() as u64) as usize];
        self.log(format!("{from} purges {owner:?}"));
        self.later(3_000, SimEvent::Purges(owner));
        self.apply_event(from, Event::User(dlm::Event::Gone(dlm::PurgeCause::OrphansOf(owner))))
    }

    pub(super) fn orphan_purged(&mut self, node: NodeId, owner: Owner, lock: LockId) {
        let Some(machine) = self.machines.get_mut(&node) else { return };
        if let Some(at) = machine.orphans.iter().position(|o| o.owner == owner && o.lock == lock) {
            // `Purged` also reports the aborted conversion of an exiting user, whose lock remains.
            if machine.node.users().place_of(lock).is_none() {
                let orphan = machine.orphans.remove(at);
                self.oracle.on_exit(self.now, orphan.key, owner, false);
            }
        }
    }
}
