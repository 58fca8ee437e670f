//! Daemons are killed in the middle of whatever processes need them for: nobody hangs, and nobody is told anything wrong.

use ssi_tests::{cluster, kill};
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

const DAEMONS: [(u32, &str); 4] = [(1, "ssid"), (2, "ssid"), (1, "ssid-data"), (2, "ssid-data")];

#[test]
fn whatever_is_under_way_when_a_daemon_is_killed_ends_well() {
    let cluster = cluster!(3);
    let (source, busy) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/midway/busy.c"), cluster.dir.join("busy"));
    let busy = busy.to_str().unwrap();
    cluster.ok(1, &format!("gcc -Wall -Wextra -Werror -o '{busy}' '{source}'"));
    let other = cluster.ok(2, "sleep 1000 > /dev/null 2>&1 & echo $!");
    let mut command = cluster.command(1, &[busy, &other]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut ask = || {
        writeln!(child.stdin.as_mut().unwrap()).unwrap();
        answers.next().unwrap().unwrap()
    };
    assert_eq!(ask(), "going");
    // After five deaths in a row the keeper lets a daemon rest.
    for (node, daemon) in DAEMONS.repeat(4) {
        let mut pids = Vec::new();
        ssi_tests::wait_until("there is such a daemon", std::time::Duration::from_secs(30), || {
            pids = cluster.process(node, daemon);
            !pids.is_empty()
        });
        kill(pids[0]);
        assert_eq!(ask(), "going", "after {daemon} of node {node} was killed");
    }
    assert!(child.wait().unwrap().success());
}
