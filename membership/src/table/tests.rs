//! Tests of the table: transitions are numbered without gaps and can be undone, and updates reproduce the same view.

use super::*;
use crate::command::{
    Drain, FenceReport, IncarnationList, NodeIncarnation, Rename, ReturnPids, SetLimitShare, SetUserLimit,
    TokenJoin,
};
use crate::token::{Ticket, TicketId};
use crate::wire::Node;
use proptest::prelude::*;

fn machine(n: u16) -> Node {
    Node {
        name: format!("n{n}"),
        control_address: format!("127.0.0.1:{}", 1000 + n),
        data_address: format!("127.0.0.1:{}", 3000 + n),
        cpus: 1,
        ..Node::default()
    }
}

fn command(operation: Operation) -> Command {
    Command { at_ms: 7, act: Some(operation) }
}

fn ticket(id: u8, expires: u64, uses: u32) -> Ticket {
    Ticket::new(TicketId([id; 16]), expires, uses)
}

/// Machine `n` joins with ticket `id`; its proof is assumed to be checked.
fn entering(id: u8, n: u8) -> Operation {
    let row = machine(n.into()).encode_to_vec();
    Operation::Enter(TokenJoin { row, ticket: vec![id; 16], machine: vec![n; 16], proof: Vec::new() })
}

fn at_second(seconds: u64, operation: Operation) -> Command {
    Command { at_ms: seconds * 1_000, act: Some(operation) }
}

#[test]
fn a_ticket_is_spent_by_the_transition_that_adds_the_row_and_once() {
    let mut table = founded_table();
    let outcome = table.apply(&at_second(100, Operation::Ticket(ticket(1, 200, 1))));
    assert_eq!((outcome.number, outcome.node, outcome.refused.as_str()), (2, 0, ""));
    assert_eq!(table.transition(2).unwrap().changes[0].kind(), ChangeKind::Invited);
    let joined = table.apply(&at_second(110, entering(1, 2)));
    assert_eq!((joined.number, joined.node), (3, 2));
    let step = table.transition(3).unwrap();
    assert_eq!((step.changes.len(), step.tickets.len()), (1, 1));
    assert_eq!((step.changes[0].kind(), step.changes[0].node), (ChangeKind::Joined, 2));
    // A retry after a lost reply gives the same node. A second machine is refused.
    assert_eq!(table.apply(&at_second(120, entering(1, 2))), joined);
    let second = table.apply(&at_second(120, entering(1, 3)));
    assert!(second.refused.contains("used already") && second.number == 3, "{second:?}");
    assert_eq!(table.view().nodes.len(), 2);
    table.apply(&at_second(130, Operation::Remove(2)));
    let again = table.apply(&at_second(140, entering(1, 2)));
    assert!(again.refused.contains("since been removed"), "{again:?}");
}

#[test]
fn a_ticket_that_was_taken_back_lets_nobody_in_and_can_be_taken_back_once() {
    let mut table = founded_table();
    table.apply(&at_second(100, Operation::Ticket(ticket(1, 200, 2))));
    assert_eq!(table.apply(&at_second(100, entering(1, 7))).refused, "");
    assert_eq!(table.apply(&at_second(100, Operation::Revoke(vec![1; 16]))).refused, "");
    assert!(table.view().tickets.tickets.is_empty());
    let nodes = table.view().nodes.len();
    // The revoked ticket admits neither a new machine nor the one that used it, which stays in the table.
    for machine in [7, 8] {
        assert!(!table.apply(&at_second(100, entering(1, machine))).refused.is_empty());
    }
    assert_eq!(table.view().nodes.len(), nodes);
    for id in [vec![1; 16], vec![1; 15]] {
        assert!(!table.apply(&at_second(100, Operation::Revoke(id))).refused.is_empty());
    }
}

