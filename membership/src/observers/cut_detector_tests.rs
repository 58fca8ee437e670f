//! Tests of the cut detector: when alerts lead to one decision, and when to none.

use super::*;
use crate::observers::wire::Suspect;
use base::Epoch;
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);

struct Harness {
    cut: CutDetector,
    now: Time,
    roster: Arc<Roster>,
    sequence: u64,
    /// The nodes that acknowledge no rounds.
    mute: Vec<NodeId>,
    decisions: Vec<(Time, Vec<u32>)>,
}

fn roster(epoch: u64, without: &[NodeId]) -> Arc<Roster> {
    let alive = (1..=200).map(NodeId).filter(|node| !without.contains(node));
    let alive = alive.map(|node| (node, Incarnation(5)));
    Arc::new(Roster::new(Epoch(epoch), NodeId(1), alive, &ObserverTimings::default()))
}

impl Harness {
    fn new() -> Harness {
        let start = Time(0) + MS * 10_000;
        let mut cut = CutDetector::new(ObserverTimings::default(), start, start);
        let roster = roster(1, &[]);
        cut.handle(start, Event::Roster(roster.clone()), &mut Vec::new());
        Harness { cut, now: start, roster, sequence: 0, mute: Vec::new(), decisions: Vec::new() }
    }

    /// Advances time. All nodes except `mute` acknowledge every round.
    fn run(&mut self, ms: u32) {
        for _ in 0..ms / 25 {
            self.now = self.now + MS * 25;
            let mut effects = Vec::new();
            let round = Event::Round { at: self.now, unheard: self.mute.clone() };
            self.cut.handle(self.now, round, &mut effects);
            self.cut.handle(self.now, Event::Tick, &mut effects);
            for Effect::Down(down) in effects {
                self.decisions.push((self.now, down.iter().map(|(node, _)| node.0).collect()));
            }
        }
    }

    fn alert(&mut self, observer: NodeId, nodes: &[NodeId]) {
        self.sequence += 1;
        let suspects = nodes.iter().map(|node| Suspect { node: node.0, incarnation: 5 }).collect();
        let alert =
            Alert { watcher: observer.0, incarnation: 5, sequence: self.sequence, epoch: 1, suspects };
        self.cut.handle(self.now, Event::Alarms(AlertBatch { alarms: vec![alert] }), &mut Vec::new());
    }

    /// The first `count` observers of `node` send an alert about it.
    fn suspect(&mut self, node: NodeId, count: usize) {
        for observer in self.observers(node).into_iter().take(count) {
            self.alert(observer, &[node]);
        }
    }

    fn observers(&self, node: NodeId) -> Vec<NodeId> {
        self.roster.watchers(node).collect()
    }

    /// Nodes that neither observe each other nor share an observer.
    fn unrelated_nodes(&self, count: usize) -> Vec<NodeId> {
        let mut found: Vec<NodeId> = Vec::new();
        let mut busy: BTreeSet<NodeId> = BTreeSet::new();
        for node in self.roster.members() {
            let observers = self.observers(node);
            if !busy.contains(&node) && observers.iter().all(|one| !busy.contains(one)) {
                busy.extend(observers);
                busy.insert(node);
                found.push(node);
            }
        }
        found.truncate(count);
        found
    }
}

#[test]
fn enough_watchers_and_no_lease_are_a_decision_made_once() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    harness.mute = vec![node];
    harness.run(1_500);
    harness.suspect(node, 8);
    harness.run(800);
    assert_eq!(harness.decisions.len(), 1);
    assert_eq!(harness.decisions[0].1, [50]);
}

#[test]
fn a_supervisor_that_is_not_heard_though_its_daemon_answers_is_found_to_hang() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    for _ in 0..3 {
        harness.suspect(node, 8);
        harness.run(600);
    }
    assert!(harness.cut.hangs(node, false, harness.now) && harness.cut.hung(harness.now).is_empty());
    harness.suspect(node, 8);
    harness.run(600);
    assert_eq!(harness.cut.hung(harness.now), [node].into());
    assert!(harness.decisions.is_empty(), "it holds a lease");
    harness.run(1_600);
    assert!(
        !harness.cut.hangs(node, false, harness.now) && harness.cut.hung(harness.now).is_empty(),
        "it is heard"
    );
}

#[test]
fn fewer_watchers_decide_nothing() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    harness.mute = vec![node];
    harness.run(1_500);
    harness.suspect(node, 7);
    harness.run(800);
    assert!(harness.decisions.is_empty());
    assert_eq!(harness.cut.doubts()[&node].voices, 7);
    harness.run(800);
    assert!(harness.cut.doubts().is_empty(), "alarms that are not repeated lapse");
}

