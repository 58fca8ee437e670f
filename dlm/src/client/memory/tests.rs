//! Tests of the reclaim plan for each kind of unfinished call.

use super::super::wire::Unlock;
use super::*;

const BLOCK: [u8; 32] = [7; 32];

fn lock(mode: Mode) -> What {
    What::Lock(Lock { name: b"r".to_vec(), mode: mode as u32, flags: Flags::VALBLK.0, ..Lock::default() })
}

fn convert(lkid: u32, mode: Mode) -> What {
    let (mode, flags) = (mode as u32, Flags::VALBLK.0);
    What::Convert(Convert { lkid, mode, flags, value: BLOCK.to_vec(), timeout_ms: 0 })
}

fn end(tag: u64, lkid: u32, mode: Mode, value: &[u8]) -> Notice {
    let (mode, value) = (Some(mode as u32), value.to_vec());
    Notice {
        told: Some(Told::Completion(Completion {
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
fn with_lock(mode: Mode, value: &[u8]) -> Memory {
    let mut memory = Memory::default();
    memory.called(1, &lock(mode));
    memory.accepted(1, 5);
    memory.told(&end(1, 5, mode, value));
    memory
}

/// The plan's only reclaim: its mode, its value block, and whether it is granted.
fn declared(plan: &Plan) -> Option<(u32, Vec<u8>, bool)> {
    assert!(plan.declares.len() < 2, "{plan:?}");
    let Some(Call { what: Some(What::Declare(declare)), .. }) = plan.declares.first() else { return None };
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
        let mut memory = with_lock(from, &[1; 32]);
        memory.called(2, &convert(5, to));
        let unheard = memory.plan();
        assert!(unheard.repeats.is_empty(), "who has no reply calls again");
        assert_eq!(declared(&unheard), Some((left as u32, known.clone(), true)), "{from:?} -> {to:?}");
        memory.accepted(2, 5);
        assert_eq!(memory.plan().repeats, [Call { tag: 2, what: Some(convert(5, to)) }]);
    }
}

#[test]
fn an_unlock_under_way_is_done_and_ends_what_the_lock_waited_for() {
    let mut memory = with_lock(Mode::EX, &BLOCK);
    memory.called(2, &convert(5, Mode::PR));
    memory.accepted(2, 5);
    memory.called(3, &What::Unlock(Unlock { lkid: 5, flags: Flags::FORCEUNLOCK.0, value: Vec::new() }));
    let plan = memory.plan();
    assert!(plan.declares.is_empty() && plan.repeats.is_empty(), "{plan:?}");
    let [Notice { told: Some(Told::Completion(end)) }] = &plan.done[..] else { panic!("{plan:?}") };
    assert_eq!((end.tag, end.lkid, end.status), (3, 5, status::UNLOCKED));
    assert!(!memory.has(2) && !memory.has(3));
}

#[test]
fn what_waits_keeps_its_number_and_its_tag_and_parents_come_first() {
    let mut memory = with_lock(Mode::EX, &BLOCK);
    let below = Lock { name: b"below".to_vec(), mode: Mode::PR as u32, parent: 5, ..Lock::default() };
    memory.called(2, &What::Lock(below));
    memory.accepted(2, 3);
    memory.told(&end(2, 3, Mode::PR, &[]));
    memory.called(4, &lock(Mode::EX));
    memory.accepted(4, 6);
    memory.called(7, &What::Cancel(6));
    memory.accepted(7, 6);
    let plan = memory.plan();
    let told = plan.declares.iter().map(|call| match &call.what {
        Some(What::Declare(declare)) => (call.tag, declare.lkid, declare.granted),
        what => panic!("{what:?}"),
    });
    assert_eq!(told.collect::<Vec<_>>(), [(0, 5, true), (0, 3, true), (4, 6, false)]);
    assert_eq!(plan.repeats, [Call { tag: 7, what: Some(What::Cancel(6)) }]);
}

#[test]
fn a_refused_conversion_leaves_the_lock_and_what_it_knows() {
    let mut memory = with_lock(Mode::PR, &BLOCK);
    memory.called(2, &convert(5, Mode::EX));
    let refused = Completion {
        tag: 2,
        lkid: 5,
        status: status::TIMED_OUT,
        mode: Some(Mode::PR as u32),
        ..Completion::default()
    };
    memory.told(&Notice { told: Some(Told::Completion(refused)) });
    assert_eq!(declared(&memory.plan()), Some((Mode::PR as u32, BLOCK.to_vec(), true)));
}

#[test]
fn a_lock_is_declared_with_the_persistence_that_its_conversions_gave_it() {
    let mut memory = with_lock(Mode::NL, &[]);
    for (tag, (flags, is_persistent)) in
        (2..).zip([(Flags::PERSISTENT, true), (Flags::NONE, true), (Flags::TRANSIENT, false)])
    {
        memory.called(
            tag,
            &What::Convert(Convert { lkid: 5, mode: Mode::EX as u32, flags: flags.0, ..Convert::default() }),
        );
        memory.told(&end(tag, 5, Mode::EX, &[]));
        let Some(What::Declare(declare)) = memory.plan().declares.remove(0).what else {
            panic!("a declaration")
        };
        assert_eq!(Flags(declare.lock.unwrap().flags).has(Flags::PERSISTENT), is_persistent);
    }
}
