//! A process that cannot move is refused, and keeps running.

use super::{Script, can_move, compile, start_state};
use ssi_tests::{cluster, wait_until};

#[test]
fn check_lists_every_obstacle_and_the_process_runs_on() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = r#"
import ctypes, fcntl, mmap, os, socket, tempfile
held = [None, open("/ssi/a", "a"), socket.socket(socket.AF_UNIX), socket.create_server(("127.0.0.1", 0)),
        os.eventfd(0), mmap.mmap(-1, 4096), open("/dev/ptmx"), os.pipe(), socket.socketpair(), open("/proc/uptime")]
if os.fork() == 0:
    os.read(held[4], 8)
held[0] = tempfile.NamedTemporaryFile(dir="/dev/shm"); ctypes.CDLL(None).inotify_init()
fcntl.lockf(held[0], fcntl.LOCK_EX); fcntl.flock(held[1], fcntl.LOCK_SH)
fcntl.flock(os.open("/ssi", os.O_RDONLY), fcntl.LOCK_SH)
with open("/ssi/mapped", "w+") as file:
    file.truncate(4096), fcntl.flock(file, fcntl.LOCK_EX)
    ctypes.CDLL(None).mmap(None, 4096, 1, 1, file.fileno(), ctypes.c_long(0))
print(os.getpid(), flush=True)
print(input(), os.uname().nodename)"#;
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -c '{program}'; true"));
    let pid = script.line();
    let check = cluster.sh(2, &format!("migrate --check {pid}"));
    assert_eq!(check.code, 1, "{check:?}");
    let expected = [
        "not a connected stream",
        "a listening socket",
        "a kernel object: anon_inode:inotify",
        "a kernel object shared with process",
        "memory shared with process",
        "a device: /dev/",
        "a pipe that process",
        "a socket that process",
        "a node-local file with a record lock",
        "a file whose lock is shared with process",
        "a file that describes this node",
        "a locked file: /ssi\n",
        "still mapped and locked: /ssi/mapped",
    ];
    expected.iter().for_each(|reason| assert!(check.out.contains(reason), "{reason}: {}", check.out));
    let refused = cluster.sh(2, &format!("migrate {pid} 2"));
    assert!(refused.code == 1 && refused.err.contains("stays on node 1: "), "{refused:?}");
    script.send("here");
    assert_eq!(script.line(), "here node1");
}

#[test]
fn an_io_uring_is_refused_by_name_and_with_a_remedy() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = r#"
import ctypes, mmap, os
ring = ctypes.CDLL(None).syscall(425, 8, ctypes.create_string_buffer(120))
ctypes.CDLL(None).mmap(None, 4096, 3, mmap.MAP_SHARED, ring, ctypes.c_long(0))
print(os.getpid() if ring >= 0 else "none", flush=True)
input(), os.close(ring), print("only mapped", flush=True)
print(input())"#;
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -c '{program}'; true"));
    let pid = script.line();
    if pid == "none" {
        return println!("skipped: needs io_uring");
    }
    for answer in ["only mapped", "on"] {
        for command in [format!("migrate {pid} 2"), format!("ssi checkpoint {pid} /ssi/image")] {
            let ran = cluster.sh(1, &command);
            assert!(ran.code != 0 && ran.err.contains("kernel.io_uring_disabled"), "{ran:?}");
            assert!(!ran.err.contains("anon_inode"), "{ran:?}");
        }
        script.send("on");
        assert_eq!(script.line(), answer);
    }
}

#[test]
fn a_process_in_a_landlock_sandbox_stays_in_it() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = r#"
import ctypes, os, sys, threading
libc = ctypes.CDLL(None); libc.prctl(38, 1, 0, 0, 0)
def work():
    rules = libc.syscall(444, (5).to_bytes(8, "little"), 8, 0)
    if rules < 0: return print("none")
    libc.syscall(446, rules, 0), os.close(rules), print(os.getpid()), input()
    print(libc.open(b"/dev/null", 0), os.dup(0) == rules)
