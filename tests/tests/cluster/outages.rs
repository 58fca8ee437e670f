//! Outages shorter than the failure timeout lose no process, lock or data.

use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{cluster, run, sleep_for, wait_until};
use std::process::Stdio;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_job_with_locks_and_writes_rides_out_a_cut_and_a_pause() {
    ride_out_a_cut_and_a_pause();
}

pub fn ride_out_a_cut_and_a_pause() {
    // The long run uses the default lease of real machines. In both runs the outage is longer than the lease.
    let (lease, outage) = if std::env::var_os("SSI_TEST_LONG").is_some() { ("3s", 10) } else { ("400ms", 2) };
    let cluster = cluster!(3, "--no-shm", "--lease", lease, "--failure-timeout", "15s");
    let outage = Duration::from_secs(outage);
    let incarnations = [1, 2, 3].map(|node| cluster.life(2, node));
    let rank = "node=$(hostname); exec ssi lock $node sh -ec '
        n=0; until [ -e /ssi/enough ]; do n=$((n + 1)); echo $n >> /ssi/$0; sleep 0.05; done
        seq $n | cmp - /ssi/$0' $node";
    let mut job = cluster.command(2, &["ssirun", "-n", "3", "-ppn", "1", "sh", "-c", rank]);
    let job = job.stderr(Stdio::piped()).spawn().unwrap();
    wait_until("all ranks write", TIMEOUT, || cluster.sh(2, "ls /ssi/node{1,2,3}").code == 0);
    let contender = cluster.command(2, &["ssi", "lock", "node3", "ls", "/ssi/enough"]).spawn();

    cluster.lose_packets(3, outage);
    cluster.wait_state(2, 3, "UP", TIMEOUT);
    // With node 1 paused and node 3 cut off, the cluster also loses its quorum.
    let paused = cluster.pids(1);
    signal(&paused, Signal::STOP);
    cluster.lose_packets_while(3, || {
        let started = Instant::now();
        wait_until("neither is listed as UP", TIMEOUT, || {
            [1, 3].map(|node| cluster.state(2, node)) == ["UNKNOWN"; 2]
        });
        sleep_for(outage.saturating_sub(started.elapsed()));
    });
    signal(&paused, Signal::CONT);
    for node in 1..=3 {
        cluster.wait_state(2, node, "UP", TIMEOUT);
    }

    cluster.ok(2, "touch /ssi/enough");
    let job = job.wait_with_output().unwrap();
    assert!(job.status.success(), "{job:?}");
    assert!(contender.unwrap().wait().unwrap().success(), "the lock was granted twice");
    assert_eq!([1, 2, 3].map(|node| cluster.life(2, node)), incarnations);
}

#[test]
fn timeouts_are_checked_and_change_while_the_cluster_runs() {
    let cluster = cluster!(3, "--failure-timeout", "5m");
    for (flags, complaint) in
        [("--lease 4m", "1.5 times"), ("--io-timeout 1m", "longer than"), ("--lease 3", "unit")]
    {
        let refused = cluster.sh(1, &format!("ssi cluster timeouts {flags}"));
        assert!(refused.code != 0 && refused.err.contains(complaint), "{refused:?}");
    }
    cluster.kill_node(3);
    cluster.wait_state(1, 3, "STALLED", TIMEOUT);
    cluster.ok(2, "ssi cluster timeouts --failure-timeout 1.5s --lease 1s --io-timeout 1m");
    cluster.wait_state(1, 3, "DOWN", TIMEOUT);
    let mut show = cluster.ssi();
    show.args(["cluster", "timeouts"]);
    assert_eq!(run(show).out, "lease 1s, failure timeout 1.5s, I/O timeout 60s\n");
    let shortened = cluster.ok(2, "ssi cluster timeouts --failure-timeout 900ms");
    assert!(shortened.contains("lease 600ms, failure timeout 900ms"), "{shortened}");
}
