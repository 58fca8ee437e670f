//! No clock, file name or bound decides the result of a move.

use super::{Script, WAIT_LIMIT, can_move};
use crate::launch::file;
use rustix::process::{Pid, Signal, kill_process};
use ssi_tests::{Cluster, cluster, wait_until};

/// Prints its pid, and then the value of each line of its input.
const EVALUATOR: &str = r#"/usr/bin/python3 -uc 'import fcntl, mmap, os, sqlite3, sys
print(os.getpid())
for line in sys.stdin: print(eval(line))'"#;

/// Starts [`EVALUATOR`] on node 1 in /dev/shm, and moves it to `node`.
fn evaluator(cluster: &Cluster, node: u32) -> Script {
    let script = Script::start(cluster, 1, &format!("cd /dev/shm; {EVALUATOR}; echo status $?"));
    cluster.ok(1, &format!("migrate {} {node}", script.line()));
    script
}

fn ask(script: &mut Script, expression: &str) -> String {
    script.send(expression);
    script.line()
}

#[test]
fn files_mappings_and_output_are_right_with_minimum_bounds() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    if !can_move() {
        return;
    }
    let cluster = Cluster::with_minimum_bounds(3);
    // Only root gets fanotify's permission events, which a mapping needs to take turns.
    let scenes = if rustix::process::geteuid().is_root() { "memory turns" } else { "memory" };
    super::belongings::tour_on(&cluster, "true", scenes);
    let forwarder = cluster.process(1, "ssi-forward")[0];
    let environment = std::fs::read_to_string(format!("/proc/{forwarder}/environ")).unwrap();
    assert!(environment.contains(base::limits::MINIMUM_BOUNDS_VARIABLE));

    let mut moved = evaluator(&cluster, 2);
    assert_eq!(ask(&mut moved, "sum(open(f'n{n}', 'w').write(f'{n}\\n') for n in range(40))"), "110");
    assert_eq!(cluster.ok(1, "sort -n /dev/shm/n* | cksum"), cluster.ok(1, "seq 0 39 | cksum"));
    let order = file(&cluster, "order.py", include_str!("order.py"));
    assert_eq!(cluster.ok(1, &format!("cd /; /usr/bin/python3 {order} 9 exit 2 </dev/null")), "in order");

    // The exit of a process is not reported while its output waits for a slow home.
    let parent = "import os, subprocess, sys
reader, writer = os.pipe2(os.O_NONBLOCK)
subprocess.run(['bash', '-c', f'echo $$; read; echo late >&{writer}; echo written'], pass_fds=[writer])
print(os.read(reader, 99).decode())";
    let mut script = Script::start(
        &cluster,
        1,
        &format!("cd /; /usr/bin/python3 {}", file(&cluster, "parent.py", parent)),
    );
    let pid = script.line();
    cluster.ok(1, &format!("migrate {pid} 2"));
    let forwarder = Pid::from_raw(forwarder).unwrap();
    kill_process(forwarder, Signal::STOP).unwrap();
    script.send("");
    let written = script.line();
    cluster.ok(2, "sleep 0.3");
    kill_process(forwarder, Signal::CONT).unwrap();
    assert_eq!([written, script.line()], ["written", "late"]);
}

