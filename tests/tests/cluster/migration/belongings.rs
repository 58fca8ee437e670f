//! Kernel objects, shared memory and locks move with a process. Its local files, connections and children stay within its reach.

use super::{Script, WAIT_LIMIT, can_move};
use crate::launch::file;
use rustix::process::{Pid, Signal, kill_process};
use ssi_tests::{Cluster, cluster, wait_until};

const ROUTE: [u32; 4] = [2, 3, 1, 2];
/// Two lent directories on one filesystem, as on most machines.
const ONE_DISK: &str =
    "onall sh -c 'mount -t tmpfs none /mnt; mkdir -m 777 /mnt/user /mnt/tmp; mount --bind /mnt/tmp /var/tmp'";

/// Starts scenes of `belongings.py` on node 1, as an ordinary user if there are any.
fn start(cluster: &Cluster, scenes: &str) -> (Script, String) {
    let program = file(cluster, "belongings.py", include_str!("belongings.py"));
    let user = if rustix::process::geteuid().is_root() {
        "setpriv --reuid 61028 --regid 61028 --clear-groups"
    } else {
        ""
    };
    let command = format!(
        "cd /; HOME=/mnt/user {user} /usr/bin/python3 -c \"$(cat {program})\" {scenes}; echo status $?"
    );
    let script = Script::start(cluster, 1, &command);
    let pid = script.line();
    (script, pid)
}

fn tour(setup: &str, scenes: &str) {
    if !can_move() {
        return;
    }
    tour_on(&cluster!(3), setup, scenes);
}

pub(super) fn tour_on(cluster: &Cluster, setup: &str, scenes: &str) {
    cluster.ok(1, setup);
    let (mut script, pid) = start(cluster, scenes);
    for node in ROUTE {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    assert_eq!(script.finish(), "status 0");
}

/// For a cluster without root.
pub fn tour_with_everything() {
    tour(
        &format!("{ONE_DISK}; cd /ssi; touch flock posix ofd"),
        "events memory files identities streams locks",
    );
    tour("true", "children");
    check_order(&["1,9 pipe,signal,exit 2"]);
}

/// Without root, the home learns of an open only afterwards, and that includes the one of a process that returns.
pub fn tour_with_mappings() {
    tour("true", "memory viewer");
}

#[test]
fn event_descriptors_shared_memory_and_affinity_move() {
    tour("true", "events memory viewer");
}

#[test]
fn a_process_and_its_later_children_keep_the_files_of_its_home() {
    let setup = "onall sh -c 'mount -t tmpfs none /var/tmp; mount -t tmpfs none /mnt'; mkdir -m 777 /mnt/user; umask 77; echo >/dev/shm/secret";
    tour(setup, "files");
}

#[test]
#[ignore = "long"]
fn a_mapping_and_the_processes_of_its_home_see_each_others_writes() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root gets fanotify's permission events");
    }
    tour("true", "turns");
}

/// Maps 1 MiB of /mnt/f, on a disk of 256 KiB. For each number that it reads, it fills that many bytes.
/// It turns read-ahead off, which could take the last space for later pages.
fn start_mapper(cluster: &Cluster) -> (Script, String) {
    let program = "import mmap, os, sys
file = open('f', 'w+b'); file.truncate(1 << 20); memory = mmap.mmap(file.fileno(), 0); print(os.getpid())
for count in map(int, sys.stdin): memory.madvise(mmap.MADV_RANDOM); memory[:count] = b'x' * count; print('stored')";
    let setup = "ulimit -c 0; mount -t tmpfs -o size=256k none /mnt; cd /mnt";
    let script =
        Script::start(cluster, 1, &format!("{setup}; /usr/bin/python3 -uc \"{program}\"; kill -l $?"));
    let pid = script.line();
    (script, pid)
}

#[test]
fn a_store_that_the_disk_of_its_home_cannot_take_raises_sigbus() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let (mut script, pid) = start_mapper(&cluster);
    let refused = cluster.sh(1, &format!("migrate {pid} 2 9>>/mnt/f"));
    assert!(refused.err.contains("memory shared with process"), "{refused:?}");
    cluster.ok(1, &format!("migrate {pid} 2"));
    script.send("262144\n262145");
    assert_eq!([script.line(), script.line()], ["stored", "BUS"]);
    assert_eq!(cluster.ok(1, "tr -cd x </mnt/f | wc -c"), "262144");
}

