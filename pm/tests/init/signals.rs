//! Signals for processes that are not here, and the trapped calls that send them.

use crate::node::{Node, NodeOptions, shell, spec};
use crate::node_or_skip;
use pm::sys::notify::{Listener, Response};
use pm::sys::receive_slot::ReceiveSlot;
use pm::wire::call::CallId;
use pm::wire::{STDOUT, Signal};

#[test]
fn a_signal_is_judged_like_a_local_one() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let started = daemon.spawn(1, spec(&["sleep", "1000"])).unwrap();
    let target = started.pid as i32;
    let order = Signal { target, sender: 40_000, sender_uid: 1000, sender_euid: 1000, ..Signal::default() };
    assert_eq!(daemon.signal(order.clone()), libc::EPERM as u32);
    let by_root = Signal { sender_euid: 0, ..order.clone() };
    assert_eq!(daemon.signal(by_root.clone()), 0, "0 only checks");
    assert_eq!(daemon.signal(Signal { target: 30_000, ..by_root.clone() }), libc::ESRCH as u32);
    assert_eq!(daemon.signal(Signal { start_time: 1, ..by_root.clone() }), libc::ESRCH as u32);
    assert_eq!(daemon.signal(Signal { number: 65, ..by_root.clone() }), libc::EINVAL as u32);
    assert_eq!(daemon.signal(Signal { target: -target, ..order.clone() }), libc::EPERM as u32);
    assert_eq!(daemon.signal(Signal { target: -30_000, ..by_root.clone() }), libc::ESRCH as u32);
    // A member of the session may always send SIGCONT. A task without a terminal is in the session of ssi-init.
    let to_its_session = |number: i32| Signal { number: number as u32, session: 1, ..order.clone() };
    assert_eq!(daemon.signal(to_its_session(libc::SIGCONT)), 0);
    assert_eq!(daemon.signal(to_its_session(libc::SIGTERM)), libc::EPERM as u32);
    assert_eq!(daemon.signal(Signal { session: 2, ..to_its_session(libc::SIGCONT) }), libc::EPERM as u32);
    for (number, status) in [(libc::SIGTSTP, 0x147f), (libc::SIGCONT, 0xffff)] {
        assert_eq!(daemon.signal(Signal { number: number as u32, ..by_root.clone() }), 0);
        assert_eq!(daemon.change(1).wait_status, status);
    }
    let start_time = started.start_time;
    let call = Some(CallId { node: 2, slot: 3, id: 4, part: 0 });
    let once = Signal { target: -target, number: 15, start_time, call, ..by_root.clone() };
    assert_eq!(daemon.signal(once.clone()), 0);
    let change = daemon.change(1);
    assert_eq!((change.wait_status, change.ended), (15, true));
    // A retry through a new daemon gets the cached result, and sends no second signal.
    let mut successor = node.daemon();
    assert_eq!(successor.signal(once), 0);
    assert_eq!(successor.signal(Signal { target: -target, ..by_root }), libc::ESRCH as u32);
}

#[test]
fn a_foreign_kill_is_trapped_and_gets_the_answer() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let listener = Listener::from(daemon.descriptors[0].try_clone().unwrap());
    listener.wake_up_synchronously();
    daemon.spawn(1, shell("kill -TERM 50000; echo $?; kill -0 $$; echo $?")).unwrap();
    let taken = listener.receive().unwrap().unwrap();
    assert_eq!((taken.args[0], taken.args[1], i64::from(taken.nr)), (50_000, 15, libc::SYS_kill));
    assert!(listener.is_valid(taken.id).unwrap());
    assert!(listener.respond(taken.id, Response::Errno(libc::ESRCH)).unwrap());
    assert!(!listener.is_valid(taken.id).unwrap());
    assert_eq!(daemon.output(1, STDOUT, 0), b"1\n0\n");
}

#[test]
fn a_trapped_call_outlives_the_daemon_that_took_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut first = node.daemon();
    first.spawn(1, shell("kill -TERM 50000; echo $?")).unwrap();
    let taken = Listener::from(first.descriptors.remove(0)).receive().unwrap().unwrap();
    let pm::sys::notify::Notification { id, nr, pid, args, .. } = taken;
    let mut entry = pm::sys::pending_calls::PendingCall { id, nr, pid, args, ..Default::default() };
    pm::sys::pending_calls::PendingCalls::open(first.descriptors.remove(2))
        .unwrap()
        .record(&mut entry)
        .unwrap();
    drop(first);
    let mut second = node.daemon();
    let pending_calls = pm::sys::pending_calls::PendingCalls::open(second.descriptors.remove(3)).unwrap();
    let listener = Listener::from(second.descriptors.remove(0));
    for entry in pending_calls.pending().unwrap() {
        listener.respond(entry.id, Response::Value(0)).unwrap();
    }
    assert_eq!(second.output(1, STDOUT, 0), b"0\n");
}

#[test]
fn a_trapped_call_outlives_a_daemon_that_could_not_write_it_down() {
    let node = node_or_skip!(NodeOptions::default());
    let mut first = node.daemon();
    first.spawn(1, shell("kill -TERM 50000; echo $?")).unwrap();
    let mut receive_slot = ReceiveSlot::open(&first.descriptors[3]).unwrap();
    assert_eq!(receive_slot.last(), None);
    let taken = receive_slot.receive(&Listener::from(first.descriptors.remove(0))).unwrap().unwrap();
    drop((first, receive_slot));
    let mut second = node.daemon();
    assert_eq!(ReceiveSlot::open(&second.descriptors[3]).unwrap().last(), Some(taken));
    Listener::from(second.descriptors.remove(0)).respond(taken.id, Response::Value(0)).unwrap();
    assert_eq!(second.output(1, STDOUT, 0), b"0\n");
}