#[test]
fn locks_and_mappings_of_home_files_follow_one_rule_whatever_their_names() {
    if !can_move() || !rustix::process::geteuid().is_root() {
        return println!("skipped: only root gets fanotify's permission events");
    }
    let cluster = cluster!(2);
    cluster.ok(1, "cd /dev/shm; mkdir plain hsperfdata_root; printf 0 | tee plain/f hsperfdata_root/f f-shm");
    let (mut moved, mut home) = (evaluator(&cluster, 2), evaluator(&cluster, 1));
    for script in [&mut moved, &mut home] {
        assert_eq!(ask(script, "fcntl.lockf(held := open('f-shm'), fcntl.LOCK_SH | fcntl.LOCK_NB)"), "None");
    }
    for name in ["plain/f", "hsperfdata_root/f"] {
        let store = |value| format!("memory.__setitem__(0, ord('{value}'))");
        ask(&mut moved, &format!("(memory := mmap.mmap(os.open('{name}', os.O_RDWR), 0))"));
        ask(&mut moved, &store(1));
        assert_eq!(cluster.ok(1, &format!("cat /dev/shm/{name}")), "1");
        ask(&mut moved, &store(2));
        // A monitor has the stores from before its open, gets the later ones, and does not stop the writer.
        let map = format!("(memory := mmap.mmap(os.open('{name}', os.O_RDONLY), 0, prot=mmap.PROT_READ))[:]");
        assert_eq!(ask(&mut home, &map), "b'2'");
        assert_eq!(ask(&mut moved, &store(3)), "None");
        wait_until("the monitor sees the store", WAIT_LIMIT, || ask(&mut home, "memory[:]") == "b'3'");
    }

    let connect =
        "(db := sqlite3.connect('db', isolation_level=None)).execute('pragma journal_mode=wal').fetchone()";
    assert_eq!(ask(&mut moved, connect), "('wal',)");
    ask(&mut moved, "db.execute('create table t (n)')");
    for turn in 0..3 {
        ask(&mut moved, &format!("db.execute('insert into t values ({turn})')"));
        ask(&mut home, &format!("{connect}, db.execute('insert into t values (10)').close(), db.close()"));
    }
    let check = "db.execute('select sum(n), (select * from pragma_integrity_check) from t').fetchone()";
    assert_eq!(ask(&mut moved, check), "(33, 'ok')");
}

#[test]
fn a_program_with_too_many_call_sites_or_a_rival_named_migrate_is_refused() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let source = r#"#include <stdio.h>
        #include <unistd.h>
        void clocks(void) { __asm__(".rept 70; mov $100, %eax; syscall; .endr"); }
        int main(void) { printf("%d\n", getpid()); fflush(stdout); return getchar(); }"#;
    cluster.ok(1, &format!("gcc -static -o /dev/shm/many {}", file(&cluster, "many.c", source)));
    let rival = "cp /bin/sleep /dev/shm/migrate; /dev/shm/migrate 999 <&0 & until grep -q migrate /proc/$!/comm; do :; done";
    for (command, reason) in [
        ("/dev/shm/many".to_owned(), "in more than 64 places"),
        (format!("{rival}; sh -c 'echo $$; read line'"), "can read too"),
    ] {
        let script = Script::start(&cluster, 1, &format!("cd /; {command}; true"));
        let refused = cluster.sh(1, &format!("migrate {} 2", script.line()));
        assert!(refused.code == 1 && refused.err.contains(reason), "{refused:?}");
    }
}

#[test]
fn a_line_that_is_typed_right_after_a_move_is_echoed_once() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let typist = r#"import os, pty
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("sh", ["sh", "-c", "echo; read line; echo got it"])
os.read(terminal, 9)
assert os.spawnlp(os.P_WAIT, "migrate", "migrate", str(pid), "2") == 0
os.write(terminal, b"typed\n")
shown = b""
while b"got it" not in shown:
    shown += os.read(terminal, 99)
print(*shown.decode().split())"#;
    let shown = cluster.ok(1, &format!("cd /; /usr/bin/python3 {}", file(&cluster, "typist.py", typist)));
    assert_eq!(shown, "typed got it");
}

#[test]
fn a_move_warns_of_pidfds_a_limit_of_cpu_time_and_a_raw_terminal() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(4);
    let script = Script::start(&cluster, 1, "cd /; ulimit -t 500; sh -c 'echo $$; read line'; true");
    let pid = script.line();
    let first = cluster.ok(1, &format!("migrate {pid} 2 2>&1"));
    assert!(first.contains("500 s of CPU time") && !first.contains("pidfd"), "{first}");
    let watch = format!("/usr/bin/python3 -uc 'import os; print(os.pidfd_open({pid})); input()'");
    let watchers = [2, 3, 4].map(|node| Script::start(&cluster, node, &watch));
    watchers.iter().for_each(|watcher| drop(watcher.line()));
    let second = cluster.ok(1, &format!("migrate {pid} 3 2>&1"));
    assert!((2..=4).all(|node| second.contains(&format!("a pidfd of it on node {node}"))), "{second}");
    let raw = r#"import os, pty
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("sh", ["sh", "-c", "stty raw; echo; exec cat"])
os.read(terminal, 9)
os.system(f"migrate --check {pid} 2>&1")"#;
    let checked = cluster.ok(1, &format!("cd /; /usr/bin/python3 {}", file(&cluster, "raw.py", raw)));
    assert!(checked.contains("stty sane"), "{checked}");
}