#[test]
#[ignore = "long"]
fn a_mapping_that_cannot_get_its_turn_raises_sigbus() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let (mut script, pid) = start_mapper(&cluster);
    let writer = Script::start(&cluster, 1, &format!("migrate {pid} 2; exec 9>>/mnt/f; echo; cat"));
    writer.line();
    script.send("1");
    assert_eq!(script.line(), "BUS");
}

#[test]
fn the_files_of_its_home_keep_their_device_and_inode_numbers() {
    tour(ONE_DISK, "identities");
}

#[test]
#[ignore = "long"]
fn a_program_that_was_executed_away_keeps_its_device_numbers_at_home() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    cluster.ok(1, ONE_DISK);
    let program = file(&cluster, "belongings.py", include_str!("belongings.py"));
    let shell = format!("echo $$; read go; exec /usr/bin/python3 {program} identities");
    let mut script =
        Script::start(&cluster, 1, &format!("cd /; HOME=/mnt/user sh -c '{shell}'; echo status $?"));
    cluster.ok(1, &format!("migrate {} 2", script.line()));
    script.send("");
    let pid = script.line();
    for node in [1, 3, 1] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    assert_eq!(script.finish(), "status 0");
}

#[test]
fn a_mapping_whose_pages_are_present_ends_with_either_forwarder() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import mmap, os, time
file = open('/dev/shm/f', 'w+b'); file.truncate(4096); memory = mmap.mmap(file.fileno(), 0); print(os.getpid())
memory[0] = ord(input()); print()
while True: time.sleep(1)";
    let command = format!("cd /; ulimit -c 0; /usr/bin/python3 -uc \"{program}\"; kill -l $?");
    for lost in [1, 2] {
        let mut script = Script::start(&cluster, 1, &command);
        cluster.ok(1, &format!("migrate {} 2", script.line()));
        script.send("a");
        script.line();
        let sentinels = || cluster.process(2, "ssi-sentinel");
        wait_until("the sentinel runs", WAIT_LIMIT, || !sentinels().is_empty());
        let first = sentinels()[0];
        ssi_tests::kill(first);
        let has_mount = |pid: &i32| {
            let mut fds = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            fds.any(|fd| std::fs::read_link(fd.path()).is_ok_and(|file| file.ends_with("fuse")))
        };
        wait_until("another has taken over", WAIT_LIMIT, || {
            sentinels().iter().any(|pid| *pid != first && has_mount(pid))
        });
        ssi_tests::kill(cluster.process(lost, "ssi-forward")[0]);
        assert_eq!(script.line(), "BUS", "node {lost}");
    }
    wait_until("the sentinel has ended", WAIT_LIMIT, || cluster.process(2, "ssi-sentinel").is_empty());
}

#[test]
#[ignore = "long"]
fn a_busy_mapping_can_be_read_and_ends_with_its_forwarder() {
    if !can_move() || !rustix::process::geteuid().is_root() {
        return println!("skipped: only root gets fanotify's permission events");
    }
    let cluster = cluster!(2);
    let program = "import mmap, os, select
file = open('/dev/shm/f', 'w+b'); file.truncate(2 << 20); memory = mmap.mmap(file.fileno(), 0); print(os.getpid())
memory[0] = ord(input()); print()
while not select.select([0], [], [], 0)[0]: memory[1::4096] = bytes(512)
memory[1::4096] = bytes(512); print()
while True: memory[1::4096] = bytes(512)";
    let mut script = Script::start(
        &cluster,
        1,
        &format!("cd /; ulimit -c 0; /usr/bin/python3 -uc \"{program}\"; kill -l $?"),
    );
    cluster.ok(1, &format!("migrate {} 2", script.line()));
    script.send("a");
    script.line();
    assert_eq!(cluster.ok(1, "head -c1 /dev/shm/f"), "a");
    // That read has taken the pages away. Without new stores, the next open would have nothing to write back.
    script.send("");
    script.line();
    // The first page that is written back changes the file's time.
    let changed = "stat -c %y /dev/shm/f";
    let wait =
        format!("old=$({changed}); true </dev/shm/f & while [ \"$({changed})\" = \"$old\" ]; do :; done");
    let opener = Script::start(&cluster, 1, &format!("{wait}; echo; wait $!; echo $?"));
    opener.line();
    ssi_tests::kill(cluster.process(2, "ssi-forward")[0]);
    assert_eq!([opener.line(), script.line()], ["0", "BUS"]);
}

