//! Tests of the verdicts on nodes that are silent, absent, slow, or reachable only through others.

use super::*;

const MS: u64 = 1_000_000;

fn row(state: NodeState) -> Node {
    Node { id: 2, incarnation: 7, state: state as i32, ..Node::default() }
}

fn beat(sequence: u64) -> Heartbeat {
    Heartbeat { node: NodeId(2), incarnation: Incarnation(7), sequence }
}

fn detector() -> FailureDetector {
    let mut detector = FailureDetector::new(Timings::default(), Time(0));
    detector.track([row(NodeState::Up)].iter());
    detector.link(NodeId(2), true, Time(0));
    detector.answered(
        NodeId(2),
        NodeCondition { data_up: true, daemon: 1, ..NodeCondition::default() },
        Time(0),
    );
    detector
}

/// Drains an empty socket every 25 ms.
fn listen(detector: &mut FailureDetector, from_ms: u64, to_ms: u64) {
    for at in (from_ms..=to_ms).step_by(25) {
        detector.heard(&[], Time(at * MS));
    }
}

#[test]
fn silence_while_listening_is_down() {
    let mut detector = detector();
    listen(&mut detector, 0, 575);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(575 * MS)), NodeState::Up);
    listen(&mut detector, 600, 600);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(600 * MS)), NodeState::Down);
}

#[test]
fn a_silent_supervisor_whose_ssid_answers_is_stalled_and_down_only_when_it_stays_silent() {
    let mut detector = detector();
    for at in (0..3_000).step_by(25) {
        listen(&mut detector, at, at);
        detector.answered(
            NodeId(2),
            NodeCondition { data_up: true, daemon: 1, ..NodeCondition::default() },
            Time(at * MS),
        );
        let verdict = detector.opinion(&row(NodeState::Up), Time(at * MS));
        assert_eq!(verdict, if at < 600 { NodeState::Up } else { NodeState::Stalled }, "{at} ms");
    }
    // If heartbeats resume, the node is UP again.
    let mut resumed = detector.clone();
    resumed.heard(&[beat(1)], Time(3_000 * MS));
    assert_eq!(resumed.opinion(&row(NodeState::Stalled), Time(3_000 * MS)), NodeState::Up);
    // The node is DOWN if its ssid falls silent too, or if heartbeats never resume.
    let mut silent = detector.clone();
    silent.link(NodeId(2), false, Time(2_980 * MS));
    assert_eq!(silent.opinion(&row(NodeState::Stalled), Time(2_980 * MS)), NodeState::Down);
    listen(&mut detector, 3_000, 3_000);
    assert_eq!(detector.opinion(&row(NodeState::Stalled), Time(3_000 * MS)), NodeState::Down);
}

#[test]
fn silence_while_we_were_away_does_not_count() {
    let mut detector = detector();
    listen(&mut detector, 0, 100);
    // A local pause of two seconds is credited to the peers.
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(1_900 * MS)), NodeState::Up);
    listen(&mut detector, 2_100, 2_100);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(1_900 * MS)), NodeState::Up);
    listen(&mut detector, 2_125, 2_600);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(2_600 * MS)), NodeState::Down);
}

#[test]
fn a_lost_link_or_an_absent_data_daemon_is_stalled_until_it_reports_again() {
    let mut detector = detector();
    detector.link(NodeId(2), false, Time(MS));
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(MS)), NodeState::Stalled);
    detector.link(NodeId(2), true, Time(2 * MS));
    assert_eq!(detector.opinion(&row(NodeState::Stalled), Time(2 * MS)), NodeState::Stalled);
    detector.answered(
        NodeId(2),
        NodeCondition { data_up: false, daemon: 2, ..NodeCondition::default() },
        Time(3 * MS),
    );
    assert_eq!(detector.opinion(&row(NodeState::Stalled), Time(3 * MS)), NodeState::Stalled);
    detector.answered(
        NodeId(2),
        NodeCondition { data_up: true, daemon: 2, ..NodeCondition::default() },
        Time(4 * MS),
    );
    assert_eq!(detector.opinion(&row(NodeState::Stalled), Time(4 * MS)), NodeState::Up);
}

