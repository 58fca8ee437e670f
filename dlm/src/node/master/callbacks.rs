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
use crate::node::canary::has_bug;
use crate::policy::Scope;
use base::NodeId;

impl Node {
    /// Sends a holder one callback that covers every request that it blocks.
    pub(super) fn send_callback(&mut self, key: Key, node: NodeId, lock: LockId) {
        let mode = self.master_table.call_anew(lock).unwrap_or(Mode::NL);
        self.send(node, Message::Callback { key, lock, mode, scope: Scope::Plain, tries: false });
    }

    /// After a request ended without a grant, withdraws or weakens the callbacks that only it had caused.
    pub(super) fn withdraw_callbacks(&mut self, key: Key) {
        if has_bug!(self, KeepsCallbacks) {
            return;
        }
        for (node, lock) in self.holders_of(key) {
            let called = self.master_table.called_for(lock);
            if called.is_some() && called != self.master_table.call_anew(lock) {
                self.send_callback(key, node, lock);
            }
        }
    }

    /// Resends the blocking callbacks to all holders that block a request on a resource, after the holders discarded the earlier
    /// ones.
    pub(in crate::node) fn resend_callbacks(&mut self, key: Key) {
        for (node, lock) in self.holders_of(key) {
            if self.master_table.call_anew(lock).is_some() {
                self.send_callback(key, node, lock);
            }
        }
    }

    fn holders_of(&self, key: Key) -> Vec<(NodeId, LockId)> {
        let holders =
            self.master_resources.get(&key).into_iter().flat_map(|resource| resource.holders.iter());
        holders
            .filter(|(_, holder)| holder.mode.is_some())
            .map(|(node, holder)| (*node, holder.lock))
            .collect()
    }
}
