//! What a process keeps when it moves.

use super::{Script, WAIT_LIMIT, assert_ran_once, can_move, compile, compile_source, start_state};
use ssi_tests::running::wait_state;
use ssi_tests::terminal::{INTERRUPT, SUSPEND, Terminal};
use ssi_tests::{Cluster, cluster, wait_until};

/// Moves `state.c` along `route`, and checks it after each move and at its end.
fn tour(cluster: &Cluster, (mut script, pid): (Script, String), route: &[u32]) {
    for node in route {
        assert_eq!(cluster.ok(2, &format!("migrate {pid} {node}; where_pid {pid}")), node.to_string());
        assert_eq!(script.node(), *node);
    }
    cluster.ok(2, &format!("kill -USR1 {pid}"));
    script.send("signal");
    assert_eq!(script.line(), format!("signal node{}", route[route.len() - 1]));
    assert_eq!(script.finish(), "status 7");
}

#[test]
fn a_process_moves_on_and_returns_home_with_all_its_state() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    tour(&cluster, start_state(&cluster, &dir, "", "16 /ssi"), &[2, 3, 2, 1, 3, 1, 2]);
    assert_ran_once(&cluster, "/ssi/log");
    wait_until("the movers have ended", WAIT_LIMIT, || {
        (1..=3).all(|node| cluster.process(node, "ssi-mover").is_empty())
    });
}

#[test]
fn a_static_program_of_another_user_moves_from_where_onnode_started_it() {
    let Some(dir) = compile(&["-static"]) else { return };
    let cluster = cluster!(3);
    let user = if rustix::process::geteuid().is_root() {
        "setpriv --reuid 61028 --regid 61028 --groups 5,6"
    } else {
        ""
    };
    let (mut script, pid) = start_state(&cluster, &dir, &format!("{user} onnode 2"), "1");
    let credentials =
        || cluster.ok(1, &format!("grep -E '^(Uid|Gid|Groups|Cap|NoNewPrivs)' /proc/{pid}/status"));
    let before = credentials();
    for node in [3, 1] {
        cluster.ok(1, &format!("{user} migrate {pid} {node}"));
        assert_eq!((script.node(), credentials()), (node, before.clone()));
    }
    tour(&cluster, (script, pid), &[2, 1]);
}

#[test]
fn clocks_and_files_are_matched_on_another_machine() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    // With another boot id, clocks are compared by value and files by content.
    let id = "/run/ssi/localproc/sys/kernel/random/boot_id";
    cluster.ok(3, &format!("echo other >/dev/shm/id; mount --bind /dev/shm/id {id}"));
    for (text, code) in [("two", 1), ("one", 0)] {
        cluster.ok(3, &format!("echo {text} >/run/f"));
        let reader =
            Script::start(&cluster, 1, "cd /; echo one >/run/f; sh -c 'echo $$; read line' 5</run/f; true");
        let moved = cluster.sh(1, &format!("migrate {} 3", reader.line()));
        assert!(moved.code == code && moved.err.contains("is a different file") == (code == 1), "{moved:?}");
    }
    let ahead = "unshare --time --fork --monotonic 86400 --boottime 86400";
    tour(&cluster, start_state(&cluster, &dir, ahead, "1"), &[2, 3, 2, 3, 1]);
}

#[test]
fn cpu_clocks_never_go_back() {
    let cluster = cluster!(3);
    for flags in [&[][..], &["-static"]] {
        let Some(dir) = compile_source("clocks", flags) else { return };
        let (mut script, pid) = start_state(&cluster, &dir, "", "");
        for node in [2, 3, 2, 1, 3].into_iter().cycle().take(ssi_tests::scaled(5, 100)) {
            cluster.ok(1, &format!("migrate {pid} {node}"));
            assert_eq!(script.node(), node);
        }
        assert_eq!(script.finish(), "status 7");
    }
}