#[test]
#[ignore = "long"]
fn the_stores_of_a_killed_process_reach_a_slow_home() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import mmap, os
file = open('/dev/shm/f', 'w+b'); file.truncate(8 << 20); memory = mmap.mmap(file.fileno(), 0); print(os.getpid())
input(); memory[::8192] = b'x' * 1024; print(); input(); os.kill(os.getpid(), 9)";
    let mut script = Script::start(
        &cluster,
        1,
        &format!("cd /; /usr/bin/python3 -uc \"{program}\"; tr -cd x </dev/shm/f | wc -c"),
    );
    cluster.ok(1, &format!("migrate {} 2", script.line()));
    script.send("");
    script.line();
    let forwarder = Pid::from_raw(cluster.process(1, "ssi-forward")[0]).unwrap();
    kill_process(forwarder, Signal::STOP).unwrap();
    script.send("");
    // Longer than the requests of a killed process are otherwise kept.
    cluster.ok(2, "sleep 2");
    kill_process(forwarder, Signal::CONT).unwrap();
    assert_eq!(script.line(), "1024");
}

#[test]
fn a_write_lands_in_the_mounts_of_its_home() {
    if !can_move() {
        return;
    }
    let (cluster, shared) = (cluster!(3), tempfile::tempdir().unwrap());
    let enter = format!("cd {}", shared.path().display());
    cluster.ok(1, &format!("{enter}; mkdir 1 3; for n in 1 3; do onnode $n mount -t tmpfs none $n; done"));
    let shell = "echo $$; while read n; do echo $n >>1/f; echo $n >>3/f; echo; done";
    let mut script = Script::start(&cluster, 1, &format!("{enter}; sh -c '{shell}'; cat 1/f 3/f | xargs"));
    let pid = script.line();
    for node in [2, 3, 1, 3] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        script.send(&node.to_string());
        script.line();
    }
    assert_eq!(script.finish(), "2 3 1 3 2 3 1 3");
}

#[test]
fn pipes_and_connections_lose_no_byte() {
    tour("true", "streams");
}

#[test]
fn a_parent_waits_for_the_children_that_it_has_left() {
    tour("true", "children");
}

#[test]
#[ignore = "long"]
fn an_aborted_move_leaves_relays_and_locks_as_they_were() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    cluster.ok(1, "cd /ssi; umask 0; touch flock posix ofd");
    let (mut script, pid) = start(&cluster, "streams locks events");
    for (from, to) in [(1, 2), (2, 3), (3, 1), (1, 2)] {
        cluster.ok(1, &format!("migrate {pid} {from}"));
        let mut steps = Script::start(&cluster, 1, &format!("migrate --step {pid} {to}; echo $?"));
        while steps.line() != "activate" {
            steps.send("");
        }
        cluster.process(to, "ssi-mover").into_iter().for_each(ssi_tests::kill);
        assert_eq!(steps.finish(), "1");
        assert_eq!(script.node(), from);
    }
    assert_eq!(script.finish(), "status 0");
}

#[test]
fn locks_move_without_a_gap() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    cluster.ok(1, "cd /ssi; umask 0; touch flock posix ofd");
    let (mut script, pid) = start(&cluster, "locks");
    let rivals = [("flock", "flock"), ("lockf", "posix"), ("lockf", "ofd")].map(|(call, name)| {
        let wait = format!("import fcntl, os; print(); fcntl.{call}(open('/ssi/{name}'), fcntl.LOCK_SH); print(os.path.exists('/ssi/over'))");
        Script::start(&cluster, 3, &format!("/usr/bin/python3 -uc \"{wait}\""))
    });
    rivals.iter().for_each(|rival| drop(rival.line()));
    for node in ROUTE {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    cluster.ok(1, "touch /ssi/over");
    assert_eq!(script.finish(), "status 0");
    assert_eq!(rivals.map(|rival| rival.line()), ["True"; 3]);
}

