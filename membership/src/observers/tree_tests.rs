//! Tests of the tree's leases, silent nodes and transitions, with instant delivery and manual time.

use super::*;
use base::{Epoch, Incarnation};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);
const MASTER: NodeId = NodeId(1);

fn roster(epoch: u64, size: u32, without: &[u32]) -> Arc<Roster> {
    let alive = (1..=size).filter(|id| !without.contains(id)).map(|id| (NodeId(id), Incarnation(1)));
    Arc::new(Roster::new(Epoch(epoch), MASTER, alive, &ObserverTimings::default()))
}

fn transition(after: u64, epoch: u64) -> EncodedTransition {
    EncodedTransition { after, epoch, body: format!("{epoch}").into_bytes().into() }
}

struct Harness {
    trees: BTreeMap<NodeId, Tree>,
    now: Time,
    rosters: BTreeMap<u64, Arc<Roster>>,
    /// Nodes that neither receive nor send.
    dead: BTreeSet<NodeId>,
    rounds: Vec<Vec<NodeId>>,
    applied: BTreeMap<NodeId, Vec<u64>>,
    behind: Vec<(NodeId, u64)>,
    messages: u32,
}

impl Harness {
    fn new(size: u32) -> Harness {
        let first = roster(1, size, &[]);
        let start = Time(0) + MS * 10_000;
        let mut harness = Harness {
            trees: (1..=size)
                .map(|id| (NodeId(id), Tree::new(NodeId(id), ObserverTimings::default())))
                .collect(),
            now: start,
            rosters: [(1, first.clone())].into(),
            dead: BTreeSet::new(),
            rounds: Vec::new(),
            applied: BTreeMap::new(),
            behind: Vec::new(),
            messages: 0,
        };
        for id in (1..=size).map(NodeId) {
            harness.deliver(id, Event::Roster(first.clone()));
        }
        harness.deliver(MASTER, Event::Lead(Some(1)));
        harness
    }

    /// Delivers an event to a node, and all resulting messages, at once.
    fn deliver(&mut self, id: NodeId, event: Event) {
        let mut open = vec![(id, event)];
        while let Some((id, event)) = open.pop() {
            let mut effects = Vec::new();
            self.trees.get_mut(&id).unwrap().handle(self.now, event, &mut effects);
            for effect in effects {
                let (to, event) = match effect {
                    Effect::Beat { to, beat: heartbeat } => (to, Event::Beat { from: id, beat: heartbeat }),
                    Effect::Ack { to, ack } => (to, Event::Ack { from: id, ack }),
                    Effect::Apply(transition) => {
                        self.applied.entry(id).or_default().push(transition.epoch);
                        (id, Event::Roster(self.rosters[&transition.epoch].clone()))
                    }
                    Effect::Round { unheard, .. } => {
                        self.rounds.push(unheard);
                        continue;
                    }
                    Effect::Behind(epoch) => {
                        self.behind.push((id, epoch));
                        continue;
                    }
                    Effect::Lease(_) => continue,
                };
                self.messages += u32::from(to != id);
                if to == id || !self.dead.contains(&to) && !self.dead.contains(&id) {
                    open.push((to, event));
                }
            }
        }
    }

    fn run(&mut self, ms: u32) {
        for _ in 0..ms / 25 {
            self.now = self.now + MS * 25;
            for id in self.trees.keys().copied().collect::<Vec<_>>() {
                self.deliver(id, Event::Tick);
            }
        }
    }

    fn commit(&mut self, after: u64, next: Arc<Roster>) {
        let epoch = next.epoch.0;
        self.rosters.insert(epoch, next.clone());
        self.deliver(MASTER, Event::Transition(transition(after, epoch)));
        self.deliver(MASTER, Event::Roster(next));
    }

    fn leased(&self, id: u32) -> bool {
        self.trees[&NodeId(id)].lease_until() > self.now
    }

    fn epoch(&self, id: u32) -> u64 {
        self.trees[&NodeId(id)].epoch
    }
}

