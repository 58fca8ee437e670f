//! Calls that `ssi-init` makes for callers of other nodes.

use super::node::{Daemon, NodeOptions, is_root, pause, shell, spec};
use super::{Node, node_or_skip};
use pm::wire::call::{Call, CallKind, CallResult, CallerCredentials};
use pm::wire::init::{InitReport, Request};
use pm::wire::{Credentials, STDOUT, TaskSpec};
use std::time::Instant;

/// The capability mask with all bits set, for a fully privileged root caller.
const ALL: u64 = u64::MAX;
const USER: u32 = 4242;

fn caller(id: u32, capabilities: u64) -> CallerCredentials {
    let [uid, euid, suid, gid, egid, sgid] = [id; 6];
    CallerCredentials { pid: 40_000, uid, euid, suid, gid, egid, sgid, capabilities, session: 40_000 }
}

fn send_call(
    daemon: &mut Daemon,
    caller: &CallerCredentials,
    kind: CallKind,
    arguments: &[u64],
    input: Option<Vec<u8>>,
) {
    let (kind, arguments) = (kind as i32, arguments.to_vec());
    daemon.send_request(
        None,
        Request::Call(Call { caller: Some(caller.clone()), kind, arguments, input, id: None }),
    );
}

fn next_result(daemon: &mut Daemon) -> CallResult {
    daemon.wait_for(|message| match &message.report {
        Some(InitReport::Called(called)) if message.request_id == 7 => Some(called.clone()),
        _ => None,
    })
}

fn call(daemon: &mut Daemon, caller: &CallerCredentials, kind: CallKind, arguments: &[u64]) -> CallResult {
    send_call(daemon, caller, kind, arguments, None);
    next_result(daemon)
}

fn value(value: i64) -> CallResult {
    CallResult { value, ..CallResult::default() }
}

fn errno(errno: i32) -> CallResult {
    CallResult { errno: errno as u32, ..CallResult::default() }
}

fn calls_are_made(request: NodeOptions) {
    let node = node_or_skip!(request);
    let mut daemon = node.daemon();
    let pid = u64::from(daemon.spawn(1, spec(&["sleep", "1000"])).unwrap().pid);
    let root = caller(0, ALL);
    assert_eq!(call(&mut daemon, &root, CallKind::Getpgid, &[pid]), value(pid as i64));
    assert_eq!(call(&mut daemon, &root, CallKind::Getsid, &[pid]), value(1));
    assert_eq!(call(&mut daemon, &root, CallKind::Setpriority, &[0, pid, 17]), value(0));
    // The raw system call returns 20 minus the nice value.
    assert_eq!(call(&mut daemon, &root, CallKind::Getpriority, &[0, pid]), value(3));
    let mut set = |limits: [u64; 2]| {
        let input = limits.iter().flat_map(|limit| limit.to_ne_bytes()).collect();
        send_call(&mut daemon, &root, CallKind::Prlimit, &[pid, 7, 1, 1], Some(input));
        next_result(&mut daemon)
    };
    assert_eq!(set([100, 200]).errno, 0);
    let before: Vec<u8> = [100u64, 200].iter().flat_map(|limit| limit.to_ne_bytes()).collect();
    assert_eq!(set([50, 60]), CallResult { output: before, ..CallResult::default() });
    assert_eq!(set([3, 2]), errno(libc::EINVAL));
    assert_eq!(call(&mut daemon, &root, CallKind::Getsid, &[30_000]), errno(libc::ESRCH));
    assert_eq!(call(&mut daemon, &root, CallKind::SchedSetparam, &[pid, 1]), errno(libc::EFAULT));
    assert_eq!(call(&mut daemon, &root, CallKind::None, &[pid]), errno(libc::EINVAL));
    // Root without capabilities may lower the priority of its own processes, but not raise it.
    let weak = caller(0, 0);
    assert_eq!(call(&mut daemon, &weak, CallKind::Setpriority, &[0, pid, 19]), value(0));
    assert_eq!(call(&mut daemon, &weak, CallKind::Setpriority, &[0, pid, 0]), errno(libc::EACCES));
}

#[test]
fn a_call_is_made_as_its_caller_would() {
    calls_are_made(NodeOptions::default());
}

