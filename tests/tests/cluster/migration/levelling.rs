//! Automatic load levelling, and draining a node.

use super::{Script, WAIT_LIMIT, can_move, compile, start_state};
use ssi_tests::{cluster, wait_until};

#[test]
fn opted_in_processes_spread_once_levelling_is_on() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3, "--cpus", "1");
    let spin = "nice -n 5 sh -c 'while :; do :; done' </dev/null & echo $!";
    let start = format!(
        "cd /; loadlevel {spin}; {spin}; loadlevel -p $!; {spin}; SLURM_JOB_NODELIST=node1 loadlevel {spin}; cat"
    );
    let script = Script::start(&cluster, 1, &start);
    let pids = [(); 4].map(|()| script.line()).join(" ");
    let nodes = || cluster.ok(1, &format!("where_pid {pids}")).replace('\n', " ");
    assert_eq!(cluster.ok(1, "loadlevel --json | grep -c '\"on\": false'"), "3");
    assert_eq!(nodes(), "1 1 1 1");
    cluster.ok(2, "loadlevel -a on");
    wait_until("the two that may move have spread", WAIT_LIMIT, || {
        ["2 3 1 1", "3 2 1 1"].contains(&&*nodes())
    });
    let history = cluster.ok(3, "migrate --history");
    assert!(history.matches("per core against").count() >= 2, "{history}");
}

#[test]
fn drain_moves_what_can_move_and_lists_the_rest() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    let (mut script, pid) = start_state(&cluster, &dir, "onnode 3", "1");
    let (_pinned, stays) = start_state(&cluster, &dir, "onnode 3", "1");
    let drained = cluster.sh(1, &format!("migrate --pin {stays} && ssi node drain 3 --migrate"));
    let row = |pid: &str| drained.out.lines().find(|line| line.starts_with(pid)).unwrap_or_default();
    assert!(
        drained.code == 1
            && row(&pid).contains("moved to node")
            && row(&stays).contains("stays: it is pinned"),
        "{drained:?}"
    );
    assert_ne!(script.node(), 3);
    cluster.kill_node(3);
    assert_eq!(script.finish(), "status 7");
}