#[test]
fn all_have_leases_by_two_messages_a_node_and_round() {
    let mut harness = Harness::new(200);
    harness.run(800);
    assert!((2..=200).all(|id| harness.leased(id)));
    assert!(harness.rounds.iter().all(Vec::is_empty) && harness.rounds.len() >= 2);
    let before = harness.messages;
    harness.run(400);
    assert_eq!(harness.messages - before, 2 * 199);
    assert_eq!(harness.trees[&MASTER].spread(), Some((1, true)));
}

#[test]
fn who_is_silent_is_told_and_its_part_is_not_lost() {
    let mut harness = Harness::new(200);
    harness.run(800);
    // The master's first child has a span of about 25 nodes.
    let leader = branch::parts(&harness.rosters[&1], WHOLE, None, 8)[0].0;
    harness.dead.insert(leader);
    harness.run(2_000);
    assert_eq!(harness.rounds.last().unwrap(), &[leader]);
    assert!((2..=200).all(|id| harness.leased(id) != (NodeId(id) == leader)));
    assert_eq!(harness.trees[&MASTER].silent().collect::<Vec<_>>(), [leader]);
    harness.dead.clear();
    harness.run(1_200);
    assert!((2..=200).all(|id| harness.leased(id)), "it is asked in each round, and is back at once");
}

#[test]
fn a_transition_reaches_all_at_once_and_in_order() {
    let mut harness = Harness::new(100);
    harness.run(500);
    harness.commit(1, roster(2, 100, &[50]));
    assert!((2..=100).all(|id| id == 50 || harness.epoch(id) == 2), "without waiting for the next round");
    harness.commit(2, roster(3, 100, &[50, 60]));
    harness.run(50);
    assert!((2..=100).all(|id| [50, 60].contains(&id) || harness.applied[&NodeId(id)] == [2, 3]));
    assert_eq!(harness.trees[&MASTER].spread(), Some((3, true)));
}

#[test]
fn who_missed_transitions_gets_them_from_its_parent() {
    let mut harness = Harness::new(100);
    harness.run(500);
    let late = NodeId(50);
    harness.dead.insert(late);
    for epoch in 2..=4 {
        harness.commit(epoch - 1, roster(epoch, 100, &[60]));
        harness.run(500);
    }
    harness.dead.clear();
    harness.run(800);
    assert_eq!(harness.applied[&late], [2, 3, 4]);
    assert!(harness.behind.is_empty());
}

#[test]
fn who_missed_more_than_is_kept_is_told_to_ask_for_the_table() {
    let mut harness = Harness::new(40);
    harness.run(500);
    let late = NodeId(20);
    harness.dead.insert(late);
    let last = TRANSITIONS_MAX as u64 + 10;
    for epoch in 2..=last {
        harness.commit(epoch - 1, roster(epoch, 40, &[]));
        harness.run(200);
    }
    harness.dead.clear();
    harness.run(1_200);
    assert!(harness.behind.contains(&(late, last)), "{:?}", harness.behind);
    harness.deliver(late, Event::Roster(harness.rosters[&last].clone()));
    harness.behind.clear();
    harness.run(1_200);
    assert!(harness.behind.is_empty() && harness.leased(20));
}

#[test]
fn a_master_that_is_master_no_more_renews_nothing() {
    let mut harness = Harness::new(40);
    harness.run(800);
    harness.deliver(MASTER, Event::Lead(None));
    let rounds = harness.rounds.len();
    harness.run(1_400);
    assert_eq!(harness.rounds.len(), rounds);
    assert!((2..=40).all(|id| !harness.leased(id)));
}

