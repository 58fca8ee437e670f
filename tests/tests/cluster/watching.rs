//! Peer monitoring, the failure detection of large clusters: forced on a few real nodes, and by default on many.
//!
//! `cargo xtask test --long` also runs 34 nodes, two more than the master monitors itself by default.

use admin::wire::{NodeState, View};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster, is_long, run, scaled, time_limit};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The time limit for declaring a node DOWN: 1.25 s of silence, at most 1.36 s more for all leases to expire, and a margin for a busy machine.
const DOWN_MAX: Duration = Duration::from_secs(5);

/// Sets the threshold for peer monitoring, and waits until all nodes show the expected mode.
fn set(cluster: &Cluster, watch: &mut ViewWatcher, above: u32, watched: bool) {
    let mut ssi = cluster.ssi_on(1);
    ssi.args(["cluster", "watching", &above.to_string()]);
    let ran = run(ssi);
    assert_eq!(ran.code, 0, "{}", ran.err);
    watch.wait("all know it", WAIT_LIMIT, |view| view.watched == watched && view.direct_max == above);
}

fn down(view: &View, nodes: &[u32]) -> bool {
    nodes.iter().all(|k| is(view, *k, NodeState::Down))
}

#[test]
fn nodes_that_watch_one_another_find_who_is_gone_and_blame_nobody_else() {
    let cluster = cluster!(7, "--no-shm", QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, 1..=5, WAIT_LIMIT);
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    set(&cluster, &mut watch, 3, true);
    watch.listen(scaled(2, 3) * SECOND);
    watch.check_troubles(|_, _| false);

    // Two simultaneous failures make one transition, unless alerts are late. The simulation checks that in every run.
    let dying: Vec<i32> = [6, 7].iter().flat_map(|k| cluster.pids(*k)).collect();
    let first = watch.nodes[0].last().epoch;
    let took =
        watch.time("both are DOWN", WAIT_LIMIT, || signal(&dying, Signal::KILL), |view| down(view, &[6, 7]));
    println!("both DOWN after {took:?}, {} changes", watch.nodes[0].last().epoch - first);
    assert!(took < time_limit(DOWN_MAX), "{took:?}");
    let together = watch.nodes[0].seen.iter().all(|(_, view)| down(view, &[6]) == down(view, &[7]));
    assert!(together || !is_long(), "one cut is one transition");

    // Switch back to monitoring by the master while nodes 6 and 7 are DOWN: it detects the next failure within a second.
    set(&cluster, &mut watch, 32, false);
    watch.listen(scaled(SECOND, 2 * SECOND));
    watch.check_troubles(|node, _| node > 5);
    let dying = cluster.pids(5);
    watch.nodes.truncate(4);
    let took = watch.time("it is DOWN", WAIT_LIMIT, || signal(&dying, Signal::KILL), |view| down(view, &[5]));
    println!("DOWN after {took:?}, heard by the master itself");
    assert!(took < time_limit(2 * SECOND), "{took:?}");
    watch.check_agreement();
    assert_eq!(cluster.ok(1, "onnode 2 echo alive"), "alive");
}

#[test]
fn nodes_that_watch_one_another_stall_and_lose_their_master() {
    let cluster = cluster!(6, "--no-shm", QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, 1..=6, WAIT_LIMIT);
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    set(&cluster, &mut watch, 3, true);

    // A closed connection is detected at once, and the restarted ssid reports its own recovery.
    let victim = watch.nodes[0].last().master % 6 + 1;
    watch.nodes.retain(|views| views.node != victim);
    let paused_supervisor = cluster.unkept(victim);
    let ssid = cluster.process(victim, "ssid");
    let kill = || signal(&ssid, Signal::KILL);
    let took = watch.time("it is STALLED", WAIT_LIMIT, kill, |view| is(view, victim, NodeState::Stalled));
    println!("STALLED after {took:?}");
    assert!(took < time_limit(SECOND), "{took:?}");
    drop(paused_supervisor);
    watch.wait("it is UP again", WAIT_LIMIT, all_up);
    watch.check_troubles(|node, state| (node, state) == (victim, "STALLED"));

    // Kill the master's whole node.
    let master = watch.nodes[0].last().master;
    watch.nodes.retain(|views| views.node != master);
    let all = cluster.pids(master);
    let kill = || signal(&all, Signal::KILL);
    let took =
        watch.time("it is DOWN", WAIT_LIMIT, kill, |view| view.master != master && down(view, &[master]));
    println!("the master DOWN after {took:?}");
    assert!(took < time_limit(DOWN_MAX), "{took:?}");
    watch.check_troubles(|node, _| [victim, master].contains(&node));
    watch.check_agreement();
}

#[test]
#[ignore = "long"]
fn thirty_four_nodes_watch_one_another_by_themselves() {
    let cluster = cluster!(34, "--no-shm");
    // While 34 data daemons start on a few cores, any node may be starved and STALLED.
    cluster.ok(1, "ssi fs status --wait");
    let mut watch = ViewWatcher::on(&cluster, 1..=28, WAIT_LIMIT);
    watch.wait("all are UP and watch one another", WAIT_LIMIT, |view| all_up(view) && view.watched);
    watch.forget_earlier_views();
    for (above, watched) in [(64, false), (32, true)] {
        set(&cluster, &mut watch, above, watched);
        watch.listen(2 * SECOND);
        for victim in [29, 30] {
            let paused_supervisor = cluster.unkept(victim);
            let ssid = cluster.process(victim, "ssid");
            let kill = || signal(&ssid, Signal::KILL);
            let took =
                watch.time("it is STALLED", WAIT_LIMIT, kill, |view| is(view, victim, NodeState::Stalled));
            println!("STALLED after {took:?}, watched: {watched}");
            drop(paused_supervisor);
            watch.wait("it is UP again", WAIT_LIMIT, all_up);
        }
    }
    let dying: Vec<i32> = (31..=34).flat_map(|k| cluster.pids(k)).collect();
    let took = watch.time(
        "all are DOWN",
        WAIT_LIMIT,
        || signal(&dying, Signal::KILL),
        |view| down(view, &[31, 32, 33, 34]),
    );
    println!("four DOWN after {took:?}");
    assert!(took < time_limit(2 * DOWN_MAX), "{took:?}");
    let troubles = watch.troubles();
    assert!(troubles.iter().all(|(node, _)| *node > 28), "{troubles:?}");
    watch.check_agreement();
}
