//! Nodes that send heartbeats but hold up the others: their data daemon hangs, or they lose some of their packets.

use super::PATIENCE;
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, sleep_for, time_limit};
use std::time::{Duration, Instant};

const DEFAULTS: [&str; 3] = ["--no-shm", "--lease=3s", "--failure-timeout=15s"];

/// Node 2 overwrites a file that `culprit` has cached, and so must wait for it.
fn write_despite(cluster: &Cluster, culprit: u32, limit: Duration, fault: impl FnOnce()) {
    cluster.ok(culprit, "ssi fs status --wait; echo old > /ssi/file; sync /ssi/file; cat /ssi/file");
    fault();
    let began = Instant::now();
    cluster.ok(
        2,
        "timeout -s KILL 100 sh -c 'echo new > /ssi/file; head -c 5M /dev/zero > /ssi/big; sync /ssi/*'",
    );
    println!("the writer waited for {:?}", began.elapsed());
    assert!(began.elapsed() < time_limit(limit), "{:?}", began.elapsed());
}

fn stays_down_until(cluster: &Cluster, culprit: u32, repair: impl FnOnce()) {
    cluster.wait_state(2, culprit, "DOWN", PATIENCE);
    let incarnation = cluster.life(2, culprit);
    sleep_for(Duration::from_secs(12));
    assert_eq!((cluster.state(2, culprit), cluster.life(2, culprit)), ("DOWN".into(), incarnation));
    repair();
    cluster.wait_state(2, culprit, "UP", PATIENCE);
    assert_eq!(cluster.ok(2, &format!("onnode {culprit} cat /ssi/file")), "new");
}

#[test]
fn a_hung_data_daemon_is_restarted() {
    let cluster = cluster!(3);
    let incarnation = cluster.life(1, 3);
    write_despite(&cluster, 3, Duration::from_secs(15), || {
        signal(&cluster.process(3, "ssid-data"), Signal::STOP)
    });
    assert_eq!(cluster.ok(3, "cat /ssi/file"), "new");
    assert_eq!(cluster.life(1, 3), incarnation);
}

#[test]
#[ignore = "long"]
fn a_node_whose_data_daemon_cannot_start_is_down_until_it_can() {
    let cluster = cluster!(3, DEFAULTS[0], DEFAULTS[1], DEFAULTS[2]);
    let lock = cluster.node_dir(1).join("ssid-data.lock").display().to_string();
    write_despite(&cluster, 1, Duration::from_secs(30), || {
        cluster.inside_ok(None, &format!("rm {lock} && mkdir {lock}"));
        signal(&cluster.process(1, "ssid-data"), Signal::STOP);
    });
    stays_down_until(&cluster, 1, || drop(cluster.inside_ok(None, &format!("rmdir {lock}"))));
}

/// Node 1 is the master. A token bucket drops packets that exceed its burst size.
#[test]
#[ignore = "long"]
fn a_node_that_loses_all_or_large_packets_one_way_is_down_until_that_ends() {
    for (culprit, is_inbound, burst) in [(3, true, 20), (3, false, 1200), (1, true, 1200), (1, false, 1200)] {
        let cluster = cluster!(3, DEFAULTS[0], DEFAULTS[1], DEFAULTS[2]);
        let network = (!is_inbound).then(|| cluster.network(culprit));
        let device = if is_inbound { format!("v{culprit}") } else { "eth0".into() };
        let tc = |script: String| drop(cluster.inside_ok(network.as_ref(), &script));
        write_despite(&cluster, culprit, Duration::from_secs(35), || {
            tc(format!("tc qdisc add dev {device} root tbf rate 100mbit burst {burst} limit 1mb"));
        });
        stays_down_until(&cluster, culprit, || tc(format!("tc qdisc del dev {device} root")));
    }
}