#[test]
fn a_beat_of_an_earlier_term_or_round_renews_nothing() {
    let mut harness = Harness::new(3);
    harness.run(800);
    let until = harness.trees[&NodeId(2)].lease_until();
    let old = |term, round| TreeHeartbeat {
        term,
        round,
        epoch: 1,
        heard: round,
        span: Some(WHOLE),
        ..TreeHeartbeat::default()
    };
    for heartbeat in [old(0, 99), old(1, 1)] {
        harness.deliver(NodeId(2), Event::Beat { from: NodeId(3), beat: heartbeat });
    }
    assert_eq!(harness.trees[&NodeId(2)].lease_until(), until);
    // A later term is accepted, but renews no lease for a round that this node did not acknowledge.
    harness.deliver(NodeId(2), Event::Beat { from: NodeId(3), beat: old(2, 1) });
    assert_eq!(harness.trees[&NodeId(2)].lease_until(), until);
}

#[test]
fn who_does_not_know_the_view_of_a_beat_vouches_for_nobody_but_itself() {
    let mut harness = Harness::new(40);
    harness.run(800);
    let leader = branch::parts(&harness.rosters[&1], WHOLE, None, 8)[0].0;
    let heartbeat =
        TreeHeartbeat { term: 1, round: 99, epoch: 7, span: Some(WHOLE), ..TreeHeartbeat::default() };
    let mut effects = Vec::new();
    harness.trees.get_mut(&leader).unwrap().handle(
        harness.now,
        Event::Beat { from: MASTER, beat: heartbeat },
        &mut effects,
    );
    harness.trees.get_mut(&leader).unwrap().handle(harness.now + MS * 25, Event::Tick, &mut effects);
    let acks = effects.iter().filter_map(|effect| match effect {
        Effect::Ack { ack, .. } => Some(ack),
        _ => None,
    });
    let missing: Vec<_> = acks.map(|ack| branch::members(&harness.rosters[&1], &ack.missing)).collect();
    assert_eq!(missing.len(), 1);
    assert_eq!(missing[0].len(), 38, "all but itself (and the master, which is no member)");
    assert!(!missing[0].contains(&leader));
}

mod garbage {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// No message from another node makes the tree panic, or renew a lease wrongly.
        #[test]
        fn any_messages_are_taken(said in prop::collection::vec((1u32..30, 0u64..4, 0u64..6, any::<u64>(), any::<Option<u64>>(), any::<bool>()), 0..60)) {
            let mut tree = Tree::new(NodeId(5), ObserverTimings::default());
            let mut now = Time(0) + MS * 10_000;
            tree.handle(now, Event::Roster(roster(1, 30, &[])), &mut Vec::new());
            for (from, term, round, low, high, up) in said {
                now = now + MS * 25;
                let span = crate::observers::wire::HashRange { low, high };
                let from = NodeId(from);
                let event = if up {
                    Event::Ack { from, ack: TreeAck { term, round, epoch: 1, oldest: 1, complete: up, missing: vec![span] } }
                } else {
                    let transitions = vec![transition(round, term)];
                    Event::Beat { from, beat: TreeHeartbeat { term, round, epoch: 1, span: Some(span), heard: 0, unheard: vec![], transitions, master: 1 } }
                };
                tree.handle(now, event, &mut Vec::new());
                tree.handle(now, Event::Tick, &mut Vec::new());
                prop_assert_eq!(tree.lease_until(), Time(0), "nothing was heard of");
            }
        }
    }
}

#[test]
fn a_restarted_daemon_takes_no_lease_for_a_round_that_its_predecessor_may_have_answered() {
    let mut tree = Tree::new(NodeId(2), ObserverTimings::default());
    tree.accept_leases_from(2);
    tree.handle(Time(1), Event::Roster(roster(2, 3, &[])), &mut Vec::new());
    let at = |round: u64| Time(0) + MS * 300 * round as u32;
    let leases = [(7, 1), (8, 2), (9, 2)].map(|(round, epoch)| {
        let heartbeat = TreeHeartbeat {
            term: 1,
            round,
            epoch,
            heard: round - 1,
            master: MASTER.0,
            ..TreeHeartbeat::default()
        };
        tree.handle(at(round), Event::Beat { from: MASTER, beat: heartbeat }, &mut Vec::new());
        tree.lease_until()
    });
    assert_eq!(leases, [Time(0), Time(0), at(8) + ObserverTimings::default().lease]);
}
