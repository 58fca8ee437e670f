//! Membership under many faults and heavy load: no live node is declared DOWN, and all nodes agree on the table.
//!
//! `cargo xtask test --long` adds the random fault series, the larger clusters and a longer load.

use admin::wire::{NodeState, View};
use base::Prng;
use rustix::process::Signal;
use ssi_tests::faults::{CpuLoad, signal};
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster, scaled, time_limit, wait_until};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const WAIT_LIMIT: Duration = Duration::from_secs(30);

#[test]
fn on_a_machine_with_every_core_busy_nobody_is_suspected() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 3], WAIT_LIMIT);
    let load = CpuLoad::of(2);
    watch.listen(scaled(2, 60) * SECOND);
    drop(load);
    watch.check_troubles(|_, _| false);
    watch.check_agreement();
}

#[test]
#[ignore = "long"]
fn of_seven_nodes_two_die_at_once_and_the_others_say_so_within_a_second() {
    let cluster = cluster!(7, QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, 1..=5, WAIT_LIMIT);
    let first = watch.nodes[0].last().epoch;
    let dying: Vec<i32> = [6, 7].iter().flat_map(|k| cluster.pids(*k)).collect();
    let both = |view: &View| is(view, 6, NodeState::Down) && is(view, 7, NodeState::Down);
    let took = watch.time("both are DOWN", WAIT_LIMIT, || signal(&dying, Signal::KILL), both);
    println!("both DOWN after {took:?}, {} changes", watch.nodes[0].last().epoch - first);
    assert!(took < time_limit(SECOND), "{took:?}");
    watch.check_troubles(|node, _| node > 5);
    watch.check_agreement();
    assert_eq!(cluster.ok(1, "onnode 5 echo alive"), "alive");
}

#[test]
fn the_loss_of_most_voters_stops_all_changes_and_their_return_starts_them() {
    let cluster = cluster!(3, "--no-shm", QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    cluster.set_link(2, false);
    cluster.set_link(3, false);
    let quorum = || {
        let mut ssi = cluster.ssi_on(1);
        ssi.args(["nodes", "--json"]);
        let table: serde_json::Value = serde_json::from_str(&ssi_tests::run(ssi).out).unwrap();
        table["quorum"].as_bool().unwrap()
    };
    wait_until("node 1 says that it has no quorum", WAIT_LIMIT, || !quorum());
    watch.listen(SECOND);
    let settled = watch.nodes[0].last().clone();
    assert!(
        settled.nodes.iter().filter(|row| row.state() != NodeState::Down).count() > 1,
        "nobody can be declared"
    );
    cluster.set_link(2, true);
    cluster.set_link(3, true);
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    wait_until("there is a quorum again", WAIT_LIMIT, quorum);
    watch.check_agreement();
}

/// Injects a series of faults on random nodes. After each, all nodes must recover and agree on the table.
fn storm(nodes: u32, rounds: u32, seed: u64) {
    let cluster = Cluster::start(nodes, &["--no-shm", QUICK_DETECTION]);
    let mut random = Prng::new(seed);
    let networks: Vec<_> = (1..=nodes).map(|k| cluster.network(k)).collect();
    for round in 0..rounds {
        let victim = random.below(u64::from(nodes)) as u32 + 1;
        let kind = random.below(5);
        println!("round {round}: fault {kind} on node {victim}");
        let others: Vec<u32> = (1..=nodes).filter(|k| *k != victim).collect();
        let mut watch = ViewWatcher::on(&cluster, others.iter().copied(), WAIT_LIMIT);
        watch.wait("all are UP", WAIT_LIMIT, all_up);
        watch.forget_earlier_views();
        let down = |view: &View| is(view, victim, NodeState::Down);
        let all = cluster.pids(victim);
        match kind {
            0 => {
                watch.time("DOWN by kill", WAIT_LIMIT, || signal(&all, Signal::KILL), down);
                wait_until("it has ended", WAIT_LIMIT, || cluster.pids(victim).is_empty());
                cluster.start_node(&networks[victim as usize - 1]);
            }
            1 => {
                watch.time("DOWN by cut", WAIT_LIMIT, || cluster.set_link(victim, false), down);
                cluster.set_link(victim, true);
            }
            2 => {
                watch.time("DOWN by pause", WAIT_LIMIT, || signal(&all, Signal::STOP), down);
                signal(&all, Signal::CONT);
            }
            3 => {
                let network = &networks[victim as usize - 1];
                let halves = ["10.77.0.0/25", "10.77.0.128/25"];
                let deaf = |on| halves.iter().for_each(|half| cluster.set_deaf(network, half, on));
                watch.time("DOWN by a one-way cut", WAIT_LIMIT, || deaf(true), down);
                deaf(false);
            }
            _ => {
                let paused_supervisor = cluster.unkept(victim);
                let ssid = cluster.process(victim, "ssid");
                let stalled = |view: &View| is(view, victim, NodeState::Stalled);
                watch.time("STALLED", WAIT_LIMIT, || signal(&ssid, Signal::KILL), stalled);
                drop(paused_supervisor);
            }
        }
        watch.wait("all are UP again", WAIT_LIMIT, all_up);
        watch.check_agreement();
        watch.check_troubles(|node, _| node == victim);
        let alive = cluster.sh(others[0], &format!("onnode {} echo alive", others[1]));
        assert_eq!(alive.out, "alive\n", "{}", alive.err);
    }
}

#[test]
#[ignore = "long"]
fn storms_leave_one_table() {
    if let Some(why) = ssi_tests::cannot_run() {
        println!("{why}");
        return;
    }
    storm(16, 40, 1);
    storm(5, 60, 2);
}

#[test]
#[ignore = "long"]
fn of_thirty_two_nodes_four_are_cut_off_at_once() {
    let cluster = cluster!(32, "--no-shm");
    let mut watch = ViewWatcher::on(&cluster, 1..=28, WAIT_LIMIT);
    let first = watch.nodes[0].last().epoch;
    let lost = |view: &View| (29..=32).all(|k| is(view, k, NodeState::Down));
    let cut = || (29..=32).for_each(|k| cluster.set_link(k, false));
    let took = watch.time("all four are DOWN", WAIT_LIMIT, cut, lost);
    println!("all four DOWN after {took:?}, {} changes", watch.nodes[0].last().epoch - first);
    (29..=32).for_each(|k| cluster.set_link(k, true));
    watch.wait("all are UP again", WAIT_LIMIT, all_up);
    watch.check_agreement();
    assert!(watch.troubles().iter().all(|(node, _)| *node > 28), "{:?}", watch.troubles());
}
