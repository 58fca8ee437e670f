//! A node from before a recovery greets the recovered cluster.

use super::fixtures::row;
use crate::core::{Config, Effect, Event, StoredState};
use crate::{Core, Node, NodeState, RequestId, Table, Timings, View};
use base::{NodeId, Time};
use replog::{DiskId, Member, RecoveredState};

const RECOVERED_EPOCH: u64 = 5 + (1 << 20);

fn start(id: u32, epoch: u64) -> Core {
    let nodes = [1, 2].map(|id| Node { incarnation: 1, state: NodeState::Down.into(), ..row(id) }).into();
    let table = Table::from_view(View { epoch, master: 1, voters: vec![1], nodes, ..View::default() });
    let config = Config {
        row: Node { incarnation: 2, ..row(id) },
        daemon: 1,
        timings: Timings::default(),
        member: Member { node: NodeId(id), disk: DiskId(id.into()) },
        fencing: false,
        snapshot_after_bytes: 1 << 20,
    };
    Core::new(Time(1), config, StoredState { log: RecoveredState::default(), table }, 0)
}

#[test]
fn only_a_node_that_has_followed_is_expected_back() {
    for (epoch, has_followed) in [(5, false), (RECOVERED_EPOCH, true)] {
        let mut sent = start(2, epoch).handle(Time(2), Event::Tick { wall_ms: 0 }).into_iter();
        let hello = sent.find_map(|effect| match effect {
            Effect::Ask { request, .. } => {
                Some(Event::Request { id: RequestId(1), from: NodeId(2), request })
            }
            _ => None,
        });
        let effects = start(1, RECOVERED_EPOCH).handle(Time(3), hello.unwrap());
        assert_eq!(effects.iter().any(|effect| matches!(effect, Effect::Reach(_))), has_followed);
    }
}
