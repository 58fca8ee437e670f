//! Without a quorum, or while the holder's daemon is stopped, `ssi lock` returns in time and explains why.

use super::lease_loss::freeze_count;
use super::{BackgroundCommand, LockClient, WAIT_LIMIT};
use dlm::client::status;
use dlm::{Flags, Mode};
use rustix::process::Signal;
use ssi_tests::{Cluster, cluster, faults, time_limit, wait_until};
use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

/// Bound on an immediate reply, generous for a busy machine.
const SOON: Duration = Duration::from_secs(6);

/// `ssi lock` on node 1, and how long it took.
fn tries(cluster: &Cluster, line: &[&str]) -> (i32, String, Duration) {
    let began = Instant::now();
    let ran = cluster.on(1, &[&["timeout", "100", "ssi", "lock"], line].concat());
    (ran.code, ran.err, began.elapsed())
}

#[test]
fn without_a_quorum_nobody_waits_longer_than_he_wants_to_and_is_told_why() {
    let cluster = cluster!(3);
    assert_eq!(cluster.on(1, &["ssi", "lock", "q", "true"]).code, 0);
    let before = freeze_count(&cluster.node_dir(1));
    cluster.kill_node(2);
    cluster.kill_node(3);
    // Wait for the freeze: a command that is running at that moment would be frozen and never return.
    wait_until("node 1 has no lease", WAIT_LIMIT, || freeze_count(&cluster.node_dir(1)) > before);
    let why = "node 1 has no quorum";
    let (code, err, took) = tries(&cluster, &["-n", "q", "true"]);
    assert!(code == 1 && err.contains(why) && took < time_limit(SOON), "{code} {err} {took:?}");
    let (code, err, took) = tries(&cluster, &["-w", "1", "-E", "75", "q", "true"]);
    assert!(code == 75 && err.contains(why) && took < time_limit(SOON), "{code} {err} {took:?}");
    // A blocking request prints the reason and keeps waiting.
    let mut waits = BackgroundCommand::start(&cluster, 1, "exec ssi lock q true");
    let mut said = String::new();
    BufReader::new(waits.0.stderr.take().unwrap()).read_line(&mut said).unwrap();
    assert!(said.contains("q waits") && said.contains(why), "{said}");
    assert!(waits.0.try_wait().unwrap().is_none());
}

#[test]
fn a_try_does_not_wait_for_a_node_whose_daemon_is_stopped() {
    let cluster = cluster!(3);
    let mut holder = LockClient::open(&cluster, 3);
    let held = holder.lock("s", Mode::EX, Flags::NONE);
    assert_eq!(held.status, status::OK);
    // Node 3 holds the lock `t`, and another node is its master.
    let mut other = LockClient::open(&cluster, 2);
    assert_eq!(other.lock("t", Mode::NL, Flags::NONE).status, status::OK);
    assert_eq!(holder.lock("t", Mode::EX, Flags::NONE).status, status::OK);
    let ssid = cluster.process(3, "ssid");
    faults::signal(&ssid, Signal::STOP);
    for name in ["s", "t", "s", "t"] {
        let (code, err, took) = tries(&cluster, &["-n", name, "true"]);
        println!("{name}: {took:?}");
        assert!(code == 1 && took < time_limit(SOON), "{name}: {code} {err} {took:?}");
    }
    faults::signal(&ssid, Signal::CONT);
    assert_eq!(cluster.on(1, &["ssi", "lock", "-w", "60", "u", "true"]).code, 0);
}
