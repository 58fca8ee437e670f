//! Converts a membership view into the lock manager's members.
//!
//! To the lock manager an incarnation is one run of `ssid` within one node incarnation, because a daemon's lock state dies with
//! it. Membership numbers both. Each view also carries its era ([`View::era`]), so a node that misses views still agrees with the
//! others about it.
//!
//! Invariant: the core sees no view before the first in which this run of the daemon is live.

use crate::node::{Member, MemberState};
use base::{Epoch, Incarnation, NodeId, Prng};
use membership::{Node, NodeState, View};

/// A node's incarnation as the lock manager sees it, which changes with every daemon restart.
pub fn lock_incarnation(row: &Node) -> Incarnation {
    // Mix the node incarnation and the daemon run into one number, which is only compared for equality.
    Incarnation(Prng::new(row.incarnation ^ row.daemon.rotate_left(32)).next_u64())
}

/// The membership era and members of a view.
pub type EraView = (Epoch, Vec<Member>);

/// Converts a view.
pub fn era_view(view: &View) -> EraView {
    let state = |row: &Node| match row.state() {
        NodeState::Up => MemberState::Alive,
        NodeState::Stalled => MemberState::Stalled,
        NodeState::Down => MemberState::Down,
        NodeState::Fenced => MemberState::Fenced,
    };
    let speaks = |row: &Node| u8::try_from(row.lock_version).unwrap_or(u8::MAX);
    let member = |row: &Node| Member {
        node: row.node_id(),
        life: lock_incarnation(row),
        state: state(row),
        speaks: speaks(row),
    };
    // A node that never joined has no locks.
    (view.era(), view.nodes.iter().filter(|row| row.incarnation > 0).map(member).collect())
}

/// Converts a view; `None` if this run of `me` is not live in it.
pub fn members(view: &View, me: NodeId, own: Incarnation) -> Option<EraView> {
    let (era, members) = era_view(view);
    let incarnations = |member: &Member| (member.node, member.life) == (me, own) && member.state.lives();
    members.iter().any(incarnations).then_some((era, members))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: u32, daemon: u64, state: NodeState) -> Node {
        Node { id, incarnation: 5, daemon, state: state as i32, ..Node::default() }
    }

    #[test]
    fn each_run_of_a_daemon_is_a_life() {
        let mut view = View {
            era: 7,
            nodes: vec![row(1, 1, NodeState::Up), row(2, 2, NodeState::Stalled)],
            ..View::default()
        };
        let own = lock_incarnation(&view.nodes[0]);
        let (era, seen) = members(&view, NodeId(1), own).unwrap();
        assert_eq!((era, seen.len()), (Epoch(7), 2));
        let states: Vec<MemberState> = seen.iter().map(|member| member.state).collect();
        assert_eq!(states, [MemberState::Alive, MemberState::Stalled]);
        view.nodes[0].daemon = 3;
        assert!(members(&view, NodeId(1), own).is_none(), "it speaks of another run");
        view.nodes[0] = row(1, 1, NodeState::Down);
        assert!(members(&view, NodeId(1), own).is_none(), "it is over");
    }
}
