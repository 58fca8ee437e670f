//! The real `ssi-init` in namespaces of its own, with the test in the role of `ssid`.

#[path = "init/credential_helpers.rs"]
mod credential_helpers;
#[path = "init/node.rs"]
mod node;
#[path = "init/pidfd_proxies.rs"]
mod pidfd_proxies;
#[path = "init/shadows.rs"]
mod shadows;
#[path = "init/signals.rs"]
mod signals;
#[path = "init/streams.rs"]
mod streams;

use node::{Daemon, Node, NodeOptions, is_root, pause, shell, spec, task};
use pm::wire::init::{HeartbeatConfig, InitReport, Request};
use pm::wire::{
    CHANNEL, Chunk, Credentials, ResourceLimit, STDIN, STDOUT, Signal, StdioMode, StreamOffset, TO_THE_END,
    TaskSpec, WindowSize,
};
use std::net::UdpSocket;
use std::time::Instant;

macro_rules! node_or_skip {
    ($wish:expr) => {
        match Node::start($wish) {
            Some(node) => node,
            None => return,
        }
    };
}
pub(crate) use node_or_skip;

#[test]
fn how_a_task_ends_comes_back_exactly() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    assert_eq!(daemon.run(1, spec(&["true"])).0, 0);
    assert_eq!(daemon.run(2, spec(&["false"])).0, 1 << 8);
    assert_eq!(daemon.run(3, shell("kill -SEGV $$")).0, 11);
    assert_eq!(daemon.run(4, shell("exit 77")).0, 77 << 8);
    let scratch = tempfile::tempdir().unwrap();
    let cwd = scratch.path().to_str().unwrap().as_bytes().to_vec();
    let limits = vec![ResourceLimit { resource: 4, soft: u64::MAX, hard: u64::MAX }];
    let dumping = daemon.run(5, TaskSpec { cwd, limits, ..shell("kill -QUIT $$") }).0;
    assert!(dumping == 3 | 0x80 || dumping == 3, "{dumping:#x}: with the core bit where cores are allowed");
}

/// The client waits for the output written up to the exit, not for other processes that still hold the pipe.
#[test]
fn the_end_of_a_task_says_how_much_it_has_written() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    for (index, script, far) in
        [(1, "sleep 100 & printf abc", [3, 0]), (2, "printf abc", [TO_THE_END, TO_THE_END])]
    {
        daemon.spawn(index, shell(script)).unwrap();
        let written = daemon.change(index).written;
        assert_eq!(
            written,
            [(1, far[0]), (2, far[1])].map(|(stream, offset)| StreamOffset { stream, offset })
        );
    }
}

#[test]
fn the_first_pid_is_the_first_of_the_home_region() {
    let node = node_or_skip!(NodeOptions::default());
    let started = node.daemon().spawn(1, spec(&["true"])).unwrap();
    assert_eq!((started.pid, started.node), (16_384, 1));
    assert!(started.start_time > 0);
}

#[test]
fn what_cannot_be_started_says_why() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let failed = daemon.spawn(1, spec(&["no-such-program"])).unwrap_err();
    assert_eq!((failed.errno, failed.what.as_str()), (2, "exec no-such-program"));
    let failed = daemon.spawn(2, spec(&["/etc/passwd"])).unwrap_err();
    assert_eq!((failed.errno, failed.what.as_str()), (13, "exec /etc/passwd"));
    let failed = daemon.spawn(3, TaskSpec { cwd: b"/nowhere".to_vec(), ..spec(&["true"]) }).unwrap_err();
    assert_eq!((failed.errno, failed.what.as_str()), (2, "chdir /nowhere"));
    let failed = daemon.spawn(4, TaskSpec::default()).unwrap_err();
    assert_eq!(failed.errno, 2);
}

#[test]
fn a_task_inherits_what_its_caller_has() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let limits = vec![
        ResourceLimit { resource: 7, soft: 100, hard: 200 },
        ResourceLimit { resource: 3, soft: 1 << 20, hard: 1 << 21 },
    ];
    let script = "umask; pwd; ulimit -n; ulimit -s; hostname; kill -TERM $$; echo ignored; cat /proc/self/stat | cut -d' ' -f5; echo $$";
    let wanted = TaskSpec { umask: 0o27, limits, ignored_signals: 1 << 14, ..shell(script) };
    let (status, output) = daemon.run(1, wanted);
    assert_eq!(status, 0, "{output}");
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[..6], ["0027", "/tmp", "100", "1024", "testnode", "ignored"]);
    assert_eq!(lines[6], lines[7], "it leads a process group of its own");
}