threading.Thread(target=work).start() if sys.argv[1:] else work()"#;
    for mode in ["", "thread"] {
        let mut script =
            Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -uc '{program}' {mode}; true"));
        let pid = script.line();
        if pid == "none" {
            return println!("skipped: needs Landlock");
        }
        let threads = cluster.ok(1, &format!("ls /proc/{pid}/task"));
        for command in [format!("migrate {pid} 2"), format!("ssi checkpoint {pid} /ssi/image --kill")] {
            let ran = cluster.sh(1, &command);
            assert!(ran.code != 0 && ran.err.contains("Landlock sandbox"), "{ran:?}");
        }
        assert_eq!(cluster.ok(1, &format!("ls /proc/{pid}/task")), threads);
        script.send("on");
        assert_eq!(script.line(), "-1 True");
    }
}

#[test]
fn a_process_stays_while_it_holds_a_semaphore_with_undo() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = r#"
import ctypes, os, struct, sys, threading
libc = ctypes.CDLL(None); threading.Thread().start()
made = libc.semget(0, 2, 0o600); libc.semctl(made, 0, 16, 1); libc.semctl(made, 1, 16, 32766)
print(os.getpid())
for line in sys.stdin:
    assert libc.semop(made, struct.pack("3h", *map(int, line.split()), 0x1000), 1) == 0
    print(libc.semctl(made, 0, 12), libc.semctl(made, 1, 12))"#;
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -uc '{program}'; true"));
    let pid = script.line();
    let (migrate, checkpoint) =
        (format!("migrate {pid} 2"), format!("ssi checkpoint {pid} /ssi/image --kill"));
    for (index, change, command) in
        [(0, -1, &migrate), (0, 1, &migrate), (1, -1, &migrate), (1, 1, &checkpoint)]
    {
        script.send(&format!("{index} {change}"));
        script.line();
        let refused = cluster.sh(1, command);
        assert!(
            refused.code != 0 && refused.err.contains(&format!("holds semaphore {index} of")),
            "{refused:?}"
        );
        script.send(&format!("{index} {}", -change));
        assert_eq!(script.line(), "1 32766");
    }
    assert_eq!(cluster.ok(1, &format!("{migrate} && where_pid {pid}")), "2");
}

#[test]
fn rights_pins_and_the_target_are_obeyed() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(2);
    let refusal = |command: &str| {
        let ran = cluster.sh(1, command);
        assert_eq!(ran.code, 1, "{command}: {ran:?}");
        ran.err
    };
    let (_confined, pid) = start_state(&cluster, &dir, "ssi cap --drop migrate", "1");
    assert!(refusal(&format!("migrate {pid} 2")).contains("ssi cap"));
    let (_pinned, pid) = start_state(&cluster, &dir, "onnode --pin 2", "1");
    assert!(refusal(&format!("migrate {pid} 1")).contains("onnode --pin"));
    let (mut script, pid) = start_state(&cluster, &dir, "", "1");
    assert!(refusal(&format!("migrate --pin {pid} && migrate {pid} 2")).contains("pinned"));
    assert!(refusal(&format!("migrate --unpin {pid} && ssi node drain 2 && onnode 2 sh -c 'until ssi nodes | grep -qi drained; do :; done' && migrate {pid} 2")).contains("drained"));
    cluster.ok(2, "ssi node undrain 2");
    assert!(refusal(&format!("migrate {pid} 9")).contains("no node"));
    assert!(refusal("migrate 4000000 2").contains("no such process"));
    if rustix::process::geteuid().is_root() {
        assert!(refusal(&format!("setpriv --reuid 61028 migrate {pid} 2")).contains("only its owner"));
    }
    // A file that only node 1 has, outside the directories that a process keeps.
    let private =
        Script::start(&cluster, 1, "cd /; echo 1 >/run/f; sh -c 'echo $$; read line' 5</run/f; true");
    assert!(refusal(&format!("migrate {} 2", private.line())).contains("on node 2: cannot open /run/f"));
    wait_until("node 2 takes it", super::WAIT_LIMIT, || {
        cluster.sh(1, &format!("migrate --check {pid} 2")).code == 0
    });
    assert_eq!(script.node(), 1);
}

#[test]
fn a_program_that_only_the_source_has_travels_as_a_copy() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let mut script = Script::start(
        &cluster,
        1,
        "cd /; cp /bin/sh /dev/shm/sh; /dev/shm/sh -c 'echo $$; read line; echo $line'; echo $?",
    );
    let pid = script.line();
    assert_eq!(
        cluster.ok(1, &format!("migrate {pid} 2 && migrate {pid} 1 && migrate {pid} 2 && where_pid {pid}")),
        "2"
    );
    script.send("alive");
    assert_eq!([script.line(), script.line()], ["alive", "0"]);
}