#[test]
#[ignore = "long"]
fn a_detached_process_outlives_its_home_and_gets_errors_for_the_files_there() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let program = "import os, signal; signal.pthread_sigmask(0, [10]); print(os.getpid(), flush=True); signal.sigwait([10]); \
                   os.system('cat /dev/shm/f >/ssi/out 2>&1'); signal.sigwait([10])";
    let script = Script::start(
        &cluster,
        3,
        &format!("cd /; echo >/dev/shm/f; setsid -f /usr/bin/python3 -c \"{program}\" </dev/null; cat"),
    );
    let pid = script.line();
    for command in [format!("migrate --check {pid} 2"), "ssi node drain 3 --migrate".into()] {
        let ran = cluster.sh(1, &command);
        assert!(
            ran.err.contains(&format!("process {pid}: it depends on node 3 for any files that it uses in "))
                && ran.err.contains("/dev/shm"),
            "{ran:?}"
        );
    }
    cluster.ok(1, &format!("migrate {pid} 2"));
    cluster.kill_node(3);
    cluster.wait_state(2, 3, "DOWN", WAIT_LIMIT);
    cluster.ok(2, &format!("kill -USR1 {pid}"));
    wait_until("it has tried its file", WAIT_LIMIT, || {
        cluster.sh(1, "cat /ssi/out").out.contains("Input/output error")
    });
    let moved = cluster.sh(2, &format!("migrate {pid} 1"));
    assert!(moved.code == 0 && moved.err.contains("was lost with its node"), "{moved:?}");
}

#[test]
#[ignore = "long"]
fn a_rank_moves_until_it_initialises_mpi() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let source = file(&cluster, "rank.c", include_str!("rank.c"));
    cluster.ok(1, &format!("mpicc.mpich -o /ssi/rank {source}"));
    let mut script = Script::start(&cluster, 1, "cd /; ssirun -n 2 --host 1,1 /ssi/rank; echo status $?");
    let pid = script.line();
    assert_eq!(cluster.ok(1, &format!("migrate {pid} 2 && where_pid {pid}")), "2");
    script.send("");
    assert_eq!(script.line(), "2 ranks");
    let refused = cluster.sh(1, &format!("migrate {pid} 2"));
    assert!(
        refused.err.contains("stays on node 1") && refused.err.contains("has initialised MPI"),
        "{refused:?}"
    );
    assert_eq!(script.finish(), "status 0");

    let load =
        "import ctypes, os; ctypes.CDLL('libmpi.so.40'); print(os.getpid(), flush=True); os.read(0, 1)";
    let script = Script::start(
        &cluster,
        1,
        &format!("cd /; ssirun -n 1 --mpi pmix --host 1 /usr/bin/python3 -c \"{load}\""),
    );
    let refused = cluster.sh(1, &format!("migrate {} 2", script.line()));
    assert!(refused.err.contains("has loaded Open MPI"), "{refused:?}");
}

/// Runs `order.py` with each set of arguments: the outputs, what follows the writes, and the route.
fn check_order(runs: &[&str]) {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let program = file(&cluster, "order.py", include_str!("order.py"));
    for arguments in runs {
        assert_eq!(
            cluster.ok(1, &format!("cd /; /usr/bin/python3 {program} {arguments} </dev/null")),
            "in order"
        );
    }
}

#[test]
fn output_stays_ahead_of_a_child_and_of_the_exit() {
    check_order(&["1 pipe 2", "9 exit 2"]);
}

#[test]
#[ignore = "long"]
fn each_kind_of_output_stays_ahead_of_all_that_it_precedes() {
    check_order(&["1,9,terminal pipe,socket,close,signal,file,exit,self 2", "2,9 pipe,signal,file,exit 2 3"]);
}

#[test]
fn the_interrupt_key_reaches_a_child_that_has_stayed() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = r#"import os, pty, termios, time
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("bash", ["bash", "-c", "trap : INT; sh -c 'echo; exec sleep 60'; exit $?"])
os.read(terminal, 9)
assert os.system(f"migrate {pid} 2") == 0
while termios.tcgetattr(terminal)[3] & termios.ICANON:
    time.sleep(0.01)
os.write(terminal, b"\x03")
print(os.wait()[1] >> 8)"#;
    let program = file(&cluster, "keys.py", program);
    assert_eq!(cluster.ok(1, &format!("cd /; /usr/bin/python3 {program}")), "130");
}