#[test]
fn another_user_is_another_user() {
    if !is_root() {
        return eprintln!("skipped: only root may become somebody else");
    }
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let credentials = Some(Credentials { uid: 4242, gid: 4343, groups: vec![4444] });
    let (_, output) =
        daemon.run(1, TaskSpec { credentials, ..shell("id -u; id -g; id -G; echo again > /dev/stdout") });
    assert_eq!(output, "4242\n4343\n4343 4444\nagain\n");
}

#[test]
fn bytes_go_through_a_task_whole_across_daemons() {
    let node = node_or_skip!(NodeOptions::default());
    let mut first = node.daemon();
    first.spawn(1, spec(&["cat"])).unwrap();
    let data: Vec<u8> = (0..200_000u32).map(|n| (n % 251) as u8).collect();
    for (n, chunk) in data[..100_000].chunks(32_000).enumerate() {
        let piece =
            Chunk { stream: STDIN, offset: n as u64 * 32_000, data: chunk.to_vec().into(), end: false };
        first.send_request(Some(task(1)), Request::Input(piece));
    }
    assert!(!first.chunk(1, STDOUT).data.is_empty(), "read, but not acknowledged");
    drop(first);
    let mut second = node.daemon();
    let accepted = second.wait_for(|message| match &message.report {
        Some(InitReport::Task(state)) => Some(state.accepted.clone()),
        _ => None,
    });
    assert_eq!(accepted[0].stream, STDIN);
    let from = accepted[0].offset as usize;
    for (n, chunk) in data[from..].chunks(32_000).enumerate() {
        let offset = (from + n * 32_000) as u64;
        let piece = Chunk {
            stream: STDIN,
            offset,
            data: chunk.to_vec().into(),
            end: offset as usize + chunk.len() == data.len(),
        };
        second.send_request(Some(task(1)), Request::Input(piece));
    }
    assert!(second.output(1, STDOUT, 0) == data);
    assert!(second.change(1).ended);
    drop(second);
    let mut third = node.daemon();
    let change = third.wait_for(|message| match &message.report {
        Some(InitReport::Task(state)) => state.change.clone(),
        _ => None,
    });
    assert_eq!((change.ended, change.wait_status), (true, 0), "an end is told until it is forgotten");
    third.send_request(Some(task(1)), Request::Forget(()));
    drop(third);
    let mut fourth = node.daemon();
    assert_eq!(fourth.run(2, spec(&["true"])).0, 0);
}

#[test]
fn a_terminal_is_a_terminal() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let wanted = TaskSpec {
        stdio: StdioMode::Pty as i32,
        rows: 33,
        columns: 99,
        ..shell("tty >/dev/tty; stty size; read x; stty size; cat")
    };
    daemon.spawn(1, wanted).unwrap();
    let mut shown = String::new();
    while !shown.contains("33 99\r\n") {
        shown += &daemon.line(1, STDOUT);
    }
    assert!(shown.contains("/dev/pts/"), "{shown:?}");
    daemon.send_request(
        Some(task(1)),
        Request::Resize(WindowSize { rows: 44, columns: 111, foreground: false }),
    );
    daemon.send_request(
        Some(task(1)),
        Request::Input(Chunk { stream: STDIN, offset: 0, data: b"go\n\x04".to_vec().into(), end: false }),
    );
    let rest = String::from_utf8(daemon.output(1, STDOUT, shown.len() as u64)).unwrap();
    assert!(rest.contains("44 111"), "{rest:?}");
    assert_eq!(daemon.change(1).wait_status, 0, "^D ends cat");
}

