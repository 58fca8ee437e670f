use super::*;
use membership::command::{DaemonRun, DaemonRuns, NodeIncarnation};
use membership::{Command, Node, NodeState, Operation, Table};

fn row(id: u32, incarnation: u64, state: NodeState) -> Node {
    Node {
        id,
        name: format!("node{id}"),
        control_address: format!("127.0.0.{id}:1"),
        data_address: format!("127.0.0.{id}:2"),
        cpus: 1,
        incarnation,
        state: state as i32,
        ..Node::default()
    }
}

fn start(node: u32) -> Operation {
    Operation::Rise(row(node, 1, NodeState::Up))
}

fn end(node: u32) -> Operation {
    Operation::Leave(NodeIncarnation { node, life: 1 })
}

fn restart(node: u32) -> Operation {
    let run = DaemonRun { life: NodeIncarnation { node, life: 1 }, daemon: 7, lock_version: 0 };
    Operation::Run(DaemonRuns { runs: vec![run] })
}

/// The eras to replay after `operations`, which follow view 10. In it nodes 1 to 3 are UP, and 4 to 63 have never started.
fn replayed(
    operations: impl IntoIterator<Item = Operation>,
    has_history: bool,
) -> Result<Vec<u64>, HistoryError> {
    let node = |id| if id <= 3 { row(id, 1, NodeState::Up) } else { row(id, 0, NodeState::Down) };
    let last = View { epoch: 10, era: 10, nodes: (1..=63).map(node).collect(), ..View::default() };
    let mut table = Table::from_view(last.clone());
    for (number, operation) in (11..).zip(operations) {
        assert_eq!(table.apply(&Command { at_ms: 0, act: Some(operation) }).number, number);
    }
    let history = History::new(if has_history { table } else { Table::from_view(table.view().clone()) });
    Ok(between(&history, &last, &history.view())?.iter().map(|(era, _)| era.0).collect())
}

#[test]
fn a_second_change_of_a_node_does_not_hide_the_first() {
    assert_eq!(replayed([start(4), end(4)], true), Ok(vec![11]));
    assert_eq!(replayed([start(4), start(5), end(4), end(2)], true), Ok(vec![12]));
    assert_eq!(replayed([start(4), end(4), Operation::Remove(4)], true), Ok(vec![11, 12]));
    assert_eq!(replayed([end(2), Operation::Rise(row(2, 2, NodeState::Up))], true), Ok(vec![11]));
}

#[test]
fn a_restart_keeps_its_era() {
    assert_eq!(replayed([start(4), restart(2), start(5)], true), Ok(vec![12]));
    assert_eq!(replayed([restart(2), Operation::WantVoters(5)], true), Ok(vec![]));
}

#[test]
fn nodes_that_start_or_end_together_cost_one_recovery() {
    assert_eq!(replayed((4..=63).map(start).chain([end(2), end(3)]), true), Ok(vec![]));
}

#[test]
fn lost_transitions_are_an_error_if_they_may_hide_a_change() {
    assert_eq!(replayed([start(4), end(4)], false), Err(HistoryError::TooOld { oldest: 13 }));
    assert_eq!(replayed([start(4)], false), Ok(vec![]));
    assert_eq!(replayed([3, 5].map(Operation::WantVoters), false), Ok(vec![]));
}
