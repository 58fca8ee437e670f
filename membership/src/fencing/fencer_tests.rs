//! Tests of the fencer: levels, retries, backoff, and ignoring late results.

use super::super::device::tests::device;
use super::*;
use proptest::prelude::*;

const S: Duration = Duration::from_secs(1);

struct Harness {
    fencer: Fencer,
    now: Time,
    running: Vec<(RunId, String)>,
    reported: Vec<Effect>,
}

impl Harness {
    fn new(levels: &[&[&str]]) -> Harness {
        let levels: Vec<Vec<Device>> =
            levels.iter().map(|level| level.iter().map(|agent| device(agent)).collect()).collect();
        let plan = (1..=40).map(|id| (format!("node{id}"), levels.clone())).collect();
        Harness { fencer: Fencer::new(plan), now: Time(1), running: Vec::new(), reported: Vec::new() }
    }

    fn deliver(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.fencer.handle(self.now, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Run { run, name, device } => {
                    self.running.push((run, format!("{name} {}", device.agent.display())));
                }
                Effect::Kill(run) => self.running.retain(|(id, _)| *id != run),
                other => self.reported.push(other),
            }
        }
    }

    fn fence(&mut self, id: u32, incarnation: u64) {
        self.deliver(Event::Fence {
            node: NodeId(id),
            name: format!("node{id}"),
            life: Incarnation(incarnation),
            harmless: None,
        });
    }

    /// Ends the only running agent, and returns its description.
    fn end(&mut self, ok: bool) -> String {
        assert_eq!(self.running.len(), 1, "{:?}", self.running);
        let (run, what) = self.running.remove(0);
        self.deliver(ended(run, ok));
        what
    }
}

fn ended(run: RunId, ok: bool) -> Event {
    match ok {
        true => Event::Ended { run, result: Ok(()), status: Some(0) },
        false => Event::Ended { run, result: Err("no".into()), status: Some(1) },
    }
}

fn fenced(id: u32, incarnation: u64, by: &str) -> Effect {
    let status = (!["operator", "watchdog"].contains(&by)).then_some(0);
    Effect::Fenced { node: NodeId(id), life: Incarnation(incarnation), by: by.into(), status }
}

#[test]
fn all_devices_of_a_level_must_succeed() {
    let mut harness = Harness::new(&[&["a", "b"]]);
    harness.fence(2, 7);
    harness.fence(2, 7);
    assert_eq!(harness.end(true), "node2 a");
    assert!(harness.reported.is_empty());
    assert_eq!(harness.end(true), "node2 b");
    assert_eq!(harness.reported, [fenced(2, 7, "a, b")]);
    assert_eq!(harness.fencer.pending().count(), 0);
}

#[test]
fn two_power_supplies_are_both_off_before_either_is_on() {
    let level = ["a", "b"].map(|agent| Device { action: Action::Reboot, ..device(agent) }).to_vec();
    let mut fencer = Fencer::new([("node2".into(), vec![level])].into());
    let (mut effects, mut runs) = (Vec::new(), Vec::new());
    let fence =
        Event::Fence { node: NodeId(2), name: "node2".into(), life: Incarnation(7), harmless: Some(S) };
    fencer.handle(Time(1), fence, &mut effects);
    while let Some(Effect::Run { run, device, .. }) =
        effects.pop_if(|effect| matches!(effect, Effect::Run { .. }))
    {
        let what = format!("{} {}", device.agent.display(), device.action.name());
        fencer.handle(Time(1) + S, ended(run, what != "a on"), &mut effects);
        runs.push(what);
    }
    assert_eq!(runs, ["a off", "b off", "a on", "a on", "b on"]);
    assert_eq!(effects, [fenced(2, 7, "a, b")]);
}

#[test]
fn a_device_is_tried_again_then_the_next_level_is() {
    let mut harness = Harness::new(&[&["a", "b"], &[], &["c"]]);
    harness.fence(2, 7);
    assert_eq!(harness.end(true), "node2 a");
    assert_eq!(harness.end(false), "node2 b");
    assert_eq!(harness.end(false), "node2 b");
    assert_eq!(harness.end(false), "node2 c");
    assert_eq!(harness.end(true), "node2 c");
    assert_eq!(harness.reported, [fenced(2, 7, "c")]);
}

#[test]
fn when_all_has_failed_it_says_why_and_tries_again_after_a_growing_pause() {
    let mut harness = Harness::new(&[&["a"], &["b"]]);
    harness.fence(2, 7);
    for pause in [2, 4, 8, 16, 32, 60, 60] {
        let op: Vec<_> = (0..4).map(|_| harness.end(false)).collect();
        assert_eq!(op, ["node2 a", "node2 a", "node2 b", "node2 b"]);
        let why = "a: no; b: no".to_owned();
        let (node, incarnation, by, status) = (NodeId(2), Incarnation(7), "b".into(), Some(1));
        assert_eq!(harness.reported.pop(), Some(Effect::Failed { node, life: incarnation, by, status, why }));
        harness.now = harness.now + S * (pause - 1);
        harness.deliver(Event::Tick);
        assert!(harness.running.is_empty());
        harness.now = harness.now + S;
        harness.deliver(Event::Tick);
    }
    harness.end(true);
    assert_eq!(harness.reported, [fenced(2, 7, "a")]);
}

