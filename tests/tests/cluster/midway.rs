//! Daemons are killed in the middle of operations: no process hangs or gets a wrong result.

use ssi_tests::{Cluster, cluster, kill, quoted, scaled};
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

const DAEMONS: [(u32, &str); 4] = [(1, "ssid"), (2, "ssid"), (1, "ssid-data"), (2, "ssid-data")];

fn kill_daemon(cluster: &Cluster, node: u32, daemon: &str) {
    let mut pids = Vec::new();
    ssi_tests::wait_until("there is such a daemon", std::time::Duration::from_secs(30), || {
        pids = cluster.process(node, daemon);
        !pids.is_empty()
    });
    kill(pids[0]);
}

#[test]
#[ignore = "long"]
fn whatever_is_under_way_when_a_daemon_is_killed_ends_well() {
    let cluster = cluster!(3);
    let (source, busy) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/midway/busy.c"), cluster.dir.join("busy"));
    let busy = busy.to_str().unwrap();
    cluster.ok(1, &format!("gcc -Wall -Wextra -Werror -o '{busy}' {}", quoted(source)));
    let other = cluster.ok(2, "sleep 1000 > /dev/null 2>&1 & echo $!");
    let mut command = cluster.command(1, &[busy, &other]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut ask = || {
        writeln!(child.stdin.as_mut().unwrap()).unwrap();
        answers.next().unwrap().unwrap()
    };
    assert_eq!(ask(), "going");
    // Few rounds, because the supervisor delays restarts after five early exits in a row.
    for (node, daemon) in DAEMONS.repeat(scaled(1, 4)) {
        kill_daemon(&cluster, node, daemon);
        assert_eq!(ask(), "going", "after {daemon} of node {node} was killed");
    }
    assert!(child.wait().unwrap().success());
}

/// Kills daemons before the flow-control window grows, while it grows, and with megabytes in flight each way. dd(1) makes short
/// writes.
#[test]
fn bulk_there_and_back_is_whole_whenever_a_daemon_is_killed() {
    let cluster = cluster!(2);
    let parts = "for mib in 1 3 9 9 9 9; do head -c ${mib}M; echo passed >&3; read go <&4; done; cat";
    let script = format!(
        "exec 3>&1 4<&0; seq 7000000 | onnode 2 dd bs=4k status=none | {{ {parts}; }} | cksum; seq 7000000 | cksum"
    );
    let mut command = cluster.command(1, &["sh", "-c", &script]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    for node in [1, 2].repeat(3) {
        assert_eq!(lines.next().unwrap(), "passed");
        writeln!(child.stdin.as_mut().unwrap()).unwrap();
        kill_daemon(&cluster, node, "ssid");
    }
    assert_eq!(lines.next().unwrap(), lines.next().unwrap());
    assert!(child.wait().unwrap().success());
}
