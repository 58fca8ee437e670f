//! Shadows (home-node stand-ins): their signals are forwarded to their tasks, and their parents see exactly the tasks' stops and exits.

use crate::node::{Daemon, Node, NodeOptions, spec, task};
use crate::node_or_skip;
use pm::wire::init::{InitReport, Request, ShadowUpdate};
use pm::wire::record::SignalRecord;
use pm::wire::{Chunk, STDIN, STDOUT, Signal, StatusChange, TaskId};

/// The index of the remote task, whose shadow is the child of task 1.
const REMOTE: u32 = 9;

/// Starts `child` as the shadow of task `REMOTE`, below a parent that prints each of its status changes. Returns its pid.
fn with_shadow(daemon: &mut Daemon, child: &[&str]) -> i32 {
    daemon.spawn(1, spec(&[&[env!("CARGO_BIN_EXE_pm-test-init"), "--parent"], child].concat())).unwrap();
    let pid: i32 = daemon.line(1, STDOUT).trim().parse().unwrap();
    daemon.send_request(
        Some(task(REMOTE)),
        Request::Shadow(ShadowUpdate { pid: pid as u32, ..ShadowUpdate::default() }),
    );
    pid
}

fn mirror(daemon: &mut Daemon, wait_status: u32, ended: bool) {
    let change = Some(StatusChange { wait_status, ended, ..StatusChange::default() });
    daemon.send_request(
        Some(task(REMOTE)),
        Request::Shadow(ShadowUpdate { change, ..ShadowUpdate::default() }),
    );
}

fn seen_by_parent(daemon: &mut Daemon) -> u32 {
    daemon.line(1, STDOUT).trim().parse().unwrap()
}

fn send(daemon: &mut Daemon, target: i32, number: i32) {
    let signal = Signal {
        target,
        number: number as u32,
        sender: 777,
        sender_uid: 0,
        privileged: true,
        ..Signal::default()
    };
    assert_eq!(daemon.signal(signal), 0);
}

fn reported(daemon: &mut Daemon) -> (u32, u32) {
    let record = daemon.wait_for(|message| match &message.report {
        Some(InitReport::ShadowSignals(chunk)) => {
            Some(SignalRecord::decode(chunk.data[..].try_into().unwrap()))
        }
        _ => None,
    });
    (record.signal.number, record.signal.sender)
}

fn gone(daemon: &mut Daemon) -> u32 {
    daemon.wait_for(|message| match message.report {
        Some(InitReport::ShadowGone(status)) => Some(status),
        _ => None,
    })
}

#[test]
fn signals_to_a_shadow_are_told_and_do_not_touch_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let pid = with_shadow(&mut daemon, &["sleep", "1000"]);
    for number in [libc::SIGTERM, libc::SIGSTOP, libc::SIGINT, libc::SIGUSR1] {
        send(&mut daemon, pid, number);
        assert_eq!(reported(&mut daemon), (number as u32, 777));
    }
    send(&mut daemon, pid, libc::SIGKILL);
    assert_eq!(gone(&mut daemon), 9);
    assert_eq!(seen_by_parent(&mut daemon), 9);
}

#[test]
fn a_shadow_stops_goes_on_and_ends_with_its_task() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let pid = with_shadow(&mut daemon, &["sleep", "1000"]);
    mirror(&mut daemon, 0x137f, false);
    assert_eq!(seen_by_parent(&mut daemon), 0x137f);
    mirror(&mut daemon, 0xffff, false);
    assert_eq!(seen_by_parent(&mut daemon), 0xffff);
    mirror(&mut daemon, 0x137f, false);
    assert_eq!(seen_by_parent(&mut daemon), 0x137f);
    send(&mut daemon, pid, libc::SIGCONT);
    assert_eq!(reported(&mut daemon), (libc::SIGCONT as u32, 777));
    assert_eq!(seen_by_parent(&mut daemon), 0xffff);
    mirror(&mut daemon, 0x147f, false);
    assert_eq!(seen_by_parent(&mut daemon), 0x147f, "it stops by the very signal of its task");
    mirror(&mut daemon, 15, true);
    assert_eq!(seen_by_parent(&mut daemon), 0xffff, "woken, to end itself");
    // The task has exited, so this signal is dropped.
    send(&mut daemon, pid, libc::SIGTERM);
    send(&mut daemon, pid, libc::SIGKILL);
    assert_eq!(seen_by_parent(&mut daemon), 9);
    assert_eq!(gone(&mut daemon), 9);
}

