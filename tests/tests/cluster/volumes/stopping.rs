//! Stopping all nodes while volumes and services are in use.

use super::{LIMIT, with_volume};
use crate::services::{await_state, host_file, lines};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, CommandOutput, run, wait_until};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// A restarted cluster is no longer tied to the test's pipe.
struct DownOnDrop<'a>(&'a Cluster);

impl Drop for DownOnDrop<'_> {
    fn drop(&mut self) {
        whole_cluster(self.0, "down", &[]);
    }
}

fn whole_cluster(cluster: &Cluster, action: &str, environment: &[(&str, &str)]) -> CommandOutput {
    let mut ssi = cluster.ssi();
    ssi.args(["cluster", action]).envs(environment.iter().copied());
    run(ssi)
}

fn stop_node(cluster: &Cluster, node: u32) -> CommandOutput {
    let mut ssi = cluster.ssi_on(node);
    ssi.args(["node", "stop"]).stdin(Stdio::null());
    run(ssi)
}

/// Adds a service that appends its name to `file` when it is asked to stop.
fn add(cluster: &Cluster, name: &str, options: &str, file: &str) {
    let script = format!("trap \"echo {name} >> {file}; exit\" TERM; touch /run/{name}; sleep 999 & wait");
    cluster.ok(
        1,
        &format!("ssi service add {name} {options} --check 'test -e /run/{name}' -- sh -c '{script}'"),
    );
}

#[test]
fn stopping_the_cluster_stops_services_in_order_and_then_writes_volumes() {
    let (cluster, point) = with_volume!(3);
    let _down = DownOnDrop(&cluster);
    add(&cluster, "db", &format!("--nodes 3 --volume v:{point}"), &format!("{point}/saved"));
    add(&cluster, "first", "--nodes 1", "/ssi/order");
    add(&cluster, "second", "--nodes 2 --after first", "/ssi/order");
    cluster.ok(
        2,
        &format!("ssi volume create w 16M && ssi volume mount w {point}2 && echo late > {point}2/file"),
    );
    for action in ["stop", "start"] {
        let ran = whole_cluster(&cluster, action, &[]);
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    await_state(&cluster, 1, "db", "running", &[3]);
    assert_eq!(cluster.ok(3, &format!("cat {point}/saved /ssi/order")), "db\nsecond\nfirst");
    assert_eq!(
        cluster.ok(2, &format!("ssi volume mount w {point}2 > /dev/null && cat {point}2/file")),
        "late"
    );
}

#[test]
fn with_minimum_bounds_a_stop_keeps_everything_or_fails() {
    let (cluster, point) = with_volume!(2);
    let _down = DownOnDrop(&cluster);
    let mount = format!("ssi volume mount v {point} > /dev/null");
    cluster.ok(2, &format!("{mount} && seq 500000 | tee {point}/file > /ssi/file"));
    let stopped = whole_cluster(&cluster, "stop", &[(base::limits::MINIMUM_BOUNDS_VARIABLE, "1")]);
    assert_eq!(stopped.code != 0, stopped.err.contains("not cleanly"), "{stopped:?}");
    assert_eq!(whole_cluster(&cluster, "start", &[]).code, 0);
    for (check, warning) in [
        (format!("{mount} && seq 500000 | cmp - {point}/file"), "node2: its volumes"),
        ("seq 500000 | cmp - /ssi/file".into(), "/ssi"),
    ] {
        assert!(stopped.err.contains(warning) || cluster.sh(2, &check).code == 0, "{check}: {stopped:?}");
    }
}

#[test]
#[ignore = "long"]
fn a_stop_that_takes_the_quorum_says_so_and_syncs_the_other_nodes_volumes() {
    let (cluster, point) = with_volume!(3);
    let (networks, mount) =
        ([1, 2, 3].map(|node| cluster.network(node)), format!("ssi volume mount v {point}"));
    add(&cluster, "web", "--nodes 3", "/dev/null");
    cluster.ok(3, &format!("ssi fs status --wait && {mount}"));
    let first = stop_node(&cluster, 1);
    assert!(first.code == 0 && !first.err.contains("volume"), "{first:?}");
    cluster.ok(3, &format!("echo unsynced > {point}/file"));
    let command = format!("ssi node stop --dir {}", cluster.node_dir(2).display());
    let (said, code) = ssi_tests::terminal::Terminal::bash(&cluster, 2).run(&command);
    assert!(code == 1 && said.contains("volume v, service web"), "{said}");
    let second = stop_node(&cluster, 2);
    assert!(second.code == 0 && second.err.contains("volume v, service web"), "{second:?}");
    let last = stop_node(&cluster, 3);
    assert!(last.code == 1 && last.err.contains("its volumes") && last.err.contains("web"), "{last:?}");
    networks.iter().for_each(|network| cluster.start_node(network));
    wait_until("it is mounted again", LIMIT, || cluster.sh(3, &mount).code == 0);
    assert_eq!(cluster.ok(3, &format!("cat {point}/file")), "unsynced");
}

#[test]
fn a_stop_warns_if_ssid_does_not_say_whether_the_quorum_stays() {
    let cluster = ssi_tests::cluster!(2);
    let daemon = cluster.process(2, "ssid");
    signal(&daemon, Signal::STOP);
    let mut ssi = cluster.ssi_on(2);
    ssi.args(["node", "stop"]).env(base::limits::MINIMUM_BOUNDS_VARIABLE, "1");
    let mut stop = ssi.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(stop.stderr.take().unwrap()).lines().map_while(Result::ok);
    let first = said.next().unwrap();
    signal(&daemon, Signal::CONT);
    assert!(first.contains("cannot tell whether the other nodes keep their quorum"), "{first}");
    let rest: Vec<String> = said.collect();
    stop.wait().unwrap();
    assert!(cluster.process(2, "ssi-init").is_empty(), "{rest:?}");
}

#[test]
fn a_signal_to_the_supervisor_stops_its_services_first() {
    let cluster = ssi_tests::cluster!(1);
    let file = host_file(&cluster, "stopped");
    add(&cluster, "web", "", &file);
    signal(&cluster.process(1, "ssi-keeper"), Signal::TERM);
    wait_until("the node has ended", LIMIT, || cluster.process(1, "ssi-init").is_empty());
    assert_eq!(lines(&file), ["web"]);
}
