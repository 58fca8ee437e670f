//! Tests of the reclaim plan for each kind of unfinished call.

use super::super::wire::Unlock;
use super::*;

const BLOCK: [u8; 32] = [7; 32];

fn lock(mode: Mode) -> Operation {
    Operation::Lock(Lock {
        name: b"r".to_vec(),
        mode: mode as u32,
        flags: Flags::VALBLK.0,
        ..Lock::default()
    })
}

fn convert(lkid: u32, mode: Mode) -> Operation {
    let (mode, flags) = (mode as u32, Flags::VALBLK.0);
    Operation::Convert(Convert { lkid, mode, flags, value: BLOCK.to_vec(), timeout_ms: 0 })
}

fn end(tag: u64, lkid: u32, mode: Mode, value: &[u8]) -> Notice {
    let (mode, value) = (Some(mode as u32), value.to_vec());
    Notice {
        told: Some(NoticeKind::Completion(Completion {
            tag,
            lkid,
            mode,
            value,
            token: tag,
            ..Completion::default()
        })),
    }
}

/// A tracker with one lock, id 5, granted in `mode` with the value block `value`.
fn with_lock(mode: Mode, value: &[u8]) -> LockTracker {
    let mut tracker = LockTracker::default();
    tracker.on_call(1, &lock(mode));
    tracker.accepted(1, 5);
    tracker.on_notice(&end(1, 5, mode, value));
    tracker
}

/// The plan's only reclaim: its mode, its value block, and whether it is granted.
fn declared(plan: &ReclaimPlan) -> Option<(u32, Vec<u8>, bool)> {
    assert!(plan.reclaims.len() < 2, "{plan:?}");
    let Some(Call { what: Some(Operation::Declare(declare)), .. }) = plan.reclaims.first() else {
        return None;
    };
    assert_eq!(declare.lkid, 5);
    Some((declare.lock.as_ref().unwrap().mode, declare.value.clone(), declare.granted))
}

#[test]
fn what_is_granted_is_declared_with_what_is_known_of_its_value() {
    for (mode, is_known) in [(Mode::EX, true), (Mode::PR, true), (Mode::CW, true), (Mode::CR, false)] {
        let plan = with_lock(mode, &BLOCK).plan();
        let known = if is_known { BLOCK.to_vec() } else { Vec::new() };
        assert_eq!(declared(&plan), Some((mode as u32, known, true)));
    }
    let unread = with_lock(Mode::EX, &[]).plan();
    assert_eq!(declared(&unread), Some((Mode::EX as u32, Vec::new(), true)));
}

#[test]
fn a_conversion_under_way_leaves_what_both_modes_allow_and_is_asked_for_again() {
    let cases = [
        (Mode::PR, Mode::EX, Mode::PR, vec![1; 32]),
        (Mode::PR, Mode::CW, Mode::CR, vec![]),
        // The conversion's value is current even if the daemon never applied it: no other writer is compatible.
        (Mode::EX, Mode::PR, Mode::PR, BLOCK.to_vec()),
        (Mode::EX, Mode::NL, Mode::NL, vec![]),
    ];
    for (from, to, left, known) in cases {
        let mut tracker = with_lock(from, &[1; 32]);
        tracker.on_call(2, &convert(5, to));
        let unheard = tracker.plan();
        assert!(unheard.retries.is_empty(), "who has no reply calls again");
        assert_eq!(declared(&unheard), Some((left as u32, known.clone(), true)), "{from:?} -> {to:?}");
        tracker.accepted(2, 5);
        assert_eq!(tracker.plan().retries, [Call { tag: 2, what: Some(convert(5, to)) }]);
    }
}

#[test]
fn an_unlock_under_way_is_done_and_ends_what_the_lock_waited_for() {
    let mut tracker = with_lock(Mode::EX, &BLOCK);
    tracker.on_call(2, &convert(5, Mode::PR));
    tracker.accepted(2, 5);
    tracker
        .on_call(3, &Operation::Unlock(Unlock { lkid: 5, flags: Flags::FORCEUNLOCK.0, value: Vec::new() }));
    let plan = tracker.plan();
    assert!(plan.reclaims.is_empty() && plan.retries.is_empty(), "{plan:?}");
    let [Notice { told: Some(NoticeKind::Completion(end)) }] = &plan.done[..] else { panic!("{plan:?}") };
    assert_eq!((end.tag, end.lkid, end.status), (3, 5, status::UNLOCKED));
    assert!(!tracker.is_in_flight(2) && !tracker.is_in_flight(3));
}

#[test]
fn what_waits_keeps_its_number_and_its_tag_and_parents_come_first() {
    let mut tracker = with_lock(Mode::EX, &BLOCK);
    let below = Lock { name: b"below".to_vec(), mode: Mode::PR as u32, parent: 5, ..Lock::default() };
    tracker.on_call(2, &Operation::Lock(below));
    tracker.accepted(2, 3);
    tracker.on_notice(&end(2, 3, Mode::PR, &[]));
    tracker.on_call(4, &lock(Mode::EX));
    tracker.accepted(4, 6);
    tracker.on_call(7, &Operation::Cancel(6));
    tracker.accepted(7, 6);
    let plan = tracker.plan();
    let output = plan.reclaims.iter().map(|call| match &call.what {
        Some(Operation::Declare(declare)) => (call.tag, declare.lkid, declare.granted),
        what => panic!("{what:?}"),
    });
    assert_eq!(output.collect::<Vec<_>>(), [(0, 5, true), (0, 3, true), (4, 6, false)]);
    assert_eq!(plan.retries, [Call { tag: 7, what: Some(Operation::Cancel(6)) }]);
}

#[test]
fn a_refused_conversion_leaves_the_lock_and_what_it_knows() {
    let mut tracker = with_lock(Mode::PR, &BLOCK);
    tracker.on_call(2, &convert(5, Mode::EX));
    let refused = Completion {
        tag: 2,
        lkid: 5,
        status: status::TIMED_OUT,
        mode: Some(Mode::PR as u32),
        ..Completion::default()
    };
    tracker.on_notice(&Notice { told: Some(NoticeKind::Completion(refused)) });
    assert_eq!(declared(&tracker.plan()), Some((Mode::PR as u32, BLOCK.to_vec(), true)));
}

#[test]
fn a_lock_is_declared_with_the_persistence_that_its_conversions_gave_it() {
    let mut tracker = with_lock(Mode::NL, &[]);
    for (tag, (flags, is_persistent)) in
        (2..).zip([(Flags::PERSISTENT, true), (Flags::NONE, true), (Flags::TRANSIENT, false)])
    {
        tracker.on_call(
            tag,
            &Operation::Convert(Convert {
                lkid: 5,
                mode: Mode::EX as u32,
                flags: flags.0,
                ..Convert::default()
            }),
        );
        tracker.on_notice(&end(tag, 5, Mode::EX, &[]));
        let Some(Operation::Declare(declare)) = tracker.plan().reclaims.remove(0).what else {
            panic!("a declaration")
        };
        assert_eq!(Flags(declare.lock.unwrap().flags).has(Flags::PERSISTENT), is_persistent);
    }
}