#[test]
fn without_the_set_user_id_stub_only_roots_processes_return_home() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root has other users");
    }
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    let (network, incarnation, config) =
        (cluster.network(3), cluster.life(1, 3), cluster.node_dir(3).join("node.toml"));
    cluster.kill_node(3);
    wait_until("node 3 has ended", super::WAIT_LIMIT, || cluster.pids(3).is_empty());
    std::fs::write(&config, format!("setuid_stub = false\n{}", std::fs::read_to_string(&config).unwrap()))
        .unwrap();
    cluster.start_node(&network);
    wait_until("node 3 is back", super::WAIT_LIMIT, || {
        cluster.life(1, 3) > incarnation && cluster.sh(1, "onnode 3 onnode 1 true").code == 0
    });
    assert_eq!(
        cluster.ok(1, "for n in 2 3; do onnode $n stat -c %a /run/ssi/restore/ssi-stub; done"),
        "4555\n555"
    );
    let user = "setpriv --reuid 61028 --regid 61028 --clear-groups";
    for (prefix, end) in [("", 3), (user, 2)] {
        let mut script =
            Script::start(&cluster, 3, &format!("cd /; {prefix} {}/state 1; true", dir.path().display()));
        let home = cluster.sh(1, &format!("migrate {0} 2 && migrate {0} 3", script.line()));
        assert_eq!((script.node(), home.err.contains("setuid_stub = false")), (end, end == 2), "{home:?}");
    }
    let (mut guest, pid) = start_state(&cluster, &dir, user, "1");
    cluster.ok(1, &format!("migrate {pid} 3"));
    assert_eq!(guest.node(), 3);
}

#[test]
fn a_process_stays_if_its_limits_leave_no_room_for_a_shadow() {
    if !super::can_move() {
        return;
    }
    let cluster = cluster!(2);
    let echo = |limits: &str| {
        let mut script = Script::start(&cluster, 1, &format!("cd /; echo $$; ulimit {limits}; exec cat"));
        let pid = script.line();
        script.send("ready");
        assert_eq!(script.line(), "ready", "{limits}");
        (script, pid)
    };
    for (option, value) in [('v', 12_000), ('d', 3_000), ('s', 64), ('n', 5)] {
        let (mut script, pid) = echo(&format!("-{option} {value}"));
        let ran = cluster.sh(1, &format!("migrate {pid} 2"));
        assert!(ran.code == 1 && ran.err.contains(&format!("needs `ulimit -H{option}` of")), "{ran:?}");
        script.send("alive");
        assert_eq!(script.line(), "alive");
    }
    for limits in ["-v 65536 -d 16384 -s 256 -n 16", "-S -v 12000 -d 3000 -s 64 -n 5"] {
        let (mut script, pid) = echo(limits);
        for node in [2, 1] {
            cluster.ok(1, &format!("migrate {pid} {node}"));
            script.send("alive");
            assert_eq!(script.line(), "alive", "{limits} on node {node}");
        }
    }
}

#[test]
fn descriptors_that_a_neighbour_closes_are_not_taken_for_shared_ones() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let program = r#"
import os, subprocess, sys
def start(code):
    line = [sys.executable, "-c", "import os\n" + code]
    child = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
    return child
own = start("[os.eventfd(0) for _ in range(200)]; print(flush=True); input()")
neighbour = start("print(flush=True)\nwhile True: [os.close(n) for n in [os.eventfd(0) for _ in range(200)]]")
codes = {subprocess.run(["migrate", "--check", str(own.pid)], stdout=sys.stderr).returncode for _ in range(10)}
own.kill(), neighbour.kill(), print(codes)"#;
    assert_eq!(cluster.ok(1, &format!("cd /; /usr/bin/python3 -c '{program}'")), "{0}");
}

#[test]
fn commands_that_start_beside_a_task_are_not_taken_for_sharers_of_its_streams() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let script = Script::start(&cluster, 1, "cd /; onnode 2 sh -c 'echo $$; exec cat'");
    let checks = format!("for _ in $(seq 30); do migrate --check {} || exit; done", script.line());
    let starts = "while [ ! -e /ssi/done ]; do onall true; done";
    cluster.ok(1, &format!("cd /; ({starts}) & ({checks}); code=$?; touch /ssi/done; wait; exit $code"));
}
