//! Tests of the observer: which subjects it suspects, and when it sends no alert.

use super::*;
use base::Epoch;

const MS: Duration = Duration::from_millis(1);
const ME: NodeId = NodeId(7);

struct Harness {
    observer: Observer,
    now: Time,
    sequence: u64,
    alerts: Vec<(NodeId, Alert)>,
    /// The observer's lease is being renewed.
    leased: bool,
}

fn roster(epoch: u64, size: u32) -> Arc<Roster> {
    let alive = (1..=size).map(|id| (NodeId(id), Incarnation(5)));
    Arc::new(Roster::new(Epoch(epoch), NodeId(1), alive, &ObserverTimings::default()))
}

impl Harness {
    fn new() -> Harness {
        let start = Time(0) + MS * 10_000;
        let mut observer = Observer::new(ME, Incarnation(5), ObserverTimings::default(), start);
        observer.handle(start, Event::Roster(roster(1, 40)), &mut Vec::new());
        Harness { observer, now: start, sequence: 0, alerts: Vec::new(), leased: true }
    }

    fn subjects(&self) -> Vec<NodeId> {
        self.observer.subjects.iter().map(|subject| subject.node).collect()
    }

    fn tick(&mut self) {
        let mut effects = Vec::new();
        if self.leased {
            self.observer.handle(self.now, Event::Lease(self.now + MS * 1_000), &mut effects);
        }
        self.observer.handle(self.now, Event::Tick, &mut effects);
        self.alerts.extend(effects.into_iter().map(|Effect::Alarm { to, alarm: alert }| (to, alert)));
    }

    /// Advances time, with heartbeats from all subjects except `silent`.
    fn run(&mut self, ms: u32, silent: &[NodeId]) {
        for _ in 0..ms / 25 {
            self.now = self.now + MS * 25;
            self.sequence += 1;
            let heartbeats: Vec<_> = self
                .subjects()
                .into_iter()
                .filter(|node| !silent.contains(node))
                .map(|node| Heartbeat { node, incarnation: Incarnation(5), sequence: self.sequence })
                .collect();
            let (now, effects) = (self.now, &mut Vec::new());
            self.observer.handle(now, Event::Heard { beats: &heartbeats, at: now }, effects);
            self.tick();
        }
    }

    fn named(&self) -> Vec<u32> {
        let last = self.alerts.last().map(|(_, alert)| alert.suspects.iter().map(|suspect| suspect.node));
        last.map(|nodes| nodes.collect()).unwrap_or_default()
    }
}

#[test]
fn a_silent_subject_is_told_again_and_again_until_it_is_heard() {
    let mut harness = Harness::new();
    let one = harness.subjects()[0];
    harness.run(1_225, &[one]);
    assert!(harness.alerts.is_empty());
    harness.run(25, &[one]);
    assert_eq!(harness.named(), [one.0]);
    harness.run(2_400, &[one]);
    assert_eq!(harness.alerts.len(), 5, "told, and four times again");
    assert!(harness.alerts.windows(2).all(|pair| pair[0].1.sequence < pair[1].1.sequence));
    harness.run(1_000, &[]);
    assert_eq!(harness.alerts.len(), 6);
    assert!(harness.named().is_empty(), "it takes the alarm back, once");
}

#[test]
fn several_subjects_go_into_few_messages() {
    let mut harness = Harness::new();
    let subjects = harness.subjects();
    harness.run(300, &subjects[..1]);
    harness.run(1_000, &subjects[..3]);
    assert_eq!(harness.alerts.len(), 1, "one: {:?}", harness.alerts);
    harness.run(300, &subjects[..3]);
    assert_eq!(harness.alerts.len(), 2, "all three: {:?}", harness.alerts);
    assert_eq!(harness.named().len(), 3);
}

#[test]
fn a_watcher_that_was_paused_suspects_nobody_and_waits_longer() {
    let mut harness = Harness::new();
    harness.run(200, &[]);
    harness.now = harness.now + MS * 5_000;
    harness.tick();
    harness.run(500, &[]);
    assert!(harness.alerts.is_empty());
    assert!(harness.observer.score() >= 1);
    let one = harness.subjects()[0];
    harness.run(1_500, &[one]);
    assert!(harness.alerts.is_empty(), "in bad health it is patient");
    harness.run(1_500, &[one]);
    assert_eq!(harness.named(), [one.0]);
}

#[test]
fn a_watcher_whose_socket_is_not_read_suspects_nobody() {
    let mut harness = Harness::new();
    for _ in 0..200 {
        harness.now = harness.now + MS * 25;
        harness.tick();
    }
    assert!(harness.alerts.is_empty());
}

#[test]
fn a_watcher_without_a_lease_tells_nothing() {
    let mut harness = Harness::new();
    let one = harness.subjects()[0];
    harness.run(50, &[one]);
    harness.leased = false;
    harness.run(5_000, &[one]);
    // The lease granted at 50 ms lasted 1,000 ms, and alerts were allowed until then.
    assert!(harness.alerts.len() <= 1, "{:?}", harness.alerts);
    harness.alerts.clear();
    harness.run(5_000, &[one]);
    assert!(harness.alerts.is_empty());
}

#[test]
fn many_at_once_are_believed_only_after_twice_the_time() {
    let mut harness = Harness::new();
    let subjects = harness.subjects();
    assert!(subjects.len() >= MAJORITY_RULE_SUBJECTS_MIN);
    harness.run(2_475, &subjects);
    assert!(harness.alerts.is_empty());
    harness.run(25, &subjects);
    assert_eq!(harness.named().len(), subjects.len());
}

#[test]
fn a_later_life_ends_the_one_that_is_watched_at_once() {
    let mut harness = Harness::new();
    harness.run(100, &[]);
    let one = harness.subjects()[0];
    let heartbeat = Heartbeat { node: one, incarnation: Incarnation(6), sequence: 1 };
    let now = harness.now;
    harness.observer.handle(now, Event::Heard { beats: &[heartbeat], at: now }, &mut Vec::new());
    harness.run(25, &[]);
    assert_eq!(harness.alerts[0].1.suspects, [Suspect { node: one.0, incarnation: 5 }]);
}

#[test]
fn a_new_subject_has_the_whole_time_and_a_known_one_keeps_its_silence() {
    let mut harness = Harness::new();
    let kept = harness.subjects()[0];
    harness.run(950, &harness.subjects());
    let alive = (1..=400).map(|id| (NodeId(id), Incarnation(5)));
    let larger = Arc::new(Roster::new(Epoch(2), NodeId(1), alive, &ObserverTimings::default()));
    harness.observer.handle(harness.now, Event::Roster(larger), &mut Vec::new());
    let silent = harness.subjects();
    harness.run(400, &silent);
    let named = harness.named();
    assert!(named.iter().all(|id| *id <= 40), "{named:?}");
    assert_eq!(named.contains(&kept.0), silent.contains(&kept));
}
