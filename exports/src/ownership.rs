//! Decides what one node does about an export. Pure. Each change of the record is a compare-and-set.

#[cfg(test)]
mod sim;

use crate::record::{Entry, Kind, Ownership};
use base::{Incarnation, NodeId};
use membership::{Node, NodeState, View};

/// The turns that a node gets to accept an offer.
const OFFER_TURNS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Duty {
    None,
    Serve,
    /// Write this into the record, unless it changes within `turns`, which give preferred nodes their chance.
    Propose {
        owner: Ownership,
        turns: u32,
    },
    /// Unmount the storage, and then write this into the record.
    HandOver(Ownership),
}

#[derive(Clone, Copy)]
pub struct Candidate {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// It is stopping, or cannot mount the storage.
    pub declines: bool,
}

impl Ownership {
    /// The record after `ssi export move`. Naming the owner cancels a move.
    pub fn moved_to(self, node: u32) -> Ownership {
        match self.incarnation {
            0 => Ownership { node, ..self },
            _ => Ownership { successor: if node == self.node { 0 } else { node }, ..self },
        }
    }
}

/// The live nodes that may own the export, the preferred ones first.
pub fn candidates<'a>(entry: &Entry, view: &'a View) -> Vec<&'a Node> {
    let mut nodes: Vec<_> = match &entry.definition.nodes[..] {
        [] => view.nodes.iter().collect(),
        named => named.iter().filter_map(|node| view.node(NodeId(*node))).collect(),
    };
    nodes.retain(|node| node.is_alive() && entry.definition.can_move());
    nodes.sort_by_key(|node| (node.state() != NodeState::Up, node.id != entry.owner.successor, node.drained));
    nodes
}

/// True if the owner can no longer write to the storage. A volume refuses a DOWN node by itself.
pub fn is_lost(entry: &Entry, view: &View) -> bool {
    match view.node(NodeId(entry.owner.node)) {
        None => entry.owner.node <= view.last_id,
        Some(node) if node.is_alive() || node.incarnation < entry.owner.incarnation => false,
        Some(node) => {
            entry.owner.incarnation == 0
                || entry.definition.kind() != Kind::Device
                || node.state() == NodeState::Fenced
        }
    }
}

pub fn duty(entry: &Entry, view: &View, me: Candidate) -> Duty {
    let (owner, is_named) = (entry.owner, entry.owner.node == me.node.0);
    if !entry.definition.can_move() {
        return if is_named { Duty::Serve } else { Duty::None };
    }
    let nodes = candidates(entry, view);
    let rank = nodes.iter().position(|node| node.node_id() == me.node);
    let claim = |turns| Duty::Propose {
        owner: Ownership { node: me.node.0, incarnation: me.incarnation.0, successor: 0 },
        turns,
    };
    if is_named && owner.incarnation == me.incarnation.0 {
        return match owner.successor {
            // The intent is recorded first, or a restarted daemon could serve again while its offer is still on the way.
            0 if me.declines => {
                let successor = rank.map_or(owner.node, |rank| nodes[(rank + 1) % nodes.len()].id);
                Duty::Propose { owner: Ownership { successor, ..owner }, turns: 0 }
            }
            0 => Duty::Serve,
            node => Duty::HandOver(Ownership { node, ..Ownership::default() }),
        };
    }
    match rank.filter(|_| !me.declines).map(|rank| rank as u32) {
        // An earlier incarnation's mount is gone, or is in this same kernel.
        Some(_) if is_named && owner.incarnation < me.incarnation.0 => claim(0),
        Some(rank) if is_lost(entry, view) => claim(rank),
        Some(rank) if owner.incarnation == 0 => claim(OFFER_TURNS + rank),
        _ => Duty::None,
    }
}