/// A node whose `ssid` is absent blocks other nodes with its locks, so it must be evicted. First its lease is not
/// renewed.
#[test]
fn a_node_whose_ssid_stays_away_is_unfit_though_its_supervisor_beats() {
    let mut detector = detector();
    detector.link(NodeId(2), false, Time(MS));
    for (sequence, at) in (0..=18_000).step_by(25).enumerate() {
        let now = Time(at * MS);
        detector.heard(&[beat(sequence as u64 + 1)], now);
        detector.probe_mut(NodeId(2)).unwrap().send(now);
        assert_eq!(detector.opinion(&row(NodeState::Stalled), now), NodeState::Stalled, "{at} ms");
        assert_eq!(detector.is_unfit(NodeId(2)), at == 18_000, "{at} ms");
        assert_eq!(detector.may_be_granted(NodeId(2)), at < 18_000, "{at} ms");
    }
    // A probe that passes in time restores the node.
    detector.probe_mut(NodeId(2)).unwrap().pass(Time(18_005 * MS));
    assert!(detector.may_be_granted(NodeId(2)));
}

#[test]
fn a_node_that_may_not_know_whom_to_serve_is_stalled_and_not_down() {
    let mut detector = detector();
    listen(&mut detector, 0, 2_000);
    detector.attend();
    detector.link(NodeId(2), false, Time(2_000 * MS));
    listen(&mut detector, 2_025, 4_975);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(4_975 * MS)), NodeState::Stalled);
    assert!(detector.awaits(NodeId(2)));
    let mut aimed = detector.clone();
    aimed.heard(&[beat(1)], Time(4_980 * MS));
    assert!(!aimed.awaits(NodeId(2)));
    listen(&mut aimed, 5_000, 5_600);
    assert_eq!(aimed.opinion(&row(NodeState::Up), Time(5_600 * MS)), NodeState::Down, "it was aimed");
    listen(&mut detector, 5_000, 5_000);
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(5_000 * MS)), NodeState::Down, "it never was");
    assert!(!detector.awaits(NodeId(2)), "nothing is waited for that may never come");
}

#[test]
fn a_supervisor_that_others_hear_lives_as_long_as_they_do() {
    let (mut here, mut there) = (detector(), detector());
    let is_missed = |here: &FailureDetector| !here.hears(NodeId(2));
    for (sequence, at) in (25..=5_000).step_by(25).enumerate() {
        here.heard(&[], Time(at * MS));
        there.heard(&[beat(sequence as u64 + 1)], Time(at * MS));
        if is_missed(&here) {
            here.told(&there.hearsay(&[2, 3]));
        }
        assert_ne!(here.opinion(&row(NodeState::Up), Time(at * MS)), NodeState::Down, "{at} ms");
    }
    // The node dies. Relaying its last heartbeat repeatedly does not keep it alive.
    let down = (5_025..).step_by(25).find(|at| {
        listen(&mut here, *at, *at);
        listen(&mut there, *at, *at);
        here.told(&there.hearsay(&[2]));
        here.opinion(&row(NodeState::Up), Time(*at * MS)) == NodeState::Down
    });
    assert!(is_missed(&here) && (5_600..=5_625).contains(&down.unwrap()), "{down:?}");
}

#[test]
fn a_replayed_heartbeat_is_no_sign_of_life() {
    let mut detector = detector();
    for at in (0..=600).step_by(25) {
        detector.heard(&[beat(1)], Time(at * MS));
    }
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(600 * MS)), NodeState::Down);
}

#[test]
fn a_later_life_ends_the_one_in_the_table() {
    let mut detector = detector();
    let later = Heartbeat { incarnation: Incarnation(8), ..beat(1) };
    detector.heard(&[later], Time(MS));
    assert_eq!(detector.opinion(&row(NodeState::Up), Time(MS)), NodeState::Down);
    detector.hello(NodeId(2), Node { incarnation: 8, ..row(NodeState::Up) });
    let hello = detector.returning(&row(NodeState::Down)).unwrap();
    assert!(!detector.is_present(hello), "it has passed no path probe");
    let hello = &hello.clone();
    detector.probe_mut(NodeId(2)).unwrap().pass(Time(1));
    assert!(detector.is_present(hello));
}