#[test]
fn a_call_is_made_in_a_user_namespace_of_one_id() {
    calls_are_made(NodeOptions { user_namespace: true, ..NodeOptions::default() });
}

#[test]
fn a_call_waits_for_no_daemon() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    // The pid is another node's, so a call on it would be trapped unless it bypasses the seccomp filter, and no daemon serves traps here.
    let kept = TaskSpec { keep_pid: 50_123, ..spec(&["sleep", "1000"]) };
    assert_eq!(daemon.spawn(1, kept).unwrap().pid, 50_123);
    let root = caller(0, ALL);
    assert_eq!(call(&mut daemon, &root, CallKind::Getpgid, &[50_123]), value(50_123));
    assert_eq!(call(&mut daemon, &root, CallKind::Setpriority, &[0, 50_123, 3]), value(0));
}

#[test]
fn a_user_is_refused_what_is_not_his() {
    if !is_root() {
        return eprintln!("skipped: only root may become somebody else");
    }
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let roots = u64::from(daemon.spawn(1, spec(&["sleep", "1000"])).unwrap().pid);
    let credentials = Some(Credentials { uid: USER, gid: USER, groups: vec![] });
    let own = TaskSpec { credentials, ..spec(&["sleep", "1000"]) };
    let own = u64::from(daemon.spawn(2, own).unwrap().pid);
    let user = caller(USER, 0);
    assert_eq!(call(&mut daemon, &user, CallKind::Setpriority, &[0, roots, 5]), errno(libc::EPERM));
    assert_eq!(call(&mut daemon, &user, CallKind::Prlimit, &[roots, 7, 0, 1]), errno(libc::EPERM));
    assert_eq!(call(&mut daemon, &user, CallKind::Setpriority, &[0, own, 5]), value(0));
    assert_eq!(call(&mut daemon, &user, CallKind::Setpriority, &[0, own, 4]), errno(libc::EACCES));
    assert_eq!(call(&mut daemon, &user, CallKind::Getsid, &[roots]), value(1));
    // A user with CAP_SYS_NICE may change the priority of root's process.
    let able = caller(USER, 1 << 23);
    assert_eq!(call(&mut daemon, &able, CallKind::Setpriority, &[0, roots, 5]), value(0));
}

/// While a user signals all their processes in a tight loop, their calls get replies, root's are not delayed, and no helper is
/// left.
fn a_user_meddles(signal: &str) {
    if !is_root() {
        return eprintln!("skipped: only root may become somebody else");
    }
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let target = u64::from(daemon.spawn(1, spec(&["sleep", "1000"])).unwrap().pid);
    let credentials = Some(Credentials { uid: USER, gid: USER, groups: vec![] });
    let loops = format!("echo begun; while :; do kill -{signal} -1; done 2>/dev/null");
    daemon.spawn(2, TaskSpec { credentials, ..shell(&loops) }).unwrap();
    daemon.line(2, STDOUT);
    let (user, root) = (caller(USER, 0), caller(0, ALL));
    for _ in 0..20 {
        (0..10).for_each(|_| send_call(&mut daemon, &user, CallKind::Getsid, &[target], None));
        let called: Vec<CallResult> = (0..10).map(|_| next_result(&mut daemon)).collect();
        let replies = [value(1), errno(libc::EAGAIN)];
        assert!(called.iter().all(|called| replies.contains(called)), "{called:?}");
        assert_eq!(call(&mut daemon, &root, CallKind::Getsid, &[target]), value(1));
    }
    daemon.send_request(Some(super::task(2)), Request::Forget(()));
    let start = Instant::now();
    let count = |daemon: &mut Daemon, index| {
        let look = format!("grep -ls 'Uid:.{USER}' /run/ssi/localproc/[0-9]*/status | wc -l");
        daemon.run(index, shell(&look)).1.trim().to_owned()
    };
    for index in 3.. {
        if count(&mut daemon, index) == "0" {
            break;
        }
        assert!(start.elapsed() < super::node::DEADLINE, "a deputy is left");
        pause();
    }
}

#[test]
fn a_user_who_kills_his_deputies_hurts_nobody_else() {
    a_user_meddles("KILL");
}

#[test]
fn a_user_who_stops_his_deputies_hurts_nobody_else() {
    a_user_meddles("STOP");
}
