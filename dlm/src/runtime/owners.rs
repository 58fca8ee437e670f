//! Routes effects to the listeners of local lock owners.
//!
//! Invariant: an owner receives its effects in the core's order, and none after it has left.

use crate::event::{Effect, Event, Owner};
use base::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::task::Waker;
use tokio::sync::mpsc::UnboundedSender;

/// Work that listeners produce while handling effects.
#[derive(Debug, Default)]
pub struct FollowUpWork {
    /// Events to apply to the core immediately.
    pub events: Vec<Event>,
    /// Tasks to wake after the core's mutex is released.
    pub wakes: Vec<Waker>,
}

/// Receives an owner's effects. It is called under the core's mutex and must not block.
pub trait EffectListener: Send + Sync {
    fn on_effect(&self, effect: Effect, output: &mut FollowUpWork);
}

impl EffectListener for UnboundedSender<Effect> {
    fn on_effect(&self, effect: Effect, _: &mut FollowUpWork) {
        // The client may have disconnected.
        let _ = self.send(effect);
    }
}

/// The listeners of this node's lock owners.
pub struct OwnerListeners {
    node: NodeId,
    by_holder: HashMap<u64, Arc<dyn EffectListener>, foldhash::fast::FixedState>,
    last_holder: u64,
}

impl OwnerListeners {
    pub fn new(node: NodeId) -> OwnerListeners {
        OwnerListeners { node, by_holder: HashMap::default(), last_holder: 0 }
    }

    /// Registers a listener and returns its new owner id.
    pub fn join(&mut self, listener: Arc<dyn EffectListener>) -> Owner {
        self.last_holder += 1;
        self.by_holder.insert(self.last_holder, listener);
        Owner { node: self.node, holder: self.last_holder }
    }

    /// Unregisters an owner's listener.
    pub fn leave(&mut self, owner: Owner) {
        self.by_holder.remove(&owner.holder);
    }

    /// Passes an effect to its owner's listener.
    pub fn deliver(&mut self, effect: Effect, output: &mut FollowUpWork) {
        if let Some(listener) = self.by_holder.get(&super::owner(&effect).holder) {
            listener.on_effect(effect, output);
        }
    }
}
