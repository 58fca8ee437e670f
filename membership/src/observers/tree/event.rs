//! The tree's inputs and outputs.

use crate::observers::roster::Roster;
use crate::observers::wire::{EncodedTransition, TreeAck, TreeHeartbeat};
use base::{Incarnation, NodeId, Time};
use std::collections::BTreeSet;
use std::sync::Arc;

/// An input to the tree.
#[derive(Clone, Debug)]
pub enum Event {
    /// A timer tick.
    Tick,
    /// A heartbeat from a parent.
    Beat {
        /// The parent.
        from: NodeId,
        /// The received heartbeat.
        beat: TreeHeartbeat,
    },
    /// An acknowledgement from a child.
    Ack {
        /// The child.
        from: NodeId,
        /// The received acknowledgement.
        ack: TreeAck,
    },
    /// A new view is committed, or a transition was applied.
    Roster(Arc<Roster>),
    /// This node is the master of this term, or no longer master. A master that has lost its quorum must get this event at once.
    Lead(Option<u64>),
    /// On the master: these incarnations are proposed DOWN, so their leases are not renewed in this term.
    Doomed(Vec<(NodeId, Incarnation)>),
    /// On the master: replaces the set of nodes whose leases are withheld, in addition to those proposed DOWN.
    Withhold(BTreeSet<NodeId>),
    /// On the master: this transition is committed. Its roster comes as a separate event.
    Transition(EncodedTransition),
}

/// An output of the tree.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a heartbeat to a child.
    Beat {
        /// The child.
        to: NodeId,
        /// The heartbeat to send.
        beat: TreeHeartbeat,
    },
    /// Send an acknowledgement to a parent.
    Ack {
        /// The parent.
        to: NodeId,
        /// The acknowledgement to send.
        ack: TreeAck,
    },
    /// Apply this transition to the table, then pass the resulting roster as [`Event::Roster`].
    Apply(EncodedTransition),
    /// This node's lease is renewed until this time.
    Lease(Time),
    /// On the master: a round is closed.
    Round {
        /// When the round's last acknowledgement arrived.
        at: Time,
        /// The nodes that did not acknowledge it.
        unheard: Vec<NodeId>,
    },
    /// The tree cannot supply the view of this epoch, so the table must be requested.
    Behind(u64),
}