#[test]
fn a_ticket_that_has_expired_lets_nobody_in_and_is_forgotten() {
    let mut table = founded_table();
    table.apply(&at_second(100, Operation::Ticket(ticket(1, 200, 1))));
    table.apply(&at_second(100, Operation::Ticket(ticket(2, 900, 2))));
    assert!(table.apply(&at_second(200, entering(1, 2))).refused.contains("expired"));
    assert!(table.apply(&at_second(200, entering(7, 2))).refused.contains("not known"));
    assert!(table.apply(&at_second(200, Operation::Ticket(ticket(3, 100, 1)))).refused.contains("expired"));
    assert_eq!(table.view().tickets.tickets.len(), 2);
    assert_eq!(table.apply(&at_second(200, entering(2, 2))).node, 2);
    assert_eq!(table.view().tickets.tickets.len(), 1, "the expired one is gone");
    // A join that is refused does not spend a use of the ticket.
    let mut taken = machine(1);
    taken.control_address = "nowhere".into();
    let row = taken.encode_to_vec();
    let enter = TokenJoin { row, ticket: vec![2; 16], machine: vec![9; 16], proof: Vec::new() };
    assert!(table.apply(&at_second(210, Operation::Enter(enter))).refused.contains("not a valid ip:port"));
    assert_eq!(table.apply(&at_second(220, entering(2, 3))).node, 3);
}

fn founded_table() -> Table {
    let mut table = Table::default();
    let view = initial_view("blue", &machine(1), 16_384);
    assert_eq!(table.apply(&command(Operation::Found(view.clone()))).refused, "");
    assert_eq!(table.view(), &view);
    table
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let life = (1..6u32, 1..4u64).prop_map(|(node, life)| NodeIncarnation { node, life });
    let incarnations = prop::collection::vec(life.clone(), 0..4)
        .prop_map(|incarnations| IncarnationList { lives: incarnations, why: "silent".into() });
    prop_oneof![
        (1..6u16).prop_map(|n| Operation::Join(machine(n))),
        (1..6u32, 1..5u64).prop_map(|(id, incarnation)| Operation::Rise(Node {
            id,
            incarnation,
            ..machine(id as u16)
        })),
        incarnations.clone().prop_map(Operation::Stall),
        incarnations.clone().prop_map(Operation::Recover),
        incarnations.prop_map(Operation::Down),
        (life.clone(), any::<bool>()).prop_map(|(life, done)| fencing(life, done, "fence_x")),
        life.clone().prop_map(Operation::TakePids),
        life.clone().prop_map(Operation::TakeObjects),
        (life.clone(), 4_090u32..4_096)
            .prop_map(|(life, block)| Operation::ReturnPids(ReturnPids { life, block })),
        (life.clone(), 0..50u32).prop_map(|(life, processes)| Operation::HoldShare(SetLimitShare {
            life,
            uid: 7,
            processes
        })),
        (0..50u32).prop_map(|processes| Operation::LimitUser(SetUserLimit { uid: 7, processes })),
        life.prop_map(Operation::Leave),
        (1..6u32).prop_map(Operation::Remove),
        (1..6u32, 1..9u32).prop_map(|(node, n)| Operation::Rename(Rename { node, name: format!("n{n}") })),
        (1..6u32, any::<bool>()).prop_map(|(node, drained)| Operation::Drain(Drain { node, drained })),
        (0..9u32).prop_map(Operation::WantVoters),
        (1..6u32).prop_map(Operation::Reign),
        (0..4u8, 1..20u64, 0..3u32)
            .prop_map(|(id, expires, uses)| Operation::Ticket(ticket(id, expires, uses))),
        (0..4u8, 0..6u8).prop_map(|(id, machine)| entering(id, machine)),
    ]
}

#[test]
fn a_refused_command_and_one_that_changes_nothing_make_no_transition() {
    let mut table = founded_table();
    let outcome = table.apply(&command(Operation::Remove(9)));
    assert!(outcome.refused.contains("no node 9") && outcome.number == 1, "{outcome:?}");
    assert_eq!(table.apply(&command(Operation::Reign(1))).number, 1);
    assert_eq!(table.apply(&command(Operation::Reign(2))).number, 2);
    assert_eq!(table.transition(2).unwrap().changes[0].kind(), ChangeKind::Master);
}

