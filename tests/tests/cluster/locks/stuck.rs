//! Locks stay available when a live node is unreachable or hung, including those that it masters.

use super::WAIT_LIMIT;
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, kill, wait_until};

/// Takes twelve new locks, whose masters and directory entries spread over the nodes.
fn take_new_locks(cluster: &Cluster, node: u32, what: &str) {
    let script = format!("for i in $(seq 12); do ssi lock -w 25 '{what} '$i true || echo $i; done");
    let refused = cluster.sh(node, &script);
    assert_eq!(refused.out, "", "{what}, node {node}: not had: {}", refused.err);
}

/// The two nodes whose link is cut still reach the master, so both stay UP.
#[test]
fn two_nodes_whose_link_is_cut_share_locks_by_way_of_the_third() {
    let cluster = cluster!(3, "--no-shm");
    let networks = [2, 3].map(|node| (cluster.network(node), format!("10.77.0.{}/32", 5 - node)));
    networks.iter().for_each(|(network, other)| cluster.set_deaf(network, other, true));
    take_new_locks(&cluster, 2, "cut");
    take_new_locks(&cluster, 3, "cut");
    // A restarted lock manager needs contact with every node.
    cluster.process(3, "ssid").into_iter().for_each(kill);
    cluster.wait_state(1, 3, "UP", WAIT_LIMIT);
    take_new_locks(&cluster, 3, "after a restart");
    networks.iter().for_each(|(network, other)| cluster.set_deaf(network, other, false));
    take_new_locks(&cluster, 2, "healed");
}

#[test]
fn a_daemon_that_hangs_is_replaced_and_holds_up_nobody_for_long() {
    let cluster = cluster!(3);
    let hung = cluster.process(3, "ssid");
    signal(&hung, Signal::STOP);
    cluster.process(1, "ssid").into_iter().for_each(kill);
    take_new_locks(&cluster, 2, "hung");
    wait_until("another one has its place", WAIT_LIMIT, || {
        let now = cluster.process(3, "ssid");
        !now.is_empty() && now != hung && cluster.state(1, 3) == "UP"
    });
}