#[test]
fn a_terminal_that_is_gone_hangs_up() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let script = "trap 'echo hung up; exit 7' HUP; echo ready; read x; read y; echo never";
    daemon.spawn(1, TaskSpec { stdio: StdioMode::Pty as i32, ..shell(script) }).unwrap();
    assert_eq!(daemon.line(1, STDOUT), "ready\r\n");
    let typed = Chunk { stream: STDIN, offset: 0, data: b"the last line\n".to_vec().into(), end: true };
    daemon.send_request(Some(task(1)), Request::Input(typed));
    assert_eq!(daemon.change(1).wait_status >> 8, 7);
}

#[test]
fn a_task_on_a_terminal_is_suspended_by_the_key_for_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let wanted = TaskSpec { stdio: StdioMode::Pty as i32, ..shell("echo ready; exec sleep 1000") };
    daemon.spawn(1, wanted).unwrap();
    daemon.line(1, STDOUT);
    let key = Chunk { stream: STDIN, offset: 0, data: vec![0x1a].into(), end: false };
    daemon.send_request(Some(task(1)), Request::Input(key.clone()));
    assert_eq!(daemon.change(1).wait_status, 0x137f);
    daemon.send_request(Some(task(1)), Request::Input(key));
    let wake = Signal { number: libc::SIGCONT as u32, privileged: true, ..Signal::default() };
    daemon.send_request(Some(task(1)), Request::Signal(wake));
    assert_eq!(
        daemon.change(1).wait_status,
        0xffff,
        "the same key again, after a reconnection, is no new one"
    );
}

#[test]
fn merged_streams_keep_their_order_and_a_channel_speaks_both_ways() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let script = "echo one; echo two >&2; echo three; read x <&$PMI_FD; echo got $x >&$PMI_FD";
    let wanted = TaskSpec { stdio: StdioMode::Merged as i32, channel_env: "PMI_FD".into(), ..shell(script) };
    daemon.spawn(1, wanted).unwrap();
    let ping = Chunk { stream: CHANNEL, offset: 0, data: b"ping\n".to_vec().into(), end: false };
    daemon.send_request(Some(task(1)), Request::Input(ping));
    assert_eq!(daemon.output(1, CHANNEL, 0), b"got ping\n");
    assert_eq!(daemon.output(1, STDOUT, 0), b"one\ntwo\nthree\n");
}

#[test]
fn a_pid_can_be_kept_and_is_never_given_twice() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    let kept = TaskSpec { keep_pid: 50_123, ..spec(&["sleep", "1000"]) };
    assert_eq!(daemon.spawn(1, kept.clone()).unwrap().pid, 50_123);
    let failed = daemon.spawn(2, kept).unwrap_err();
    assert_eq!((failed.errno, failed.what.as_str()), (17, "start a process with pid 50123"));
    assert_eq!(daemon.spawn(3, spec(&["true"])).unwrap().pid, 16_384, "the cursor stays at home");
}

#[test]
fn a_full_region_overflows_into_the_node_local_one_and_comes_back() {
    let node = node_or_skip!(NodeOptions { region: 512, ..NodeOptions::default() });
    let mut daemon = node.daemon();
    let script = "n=0; while [ $n -lt 600 ]; do sleep 1000 >/dev/null & echo $!; n=$((n+1)); done";
    let (status, output) = daemon.run(1, shell(script));
    let mut pids: Vec<u32> = output.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!((status, pids.len()), (0, 600));
    pids.sort_unstable();
    pids.dedup();
    assert_eq!(pids.len(), 600, "none twice");
    assert!(pids.iter().all(|pid| (300..1024).contains(pid)));
    assert!(pids.iter().filter(|pid| **pid >= 512).count() > 450, "the home region first");
}

#[test]
fn hearts_beat_without_a_daemon() {
    let node = node_or_skip!(NodeOptions::default());
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(node::DEADLINE)).unwrap();
    let mut daemon = node.daemon();
    let watchers = vec![socket.local_addr().unwrap().to_string()];
    daemon.send_request(
        None,
        Request::Heartbeat(HeartbeatConfig { watchers, interval_ms: 10, node: 1, by_turns: false }),
    );
    let mut last = 0;
    for n in 0..10 {
        let mut datagram = [0; 512];
        let length = socket.recv(&mut datagram).unwrap();
        let beat = membership::Heartbeat::decode(&datagram[..length], &node::KEY, "test").unwrap();
        assert!(beat.sequence > last && beat.incarnation.0 == 5);
        last = beat.sequence;
        if n == 2 {
            daemon = Daemon::connect(&node.config.init_socket, true);
        }
    }
    drop(daemon);
}

