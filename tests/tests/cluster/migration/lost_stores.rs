//! The exit status of a moved process shows whether its stores into a mapped file of its home have arrived.

use super::{Script, can_move};
use ssi_tests::{Cluster, cluster};

/// Moves to node 2, and maps /dev/shm/f. It then runs the statements that it reads, and exits at the end of its
/// input. With SIGBUS ignored, it stands for a process that exits before the signal comes.
fn start_mapper(cluster: &Cluster, access: &str) -> (Script, String) {
    let program = format!(
        "import mmap, os, signal, sys
signal.signal(signal.SIGBUS, signal.SIG_IGN); print(os.getpid()); input()
with open('/dev/shm/f', '{access}b') as file: memory = mmap.mmap(file.fileno(), 0, prot=1 + 2 * file.writable())
memory[0]; print()
while line := input(): exec(line); print()
os._exit(0)"
    );
    cluster.ok(1, "printf old >/dev/shm/f");
    let mut script = Script::start(cluster, 1, &format!("cd /; /usr/bin/python3 -uc \"{program}\"; echo $?"));
    let pid = script.line();
    cluster.ok(1, &format!("migrate {pid} 2"));
    run(&mut script, "");
    (script, pid)
}

/// Returns the next line, which after an empty statement is the exit status.
fn run(script: &mut Script, statement: &str) -> String {
    script.send(statement);
    script.line()
}

fn kill_forwarder(cluster: &Cluster, node: u32) {
    ssi_tests::kill(cluster.process(node, "ssi-forward")[0]);
}

#[test]
fn an_exit_is_a_success_only_if_its_stores_have_arrived() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    for (lost, last_step, status) in [
        (None, "pass", "0"),
        (Some(1), "pass", "135"),
        (Some(1), "memory.close()", "135"),
        (Some(2), "pass", "135"),
    ] {
        let (mut script, _) = start_mapper(&cluster, "r+");
        run(&mut script, "memory[:] = b'new'");
        lost.into_iter().for_each(|node| kill_forwarder(&cluster, node));
        run(&mut script, last_step);
        assert_eq!(run(&mut script, ""), status, "{lost:?}, {last_step}");
        assert_eq!(cluster.ok(1, "cat /dev/shm/f"), if lost.is_some() { "old" } else { "new" });
    }
}

#[test]
fn a_read_only_mapping_has_no_stores_to_lose() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    for lost in [1, 2] {
        let (mut script, _) = start_mapper(&cluster, "r");
        kill_forwarder(&cluster, lost);
        assert_eq!(run(&mut script, ""), "0", "node {lost}");
    }
}

#[test]
fn a_process_that_has_lost_stores_does_not_move_on() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    for lost in [1, 2] {
        let (mut script, pid) = start_mapper(&cluster, "r+");
        run(&mut script, "memory[:] = b'new'");
        kill_forwarder(&cluster, lost);
        run(&mut script, "memory.close()");
        let refused = cluster.sh(1, &format!("migrate {pid} 1"));
        assert!(
            refused.code != 0 && refused.err.contains("may have lost stores"),
            "node {lost}: {refused:?}"
        );
        assert_eq!(run(&mut script, ""), "135", "node {lost}");
    }
}

#[test]
fn a_truncation_at_home_is_not_undone_and_fails_the_process() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    // Like an overlay, ramfs has no file handles that could be opened.
    let ramfs = "mount -t ramfs none /dev/shm";
    for (setup, last_step) in [("true", "pass"), ("true", "memory.close()"), (ramfs, "pass")] {
        cluster.ok(1, setup);
        let (mut script, _) = start_mapper(&cluster, "r+");
        run(&mut script, "memory[:] = b'new'");
        cluster.ok(1, "/usr/bin/python3 -c 'import os; os.truncate(\"/dev/shm/f\", 0)'");
        run(&mut script, last_step);
        assert_eq!(run(&mut script, ""), "135", "{setup}, {last_step}");
        assert_eq!(cluster.ok(1, "wc -c </dev/shm/f"), "0", "{setup}, {last_step}");
    }
}
