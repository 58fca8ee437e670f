//! Requests for guarded resources that an unfenced dead node may still hold.
//!
//! Invariant: these requests are in no lock table, so a cancel must also search here.

use super::Recovery;
use crate::message::Ask;
use base::NodeId;

impl Recovery {
    /// Defers a request until no dead node can access the guarded storage.
    pub fn hold(&mut self, from: NodeId, ask: Ask) {
        self.held_asks.push((from, ask));
    }

    /// Removes a deferred request. Returns true if it was found.
    pub fn forget_held(&mut self, from: NodeId, tag: u64) -> bool {
        let before = self.held_asks.len();
        self.held_asks.retain(|(node, ask)| *node != from || ask.tag != tag);
        self.held_asks.len() < before
    }
}