#[test]
fn forgetting_a_running_task_ends_all_of_it() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    daemon.spawn(1, shell("sleep 1000 & echo $!; wait")).unwrap();
    let grandchild: i32 = daemon.line(1, STDOUT).trim().parse().unwrap();
    let check = Signal { target: grandchild, privileged: true, ..Signal::default() };
    assert_eq!(daemon.signal(check.clone()), 0);
    daemon.send_request(Some(task(1)), Request::Forget(()));
    let start = Instant::now();
    while daemon.signal(check.clone()) != libc::ESRCH as u32 {
        assert!(start.elapsed() < node::DEADLINE);
        pause();
    }
}

#[test]
fn a_request_of_a_later_version_is_refused_and_nothing_else_happens() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    for about in [None, Some(task(1))] {
        daemon.send(about, None);
        let errno = daemon.wait_for(|message| match message.report {
            Some(InitReport::Errno(errno)) if message.task == about => Some(errno),
            _ => None,
        });
        assert_eq!(errno, libc::ENOSYS as u32);
    }
    assert_eq!(daemon.run(1, spec(&["true"])).0, 0);
}

#[test]
fn shutdown_ends_the_view() {
    let mut node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    daemon.spawn(1, spec(&["sleep", "1000"])).unwrap();
    daemon.send_request(None, Request::Shutdown(()));
    assert_eq!(node.ended(), Some(0));
}

fn look_around(request: NodeOptions) {
    let node = node_or_skip!(request);
    let mut daemon = node.daemon();
    let script = "readlink /run/ssi/admin.sock /run/ssi/bin/onnode; test -x /run/ssi/bin/ssi && echo exec; \
                  ls -A /dev/shm | wc -l; stat -f -c %T /run; cat /run/ssi/localproc/sys/kernel/pid_max; \
                  test -d /usr/bin && test -e /dev/null && echo tree";
    let (status, output) = daemon.run(1, shell(script));
    assert_eq!(output, "admin/admin.sock\nssi-quick\nexec\n0\ntmpfs\n32768\ntree\n");
    assert_eq!(status, 0);
}

#[test]
fn the_view_is_put_together() {
    look_around(NodeOptions::default());
}

#[test]
fn the_view_is_put_together_in_a_user_namespace() {
    look_around(NodeOptions { user_namespace: true, ..NodeOptions::default() });
}

#[test]
fn fuse_stands_at_proc_and_ssi_and_localview_sees_behind() {
    look_at_mounts(NodeOptions { fuse: true, ..NodeOptions::default() });
}

#[test]
fn fuse_stands_in_a_user_namespace_as_well() {
    look_at_mounts(NodeOptions { fuse: true, user_namespace: true, ..NodeOptions::default() });
}

fn look_at_mounts(request: NodeOptions) {
    let node = node_or_skip!(request);
    let mut daemon = node.daemon();
    let data = Daemon::connect(&node.config.init_socket, true);
    assert_eq!((daemon.descriptors.len(), data.descriptors.len()), (5, 2));
    let (_, mounts) = daemon.run(1, spec(&["cat", "/run/ssi/localproc/1/mountinfo"]));
    assert!(mounts.contains(" /proc ") && mounts.contains(" - fuse ssi-proc "), "{mounts}");
    assert!(mounts.contains(" /ssi ") && mounts.contains(" - fuse ssi "), "{mounts}");
    let local = TaskSpec { local_view: true, ..spec(&["cat", "/proc/1/comm"]) };
    assert_eq!(daemon.run(2, local), (0, "ssi-init\n".into()));
    assert_ne!(
        daemon.signal(Signal { target: 1, number: 15, privileged: true, sender: 9, ..Signal::default() }),
        libc::EPERM as u32
    );
    // A task blocked on the unserved FUSE mount ends with the view.
    daemon.spawn(3, spec(&["ls", "/ssi"])).unwrap();
    daemon.send_request(None, Request::Shutdown(()));
    let mut node = node;
    assert_eq!(node.ended(), Some(0));
}