#[test]
fn several_lives_that_end_together_are_one_transition() {
    let mut table = founded_table();
    for n in 2..=4 {
        table.apply(&command(Operation::Join(machine(n))));
        let row = Node { id: n.into(), incarnation: 5, ..machine(n) };
        table.apply(&command(Operation::Rise(row)));
    }
    let incarnations = (2..=4).map(|node| NodeIncarnation { node, life: 5 }).collect();
    let before = table.view().epoch;
    let outcome =
        table.apply(&command(Operation::Down(IncarnationList { lives: incarnations, why: "silent".into() })));
    assert_eq!(outcome.number, before + 1);
    let step = table.transition(before + 1).unwrap();
    assert_eq!(step.changes.len(), 3);
    assert!(step.changes.iter().all(|change| change.from() == Some(NodeState::Up)
        && change.to() == Some(NodeState::Down)
        && change.kind() == ChangeKind::Down));
    // A DOWN incarnation stays DOWN, and only a DOWN one can be fenced.
    table.apply(&command(Operation::Recover(IncarnationList {
        lives: vec![NodeIncarnation { node: 2, life: 5 }],
        why: String::new(),
    })));
    table.apply(&command(Operation::Rise(Node { id: 2, incarnation: 5, ..machine(2) })));
    assert_eq!(table.view().nodes[1].state(), NodeState::Down);
    table.apply(&command(fencing(NodeIncarnation { node: 2, life: 5 }, true, "fence_x")));
    assert_eq!(table.view().nodes[1].state(), NodeState::Fenced);
}

fn fencing(incarnation: NodeIncarnation, done: bool, by: &str) -> Operation {
    let (status, said) = (Some(i32::from(!done)), if done { "" } else { "no such plug" });
    Operation::Fenced(FenceReport { life: Some(incarnation), done, said: said.into(), by: by.into(), status })
}

#[test]
fn a_fencing_that_fails_is_written_down_once_and_so_is_the_one_that_succeeds() {
    let mut table = founded_table();
    table.apply(&command(Operation::Join(machine(2))));
    let (incarnation, row) =
        (NodeIncarnation { node: 2, life: 5 }, Node { id: 2, incarnation: 5, ..machine(2) });
    table.apply(&command(Operation::Rise(row)));
    let before = table.view().epoch;
    table.apply(&command(fencing(incarnation, false, "fence_x")));
    assert_eq!(table.view().epoch, before, "who lives is not fenced");
    table
        .apply(&command(Operation::Down(IncarnationList { lives: vec![incarnation], why: "silent".into() })));
    for at in [100, 200] {
        table.apply(&at_second(at, fencing(incarnation, false, "fence_x")));
        assert_eq!(table.view().epoch, before + 2, "the same failure again is nothing new");
    }
    let step = table.transition(before + 2).unwrap();
    assert_eq!(
        (step.changes[0].kind(), step.changes[0].to()),
        (ChangeKind::NotFenced, Some(NodeState::Down))
    );
    assert_eq!(step.changes[0].why, "by fence_x, exit code 1: no such plug");
    table.apply(&at_second(300, fencing(incarnation, true, "fence_y")));
    let row = table.view().nodes[1].clone();
    let result = row.fencing.clone().unwrap();
    assert_eq!((row.state(), result.done, result.at_ms), (NodeState::Fenced, true, 300_000));
    assert_eq!((result.by.as_str(), result.status, result.life), ("fence_y", Some(0), 5));
    // The next incarnation is UP, and keeps the fencing result of the last.
    table.apply(&command(Operation::Rise(Node { id: 2, incarnation: 6, ..machine(2) })));
    assert_eq!(table.view().nodes[1].fencing, Some(result));
    assert_eq!(table.view().nodes[1].state(), NodeState::Up);
}

