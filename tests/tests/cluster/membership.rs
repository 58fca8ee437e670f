//! Membership as every node sees it while nodes and daemons come and go.

use admin::wire::NodeState;
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{QUICK_DETECTION, cluster, kill, run, time_limit, wait_until};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);
/// Generous, for a busy machine. Latencies are checked separately.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

#[test]
fn every_node_lists_the_same_table() {
    let cluster = cluster!(3);
    let table = |k| {
        let mut ssi = cluster.ssi_on(k);
        ssi.args(["nodes", "--json"]);
        let mut table: serde_json::Value = serde_json::from_str(&run(ssi).out).unwrap();
        assert_eq!(table["local"].take(), k);
        table
    };
    wait_until("the views agree", WAIT_LIMIT, || table(1) == table(2) && table(2) == table(3));
    let nodes = table(1)["nodes"].as_array().unwrap().clone();
    assert_eq!(nodes.len(), 3);
    let mut last = 0;
    for node in &nodes {
        let (first, end) = (node["pid_first"].as_u64().unwrap(), node["pid_last"].as_u64().unwrap());
        assert!(first > last && end > first, "pid ranges are disjoint: {nodes:?}");
        last = end;
    }
}

#[test]
fn a_node_whose_processes_are_all_killed_is_down_within_a_second_and_the_view_moves_on() {
    let cluster = cluster!(3, QUICK_DETECTION);
    cluster.kill_node(3);
    let killed = Instant::now();
    for asked in [1, 2] {
        cluster.wait_state(asked, 3, "DOWN", WAIT_LIMIT);
    }
    let took = killed.elapsed();
    println!("DOWN after {took:?}");
    assert!(took < time_limit(SECOND), "{took:?}");
    assert_eq!(cluster.ok(1, "onnode 2 echo alive"), "alive");
}

#[test]
fn the_cluster_survives_its_master() {
    let cluster = cluster!(3, QUICK_DETECTION);
    cluster.kill_node(1);
    let killed = Instant::now();
    for asked in [2, 3] {
        cluster.wait_state(asked, 1, "DOWN", WAIT_LIMIT);
    }
    let took = killed.elapsed();
    println!("DOWN after {took:?}");
    assert!(took < time_limit(SECOND), "{took:?}");
    let ran = run({
        let mut ssi = cluster.ssi_on(2);
        ssi.args(["shell", "--node", "3", "--", "echo", "alive"]);
        ssi
    });
    assert_eq!(ran.out, "alive\n", "{}", ran.err);
}

#[test]
fn a_node_whose_link_is_cut_is_down_within_a_second_and_comes_back_as_a_new_life() {
    // Without --no-shm, the cut node's ssid would still be reachable over shared memory.
    let cluster = cluster!(3, "--no-shm", QUICK_DETECTION);
    cluster.set_link(2, false);
    let cut = Instant::now();
    for asked in [1, 3] {
        cluster.wait_state(asked, 2, "DOWN", WAIT_LIMIT);
    }
    let took = cut.elapsed();
    println!("DOWN after {took:?}");
    assert!(took < time_limit(SECOND), "{took:?}");
    let alone = run({
        let mut ssi = cluster.ssi_on(2);
        ssi.arg("nodes");
        ssi
    });
    wait_until("the lonely node says that it has no quorum", WAIT_LIMIT, || {
        let mut ssi = cluster.ssi_on(2);
        ssi.arg("nodes");
        run(ssi).out.contains("NO QUORUM")
    });
    drop(alone);
    cluster.set_link(2, true);
    cluster.wait_state(1, 2, "UP", WAIT_LIMIT);
    wait_until("node 2 runs commands again", WAIT_LIMIT, || cluster.sh(1, "onnode 2 true").code == 0);
}

#[test]
fn a_killed_ssid_is_stalled_and_up_again_and_no_process_of_its_view_ends() {
    let cluster = cluster!(3);
    let sleeper = cluster.ok(2, "sleep 1000 > /dev/null & echo $!");
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    let (paused_supervisor, ssid) = (cluster.unkept(2), cluster.process(2, "ssid"));
    assert_eq!(ssid.len(), 1);
    watch.time("node 2 is STALLED", WAIT_LIMIT, || kill(ssid[0]), |view| is(view, 2, NodeState::Stalled));
    drop(paused_supervisor);
    watch.wait("node 2 is UP again", WAIT_LIMIT, all_up);
    watch.check_troubles(|node, state| (node, state) == (2, "STALLED"));
    cluster.ok(2, &format!("kill {sleeper}"));
}

#[test]
fn a_second_keeper_on_the_same_state_is_refused() {
    let cluster = cluster!(1);
    let mut ssi = cluster.ssi();
    ssi.args(["node", "start", "--dir"]).arg(cluster.node_dir(1));
    let ran = run(ssi);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("in use"), "{}", ran.err);
}

#[test]
fn a_second_cluster_in_the_same_directory_is_refused() {
    let cluster = cluster!(1);
    let mut ssi = cluster.ssi();
    ssi.args(["cluster", "up", "--nodes", "1"]);
    let ran = run(ssi);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("already"), "{}", ran.err);
}

#[test]
fn a_supervisor_that_is_only_paused_is_no_dead_node() {
    let cluster = cluster!(3);
    let init = cluster.process(2, "ssi-init")[0];
    let signal = |signal| {
        let pid = rustix::process::Pid::from_raw(init).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    };
    signal(rustix::process::Signal::STOP);
    // Node 2's ssid still responds, so the node is STALLED rather than DOWN.
    cluster.wait_state(1, 2, "STALLED", WAIT_LIMIT);
    signal(rustix::process::Signal::CONT);
    let mut seen = Vec::new();
    wait_until("node 2 is UP again", WAIT_LIMIT, || {
        seen.push(cluster.state(1, 2));
        seen.last().is_some_and(|state| state == "UP")
    });
    assert!(!seen.contains(&"DOWN".to_owned()), "{seen:?}");
}

#[test]
fn a_killed_supervisor_is_the_end_of_a_life_and_another_begins_by_itself() {
    let cluster = cluster!(3);
    let before = cluster.life(1, 2);
    kill(cluster.process(2, "ssi-init")[0]);
    // DOWN may last only milliseconds, so check the incarnation instead.
    wait_until("node 2 has a new life", WAIT_LIMIT, || {
        cluster.life(1, 2) > before && cluster.state(1, 2) == "UP"
    });
    wait_until("node 2 runs commands again", WAIT_LIMIT, || cluster.sh(1, "onnode 2 true").code == 0);
}
