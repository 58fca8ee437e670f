//! Pidfd proxies, which hold a remote pid so that pidfds can refer to it.

use super::node::{Daemon, NodeOptions, shell, spec};
use super::{Node, node_or_skip};
use pm::wire::init::{InitReport, Request};
use pm::wire::placeholder::{
    PlaceholderEvent, PlaceholderOp, PlaceholderReport, PlaceholderRequest, ProxyExit, RemoteProcess,
};
use pm::wire::{STDOUT, Signal, TaskSpec};

const PID: u32 = 50_123;

fn remote_process(start_time: u64) -> RemoteProcess {
    RemoteProcess { pid: PID, start_time, uid: 0, saved_uid: 0 }
}

fn send_op(daemon: &mut Daemon, op: PlaceholderOp) {
    daemon.send_request(None, Request::Kin(PlaceholderRequest { errand: Some(op) }));
}

fn next_event(daemon: &mut Daemon) -> PlaceholderEvent {
    daemon.wait_for(|message| match &message.report {
        Some(InitReport::Kin(PlaceholderReport { news: event })) => event.clone(),
        Some(InitReport::Errno(errno)) => panic!("errno {errno}"),
        _ => None,
    })
}

/// Creates the proxy of `PID`.
fn watched(daemon: &mut Daemon) {
    send_op(daemon, PlaceholderOp::Watch(remote_process(77)));
    assert!(matches!(next_event(daemon), PlaceholderEvent::Held(number) if number > 2));
}

#[test]
fn what_a_watch_shadow_is_sent_is_told_and_does_not_touch_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    watched(&mut daemon);
    let signal =
        Signal { target: PID as i32, sender: 40_000, sender_uid: 0, privileged: true, ..Signal::default() };
    for number in [libc::SIGTERM, libc::SIGSTOP, libc::SIGCHLD, libc::SIGCONT, 40] {
        let number = number as u32;
        assert_eq!(daemon.signal(Signal { number, value: 4711, ..signal.clone() }), 0);
        let PlaceholderEvent::Signal(told) = next_event(&mut daemon) else { panic!("no signal") };
        assert_eq!((told.target, told.number, told.sender, told.value), (PID as i32, number, 40_000, 4711));
    }
    assert_eq!(daemon.signal(Signal { number: libc::SIGKILL as u32, ..signal }), 0);
    let PlaceholderEvent::Signal(told) = next_event(&mut daemon) else { panic!("no signal") };
    assert_eq!((told.target, told.number), (PID as i32, libc::SIGKILL as u32));
    assert_eq!(next_event(&mut daemon), PlaceholderEvent::Gone(ProxyExit { pid: PID, killed: false }));
}

#[test]
fn what_it_was_sent_is_told_to_each_daemon_until_one_has_passed_it_on() {
    let node = node_or_skip!(NodeOptions::default());
    let mut first = node.daemon();
    watched(&mut first);
    let signal = Signal { target: PID as i32, number: 40, privileged: true, ..Signal::default() };
    let mut sent = Vec::new();
    for value in [1, 2] {
        assert_eq!(first.signal(Signal { value, ..signal.clone() }), 0);
        sent.push(next_event(&mut first));
    }
    let id = |event: &PlaceholderEvent| match event {
        PlaceholderEvent::Signal(signal) => signal.call.unwrap().id,
        other => panic!("{other:?}"),
    };
    send_op(&mut first, PlaceholderOp::Passed(id(&sent[0])));
    drop(first);
    let mut second = node.daemon();
    assert_eq!(next_event(&mut second), PlaceholderEvent::Watched(remote_process(77)));
    assert_eq!(next_event(&mut second), sent[1], "by the same name");
}

#[test]
fn each_new_daemon_hears_of_it_and_may_let_it_go() {
    let node = node_or_skip!(NodeOptions::default());
    let mut first = node.daemon();
    watched(&mut first);
    drop(first);
    let mut second = node.daemon();
    assert_eq!(next_event(&mut second), PlaceholderEvent::Watched(remote_process(77)));
    watched(&mut second);
    send_op(&mut second, PlaceholderOp::Release(PID));
    assert_eq!(next_event(&mut second), PlaceholderEvent::Gone(ProxyExit { pid: PID, killed: false }));
    let gone = Signal { target: PID as i32, privileged: true, ..Signal::default() };
    assert_eq!(second.signal(gone), libc::ESRCH as u32);
}

#[test]
fn nobody_gets_into_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    watched(&mut daemon);
    let look = format!("ls /run/ssi/localproc/{PID}/fd | wc -l; cat /run/ssi/localproc/{PID}/comm");
    let (_, seen) = daemon.run(1, shell(&look));
    assert_eq!(seen, "0\nssi-watch\n");
}

#[test]
fn it_makes_room_for_the_process_itself() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    watched(&mut daemon);
    let itself = TaskSpec { keep_pid: PID, ..spec(&["sh", "-c", "echo $$"]) };
    assert_eq!(daemon.spawn(1, itself).unwrap().pid, PID);
    assert_eq!(next_event(&mut daemon), PlaceholderEvent::Gone(ProxyExit { pid: PID, killed: false }));
    assert_eq!(daemon.output(1, STDOUT, 0), format!("{PID}\n").as_bytes());
}