#[test]
fn strangers_and_former_lives_have_no_voice() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    harness.mute = vec![node];
    harness.run(1_500);
    let observers = harness.observers(node);
    let others: Vec<_> = harness.roster.members().filter(|one| !observers.contains(one)).collect();
    others.iter().for_each(|observer| harness.alert(*observer, &[node]));
    let suspect = Suspect { node: 50, incarnation: 4 };
    for observer in observers {
        let alert =
            Alert { watcher: observer.0, incarnation: 5, sequence: 9_999, epoch: 1, suspects: vec![suspect] };
        harness.cut.handle(harness.now, Event::Alarms(AlertBatch { alarms: vec![alert] }), &mut Vec::new());
    }
    harness.run(500);
    assert!(harness.decisions.is_empty() && harness.cut.doubts().is_empty());
}

#[test]
fn a_doubtful_node_holds_the_decision_back_until_it_is_part_of_it() {
    let mut harness = Harness::new();
    let pair = harness.unrelated_nodes(2);
    harness.mute = pair.clone();
    harness.run(1_500);
    harness.suspect(pair[0], 10);
    harness.suspect(pair[1], 3);
    harness.run(300);
    assert!(harness.decisions.is_empty());
    harness.suspect(pair[1], 8);
    harness.run(25);
    assert_eq!(harness.decisions.len(), 1);
    assert_eq!(harness.decisions[0].1.len(), 2, "one transition");
}

#[test]
fn a_doubtful_node_cannot_hold_it_back_for_ever() {
    let mut harness = Harness::new();
    let pair = harness.unrelated_nodes(2);
    harness.mute = pair.clone();
    harness.run(1_500);
    let start = harness.now;
    harness.suspect(pair[0], 10);
    harness.suspect(pair[1], 5);
    harness.run(800);
    assert_eq!(harness.decisions.len(), 1);
    assert_eq!(harness.decisions[0].1, [pair[0].0]);
    assert!(harness.decisions[0].0.since(start) <= Duration::from_millis(750));
}

#[test]
fn who_answers_the_master_is_not_declared_down() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    harness.run(1_500);
    for _ in 0..10 {
        harness.suspect(node, 10);
        harness.run(300);
    }
    assert!(harness.decisions.is_empty());
    harness.mute = vec![node];
    let silent = harness.now;
    for _ in 0..5 {
        harness.suspect(node, 10);
        harness.run(300);
    }
    let (when, _) = harness.decisions[0];
    assert!(when.since(silent) >= Duration::from_millis(1_300), "not before its lease is over");
}

#[test]
fn watchers_that_are_cut_off_with_their_subject_count_for_it() {
    let mut harness = Harness::new();
    let node = harness.unrelated_nodes(1)[0];
    let observers = harness.observers(node);
    // Six of the node's observers fail with it; the other four send alerts.
    let gone: Vec<_> = observers[..6].to_vec();
    harness.mute = gone.iter().copied().chain([node]).collect();
    harness.run(1_500);
    for one in &gone {
        for by in harness.observers(*one).into_iter().filter(|by| !gone.contains(by) && *by != node) {
            // An alert names all of its observer's suspects.
            let mine: Vec<_> = gone
                .iter()
                .copied()
                .chain([node])
                .filter(|it| harness.observers(*it).contains(&by))
                .collect();
            harness.alert(by, &mine);
        }
    }
    for by in &observers[6..] {
        let mine: Vec<_> =
            gone.iter().copied().chain([node]).filter(|it| harness.observers(*it).contains(by)).collect();
        harness.alert(*by, &mine);
    }
    harness.run(400);
    assert_eq!(harness.decisions.len(), 1, "{:?}", harness.cut.doubts());
    assert_eq!(harness.decisions[0].1.len(), 7);
}

#[test]
fn watchers_in_doubt_cannot_condemn_anybody() {
    let mut harness = Harness::new();
    let node = harness.unrelated_nodes(1)[0];
    let bad = harness.observers(node);
    harness.run(1_500);
    harness.mute = vec![node];
    harness.run(1_500);
    bad.iter().for_each(|one| harness.alert(*one, &[node]));
    // Make each observer that sent an alert a suspect itself.
    for one in &bad {
        let by: Vec<_> = harness.observers(*one).into_iter().filter(|by| !bad.contains(by)).take(3).collect();
        for observer in by {
            let mine: Vec<_> =
                bad.iter().copied().filter(|it| harness.observers(*it).contains(&observer)).collect();
            harness.alert(observer, &mine);
        }
    }
    harness.run(800);
    assert!(harness.decisions.iter().all(|(_, down)| !down.contains(&node.0)), "{:?}", harness.decisions);
}

#[test]
fn what_came_to_nothing_is_declared_again_and_a_new_view_ends_it() {
    let mut harness = Harness::new();
    let node = NodeId(50);
    harness.mute = vec![node];
    harness.run(1_500);
    for _ in 0..6 {
        harness.suspect(node, 10);
        harness.run(250);
    }
    assert_eq!(harness.decisions.len(), 2);
    harness.suspect(node, 10);
    harness.cut.handle(harness.now, Event::Failed, &mut Vec::new());
    harness.run(200);
    assert_eq!(harness.decisions.len(), 3);
    harness.roster = roster(2, &[node]);
    harness.cut.handle(harness.now, Event::Roster(harness.roster.clone()), &mut Vec::new());
    harness.run(3_000);
    assert_eq!(harness.decisions.len(), 3);
}
