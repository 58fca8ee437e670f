//! A node misses both the start and the end of another.

use super::manual_cluster::{ManualCluster, ONE, THREE, TWO};
use crate::node::{CanaryBug, Event, Member, MemberState};
use crate::runtime::missed_views::required;
use crate::{Lockspace, Mode};
use base::{Epoch, Incarnation, NodeId, Time};

fn view(era: u64, live: &[u32]) -> (Epoch, Vec<Member>) {
    let member =
        |&node| Member { node: NodeId(node), life: Incarnation(1), state: MemberState::Alive, speaks: 0 };
    (Epoch(era), live.iter().map(member).collect())
}

/// Node 2 masters a tree and holds it in EX. While it lags, the tree's partition goes from node 1 to node 4 and back, and node 3
/// dies. Returns whether node 1 gets EX before node 2 unlocks, and whether it has it afterwards.
fn rival_is_granted(replays: bool) -> (bool, bool) {
    let views = [view(2, &[1, 2, 3, 4]), view(3, &[1, 2])];
    let event = |(epoch, members)| Event::View { epoch, members };
    let mut stage = ManualCluster::new(CanaryBug::None);
    let mut ahead = stage.nodes[&ONE].clone();
    ahead.handle(Time(1), event(views[0].clone()), &mut Vec::new());
    let (key, held) = stage.tree_in(Lockspace(1), TWO, |stage, key| {
        stage.nodes[&ONE].directory_of(key) == Some(ONE) && ahead.directory_of(key) == Some(NodeId(4))
    });
    let converted = stage.convert(TWO, held.lock, Mode::EX, 0);
    assert!(stage.grant(converted).is_some());
    [THREE, NodeId(4)].into_iter().for_each(|node| stage.dies(node, false));
    views.iter().for_each(|view| stage.apply(ONE, event(view.clone())));
    if replays {
        for view in required(view(1, &[1, 2, 3]), views.iter().cloned()) {
            stage.apply(TWO, event(view));
        }
    }
    stage.apply(TWO, event(views[1].clone()));
    let rival = stage.request(ONE, key, Mode::EX);
    stage.settle();
    let before = stage.grant(rival).is_some();
    stage.unlock(TWO, held.lock, 0);
    stage.settle();
    (before, stage.grant(rival).is_some())
}

#[test]
fn a_partition_that_left_and_returned_keeps_its_masters() {
    assert_eq!(rival_is_granted(true), (false, true));
    assert_eq!(rival_is_granted(false), (true, true), "the scenario needs no replay");
}