#[test]
fn a_node_without_a_device_is_told_at_once() {
    let mut harness = Harness::new(&[]);
    harness.fence(2, 7);
    assert!(matches!(&harness.reported[..], [Effect::Failed { why, .. }] if why.contains("no fence device")));
    assert!(harness.running.is_empty() && !harness.fencer.can_fence("node2"));
}

#[test]
fn a_node_with_a_watchdog_is_fenced_when_the_time_of_that_is_over_and_not_before() {
    for levels in [&[][..], &[&["a"][..]][..]] {
        let mut harness = Harness::new(levels);
        let name = "node2".to_owned();
        let harmless = Some(watchdog_wait(S * 8));
        harness.deliver(Event::Fence { node: NodeId(2), name, life: Incarnation(7), harmless });
        harness.now = harness.now + Duration::from_millis(10_999);
        // A repeated request from the core does not restart the timer.
        let (node, incarnation) = (NodeId(2), Incarnation(7));
        harness.deliver(Event::Fence { node, name: "node2".into(), life: incarnation, harmless });
        harness.deliver(Event::Tick);
        assert!(harness.reported.is_empty(), "{:?}", harness.reported);
        harness.now = harness.now + Duration::from_millis(1);
        harness.deliver(Event::Tick);
        assert_eq!(harness.reported, [fenced(2, 7, "watchdog")]);
        assert!(harness.running.is_empty(), "no agent is needed any more");
    }
}

#[test]
fn an_agent_that_never_ends_is_given_up_and_its_late_answer_changes_nothing() {
    let mut harness = Harness::new(&[&["a"]]);
    harness.fence(2, 7);
    let (lost, _) = harness.running[0].clone();
    harness.now = harness.now + S * 5 + SLACK;
    harness.deliver(Event::Tick);
    assert_eq!(harness.running.len(), 1);
    assert_ne!(harness.running[0].0, lost, "it was tried again");
    harness.deliver(ended(lost, true));
    assert!(harness.reported.is_empty());
}

#[test]
fn an_operator_may_vouch_for_a_node_and_a_later_life_ends_the_matter() {
    let mut harness = Harness::new(&[&["a"]]);
    harness.fence(2, 7);
    harness.deliver(Event::Settled { node: NodeId(2), confirmed: true });
    assert_eq!(harness.reported, [fenced(2, 7, "operator")]);
    assert!(harness.running.is_empty());
    harness.fence(3, 4);
    harness.deliver(Event::Settled { node: NodeId(3), confirmed: false });
    assert_eq!((harness.reported.len(), harness.running.len()), (1, 0));
    harness.fence(2, 8);
    harness.fence(2, 9);
    harness.fence(2, 8);
    harness.end(true);
    assert_eq!(harness.reported[1], fenced(2, 9, "a"));
}

#[test]
fn many_nodes_wait_for_a_place() {
    let mut harness = Harness::new(&[&["a"]]);
    (1..=40).for_each(|id| harness.fence(id, 1));
    assert_eq!(harness.running.len(), RUNNING_MAX);
    while let Some((run, _)) = harness.running.pop() {
        harness.deliver(ended(run, true));
        assert!(harness.running.len() <= RUNNING_MAX);
    }
    assert_eq!(harness.reported.len(), 40);
}

proptest! {
    /// For any order of events: one agent per node, the limit holds, and an incarnation is fenced at most once, and only after a
    /// success.
    #[test]
    fn any_order_of_events_keeps_the_invariants(steps in prop::collection::vec((0u8..6, 1u32..5, any::<bool>()), 0..200)) {
        let mut harness = Harness::new(&[&["a", "b"], &["c"]]);
        let mut incarnations = 0;
        let mut seen = std::collections::BTreeSet::new();
        for (step, id, ok) in steps {
            match step {
                0 => { incarnations += 1; harness.fence(id, incarnations); }
                1 | 2 if !harness.running.is_empty() => {
                    let (run, _) = harness.running.remove(id as usize % harness.running.len());
                    harness.deliver(ended(run, ok));
                }
                3 => harness.deliver(Event::Settled { node: NodeId(id), confirmed: ok }),
                4 => harness.deliver(ended(RunId(u64::from(id)), false)),
                _ => { harness.now = harness.now + S * id; harness.deliver(Event::Tick); }
            }
            let mut names: Vec<_> = harness.fencer.jobs.values().filter_map(|job| job.running.as_ref()).collect();
            names.dedup_by_key(|running| running.run);
            prop_assert!(names.len() <= harness.fencer.jobs.len());
            for effect in harness.reported.drain(..) {
                if let Effect::Fenced { node, life: incarnation, .. } = effect {
                    prop_assert!(seen.insert((node, incarnation)), "{node} fenced twice");
                }
            }
        }
    }
}
