//! Sending and withdrawing blocking callbacks.
//!
//! ```text
//!  holder A                             master                      requester B
//!                  <--Callback(EX)---   A blocks B       <--Ask(EX)---
//!  new requests wait                                     <--Cancel----   (or B dies, or the request was a trylock)
//!                  <--Callback(NL)---   A blocks nothing
//!  new requests proceed
//! ```
//!
//! Invariant: the last callback sent for a lock covers every request that it blocks; NL means none. A lock that was just granted
//! or restored has had no callback.

use super::Node;
use crate::event::LockId;
use crate::message::{Key, Message};
use crate::mode::Mode;
use crate::node::canary::sings;
use crate::policy::Scope;
use base::NodeId;

impl Node {
    /// Sends a holder one callback that covers every request that it blocks.
    pub(super) fn call_back(&mut self, key: Key, node: NodeId, lock: LockId) {
        let mode = self.table.call_anew(lock).unwrap_or(Mode::NL);
        self.post(node, Message::Callback { key, lock, mode, scope: Scope::Plain, tries: false });
    }

    /// After a request ended without a grant, withdraws or weakens the callbacks that only it had caused.
    pub(super) fn take_calls_back(&mut self, key: Key) {
        if sings!(self, KeepsItsCalls) {
            return;
        }
        for (node, lock) in self.holders_of(key) {
            let called = self.table.called_for(lock);
            if called.is_some() && called != self.table.call_anew(lock) {
                self.call_back(key, node, lock);
            }
        }
    }

    /// Resends the callbacks to all blocking holders of a resource, after they discarded them.
    pub(in crate::node) fn call_again(&mut self, key: Key) {
        for (node, lock) in self.holders_of(key) {
            if self.table.call_anew(lock).is_some() {
                self.call_back(key, node, lock);
            }
        }
    }

    fn holders_of(&self, key: Key) -> Vec<(NodeId, LockId)> {
        let holders = self.spots.get(&key).into_iter().flat_map(|spot| spot.holders.iter());
        holders
            .filter(|(_, holder)| holder.mode.is_some())
            .map(|(node, holder)| (*node, holder.lock))
            .collect()
    }
}