#[test]
fn a_sleep_is_not_cut_short() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let began = std::time::Instant::now();
    let sleep = "import ctypes, os, time; print(os.getpid(), flush=True); began = time.monotonic(); \
                 print(ctypes.CDLL(None).sleep(3), time.monotonic() - began >= 3)";
    let script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -c '{sleep}'; true"));
    let pid = script.line();
    let moved = cluster.sh(1, &format!("migrate {pid} 2 && migrate {pid} 1 && migrate {pid} 2"));
    // On a very busy machine the process may finish its sleep before it is migrated.
    assert!(moved.code == 0 || began.elapsed().as_secs() >= 3, "{moved:?}");
    assert_eq!(script.line(), "0 True");
}

#[test]
fn a_job_keeps_its_terminal_and_job_control() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let mut bash = Terminal::bash(&cluster, 1);
    for (command, route) in [("cd /; sed -u s/a/b/", &[2, 3, 1, 2]), ("sed -u s/a/b/ | cat", &[3, 2, 1, 3])] {
        bash.line(command);
        wait_state(&cluster, "sed -u s/a/b/", "S");
        for node in route {
            cluster.ok(2, &format!("migrate $(pgrep -x sed) {node}"));
            bash.line(&format!("a{node}"));
            bash.shows(&format!("b{node}"));
        }
        bash.keys(SUSPEND);
        bash.shows("Stopped");
        assert_eq!(bash.prompt().1, 148);
        wait_state(&cluster, "sed -u s/a/b/", "T");
        bash.line("fg");
        wait_state(&cluster, "sed -u s/a/b/", "S");
        bash.line("a9");
        bash.shows("b9");
        bash.keys(INTERRUPT);
        assert_eq!(bash.prompt().1, 130);
    }
}

#[test]
fn writing_to_goto_moves_another_process_or_the_writer() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let other = "cd /; sleep 1028 & until pgrep -r S -x sleep >/dev/null; do :; done; echo node2 >/proc/$!/goto; where_pid $!; \
                 printf '1\\r\\n' >/proc/$!/goto; where_pid $!; echo 9 2>/dev/null >/proc/$!/goto; echo $?; kill $!; wait $!; echo $?";
    assert_eq!(cluster.ok(1, other), "2\n1\n1\n143");
    let own = "import os, time; print(2, file=open(\"/proc/%d/goto\" % os.getpid(), \"w\"))\n\
               while os.uname().nodename != \"node2\": time.sleep(0.01)";
    cluster.ok(1, &format!("cd /; /usr/bin/python3 -c '{own}'"));
}

#[test]
fn a_detached_process_survives_the_node_it_came_from() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let start = "cd /; nohup /usr/bin/python3 -c 'import os, time\nwhile True: time.sleep(0.05)' </dev/null >/dev/null 2>&1 & \
                 until pgrep -x python3 >/dev/null; do :; done; echo $!; cat";
    let script = Script::start(&cluster, 3, start);
    let pid = script.line();
    wait_until("it has started up and moves", WAIT_LIMIT, || {
        cluster.sh(1, &format!("migrate {pid} 2")).code == 0
    });
    cluster.kill_node(3);
    cluster.wait_state(1, 3, "DOWN", WAIT_LIMIT);
    cluster.wait_state(2, 3, "DOWN", WAIT_LIMIT);
    assert_eq!(cluster.ok(1, &format!("where_pid {pid}")), "2");
    wait_until("it moves on", WAIT_LIMIT, || cluster.sh(1, &format!("migrate {pid} 1")).code == 0);
    assert_eq!(cluster.ok(2, &format!("where_pid {pid} && kill {pid}")), "1");
}

#[test]
#[ignore = "long"]
fn a_process_survives_hundreds_of_moves_in_quick_succession() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    let (mut script, pid) = start_state(&cluster, &dir, "", "8 /ssi");
    for _ in 0..30 {
        cluster.ok(2, &format!("for node in 2 3 2 1 3 1 2 1 3; do migrate {pid} $node || exit; done"));
        assert_eq!(script.node(), 3);
    }
    assert_eq!(script.finish(), "status 7");
    assert_ran_once(&cluster, "/ssi/log");
}