#[test]
fn what_is_granted_is_told_and_a_life_that_left_is_known_to_have() {
    let mut table = founded_table();
    let incarnation = NodeIncarnation { node: 1, life: 5 };
    assert!(table.apply(&command(Operation::TakePids(incarnation))).refused.contains("has ended"));
    table.apply(&command(Operation::Rise(Node { id: 1, incarnation: 5, ..machine(1) })));
    let outcome = table.apply(&command(Operation::TakePids(incarnation)));
    assert_eq!((outcome.node, outcome.granted), (1, 4_095));
    let step = table.transition(outcome.number).unwrap();
    assert_eq!(
        (step.changes[0].kind(), step.changes[0].why.as_str()),
        (ChangeKind::Ranges, "takes pids 4193280-4194303")
    );
    table.apply(&command(Operation::ReturnPids(ReturnPids { life: incarnation, block: 4_095 })));
    assert!(table.view().ranges.pids.is_empty());
    assert_eq!(table.apply(&command(Operation::TakeObjects(incarnation))).granted, 1);
    table.apply(&command(Operation::Leave(incarnation)));
    assert!(table.view().nodes[0].left);
    table.apply(&command(Operation::Rise(Node { id: 1, incarnation: 6, ..machine(1) })));
    assert!(!table.view().nodes[0].left);
}

#[test]
fn the_share_of_a_dead_node_is_free_again() {
    let mut table = founded_table();
    let incarnation = NodeIncarnation { node: 1, life: 5 };
    table.apply(&command(Operation::LimitUser(SetUserLimit { uid: 7, processes: 9 })));
    let hold =
        |processes| command(Operation::HoldShare(SetLimitShare { life: incarnation, uid: 7, processes }));
    assert!(table.apply(&hold(4)).refused.contains("has ended"));
    table.apply(&command(Operation::Rise(Node { id: 1, incarnation: 5, ..machine(1) })));
    assert_eq!((table.apply(&hold(4)).granted, table.view().quotas.free(7)), (4, 5));
    assert_eq!(table.apply(&hold(20)).granted, 9);
    table
        .apply(&command(Operation::Down(IncarnationList { lives: vec![incarnation], why: "silent".into() })));
    assert_eq!(table.view().quotas.free(7), 9);
}

proptest! {
    #[test]
    fn numbers_have_no_holes_and_every_step_can_be_taken_back(acts in prop::collection::vec(any_operation(), 0..60)) {
        let mut table = founded_table();
        let mut views = vec![View::default(), table.view().clone()];
        for operation in acts {
            let before = table.view().clone();
            let outcome = table.apply(&command(operation));
            if table.view().epoch == before.epoch {
                prop_assert_eq!(table.view(), &before);
            } else {
                prop_assert_eq!(table.view().epoch, before.epoch + 1);
                prop_assert!(outcome.refused.is_empty());
                views.push(table.view().clone());
            }
        }
        for (epoch, view) in views.iter().enumerate() {
            prop_assert_eq!(table.view_at(epoch as u64), Some(view.clone()));
            let mut other = Table::from_view(view.clone());
            other.catch_up(&table);
            prop_assert_eq!(other.view(), table.view());
        }
        prop_assert_eq!(Table::decode(&table.encode(HISTORY_MAX)).unwrap(), table.clone());
        let short = Table::decode(&table.encode(2)).unwrap();
        prop_assert_eq!(short.view(), table.view());
        prop_assert_eq!(short.oldest(), table.oldest().max((table.view().epoch + 1).saturating_sub(2)));
    }

    #[test]
    fn garbage_is_an_error_or_a_table(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(table) = Table::decode(&bytes) {
            prop_assert_eq!(Table::decode(&table.encode(HISTORY_MAX)).unwrap(), table);
        }
    }
}
