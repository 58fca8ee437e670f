//! Stalls: a node pauses without being declared DOWN, and resumes in the same incarnation.
//!
//! Invariant: events that arrive during a stall are handled afterwards, in order.

use super::{SimEvent, World};
use base::NodeId;
use std::collections::VecDeque;

impl SimEvent {
    /// The node that must be running to handle this event.
    pub(super) fn needs(&self) -> Option<NodeId> {
        match self {
            SimEvent::Arrives { to, .. } | SimEvent::View { to, .. } => Some(*to),
            SimEvent::UserStep { node, .. } | SimEvent::UserExits { node, .. } => Some(*node),
            SimEvent::Tick(node) => Some(*node),
            _ => None,
        }
    }
}

impl World {
    pub(super) fn stalls(&mut self, node: NodeId, length: u64) {
        let machine = self.machines.get_mut(&node).filter(|machine| machine.runs);
        if let Some(machine) = machine.filter(|machine| machine.stalled.is_none()) {
            machine.stalled = Some(VecDeque::new());
            self.log(format!("{node} is stalled"));
            self.later(length, SimEvent::Unstalls(node));
        }
    }

    pub(super) fn unstall(&mut self, node: NodeId) -> Result<(), String> {
        let machine = self.machines.get_mut(&node);
        let missed = machine.and_then(|machine| machine.stalled.take()).unwrap_or_default();
        missed.into_iter().try_for_each(|event| self.step(event))
    }
}