fn ends_itself_as_its_task(wait_status: u32, signal: &str) {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    // The script imitates its task's death by signal, as a real shadow does.
    let script = format!("cd /run/ssi/cores && read x && kill -{signal} $$");
    let pid = with_shadow(&mut daemon, &["sh", "-c", &script]);
    send(&mut daemon, pid, libc::SIGTERM);
    assert_eq!(reported(&mut daemon).0, 15);
    mirror(&mut daemon, wait_status, true);
    let go = Chunk { stream: STDIN, offset: 0, data: b"go\n".to_vec().into(), end: true };
    daemon.send_request(Some(task(1)), Request::Input(go));
    assert_eq!(seen_by_parent(&mut daemon), wait_status);
    assert_eq!(gone(&mut daemon), wait_status);
    let left = daemon.run(2, spec(&["ls", "-A", "/run/ssi/cores"]));
    assert_eq!(left, (0, String::new()), "no core file is left");
}

#[test]
fn a_shadow_dumps_core_exactly_when_its_task_did() {
    ends_itself_as_its_task(libc::SIGQUIT as u32, "QUIT");
    // If `core_pattern` pipes to a program, the core-dump bit depends on that program.
    if !std::fs::read("/proc/sys/kernel/core_pattern").is_ok_and(|pattern| pattern.starts_with(b"|")) {
        ends_itself_as_its_task(libc::SIGQUIT as u32 | 0x80, "QUIT");
    }
}

#[test]
fn a_shadow_dies_by_sigkill_as_its_task_did() {
    ends_itself_as_its_task(libc::SIGKILL as u32, "KILL");
}

#[test]
fn what_a_shadow_was_sent_for_a_task_that_there_is_not_is_its_own() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let pid = with_shadow(&mut daemon, &["sleep", "1000"]);
    send(&mut daemon, pid, libc::SIGSTOP);
    assert_eq!(reported(&mut daemon), (libc::SIGSTOP as u32, 777));
    let release = ShadowUpdate { release: true, ..ShadowUpdate::default() };
    daemon.send_request(Some(task(REMOTE)), Request::Shadow(release));
    assert_eq!(seen_by_parent(&mut daemon), 0x137f);
    // The released shadow's signals are no longer intercepted.
    send(&mut daemon, pid, libc::SIGCONT);
    assert_eq!(seen_by_parent(&mut daemon), 0xffff);
    send(&mut daemon, pid, libc::SIGTERM);
    assert_eq!(seen_by_parent(&mut daemon), 15);
}

#[test]
fn a_process_that_is_not_there_cannot_be_a_shadow() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    daemon.send_request(
        Some(task(REMOTE)),
        Request::Shadow(ShadowUpdate { pid: 31_000, ..ShadowUpdate::default() }),
    );
    assert_eq!(gone(&mut daemon), 0);
}

#[test]
fn another_users_process_cannot_be_a_shadow() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    daemon.spawn(1, spec(&["sh", "-c", "echo $$; exec sleep 1000"])).unwrap();
    let pid: u32 = daemon.line(1, STDOUT).trim().parse().unwrap();
    let strangers = TaskId { uid: 54_321, ..task(REMOTE) };
    daemon.send_request(Some(strangers), Request::Shadow(ShadowUpdate { pid, ..ShadowUpdate::default() }));
    assert_eq!(gone(&mut daemon), 0, "refused");
    send(&mut daemon, pid as i32, libc::SIGTERM);
    assert_eq!(daemon.change(1).wait_status, 15, "its signals are its own");
}
