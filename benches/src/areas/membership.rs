//! Failure detection: how soon every node learns that a daemon, a node or the master has failed, against corosync.
//!
//! Each observed node streams its membership views over one connection, so nothing is polled. A run is timed from just before the
//! signal (or `ip link set down`) until the last node has reported the change.

mod corosync;
mod simulation;
mod ssi_cluster;

use crate::Error;
use corosync::CorosyncCluster;
use ssi_benches::blocks::quantile;
use ssi_benches::{BenchmarkResult, BlockMeasurements, MedianAndRange, PerformanceGoal, Unit, alternate};
use ssi_cluster::SsiCluster;
use ssi_tests::faults::CpuLoad;
use std::time::Duration;

/// The number of blocks of measurements for SSI, and as many for corosync; they alternate.
const TURNS: usize = 6;
/// SSI's runs in one block. A run of corosync takes ten times as long, so its blocks have one.
const RUNS: usize = 4;
/// The number of runs for a result that is not compared with corosync.
const RUNS_ALONE: usize = 24;
/// The number of runs on a large cluster.
const RUNS_MANY: usize = 8;
/// How long the cores are kept busy.
const BUSY: Duration = Duration::from_secs(60);
/// The length of one measurement of an idle cluster.
const IDLE: Duration = Duration::from_secs(10);
const IDLE_RUNS: usize = 3;

/// The defaults of real machines. Those of a local cluster are shorter.
const REAL_TIMEOUTS: [&str; 4] = ["--lease", "3s", "--failure-timeout", "15s"];

const SECOND: f64 = 1e6;
const PEER: &str = "corosync";

/// Measures and prints the results whose names contain `part`.
pub fn run(part: &str) -> Result<(), Error> {
    println!(
        "# p99 of all runs (of fewer than 100 that is nearly the greatest), with the least and the greatest; every third victim is \
         the master; the link is cut with `ip link set down`"
    );
    [3, 30].into_iter().try_for_each(|nodes| idle_costs(part, nodes))?;
    against_corosync(part)?;
    with_default_timeouts(part)?;
    for (nodes, runs) in [(3, RUNS_ALONE), (32, RUNS_MANY)] {
        without_peer(part, nodes, runs)?;
    }
    simulation::run(part)
}

/// Node failures in a cluster of three, alternating between SSI and corosync.
fn against_corosync(part: &str) -> Result<(), Error> {
    let kinds: Vec<Fault> =
        [Fault::Killed, Fault::Cut].into_iter().filter(|fault| fault.result_name(3).contains(part)).collect();
    if kinds.is_empty() {
        return Ok(());
    }
    let mut cluster = SsiCluster::start(3)?;
    let mut corosync = CorosyncCluster::start(3)?;
    println!(
        "# peer: {}, 3 nodes in namespaces, the Debian package's default configuration:\n{}",
        corosync.shown(),
        corosync.config()
    );
    for fault in kinds {
        let (mut victims, mut theirs) = ((1..=3).cycle(), (1..=3).cycle());
        let ours = || victims.by_ref().take(RUNS).map(|victim| fault.ours(&mut cluster, victim)).collect();
        let peer = || theirs.by_ref().take(1).map(|victim| fault.peer(&mut corosync, victim)).collect();
        let blocks: BlockMeasurements<Vec<f64>> = alternate(TURNS, ours, peer)?;
        let ours = p99(&blocks.ours.concat())?;
        let name = fault.result_name(3);
        print(&BenchmarkResult {
            name: name.clone(),
            ours,
            peer: Some((PEER.into(), p99(&blocks.peer.concat())?)),
            unit: Unit::Micros,
            target: PerformanceGoal::AtMost(0.3),
        });
        print(&limited(&format!("{name}.itself"), ours, PerformanceGoal::Limit(SECOND)));
    }
    Ok(())
}

/// Kills each of three nodes once, with the timeouts that a site gets unless it sets others.
fn with_default_timeouts(part: &str) -> Result<(), Error> {
    let name = "membership.default_timeouts.3.median";
    if !name.contains(part) {
        return Ok(());
    }
    let (mut cluster, mut corosync) =
        (SsiCluster::start_with(3, &REAL_TIMEOUTS)?, CorosyncCluster::start(3)?);
    let ours = [1, 2, 3].map(|victim| cluster.node_killed(victim));
    let theirs: Vec<f64> = (1..=3).map(|victim| corosync.node_killed(victim)).collect::<Result<_, _>>()?;
    let median = |values: &[f64]| MedianAndRange::of(values).ok_or("no runs");
    let peer = Some((PEER.into(), median(&theirs)?));
    print(&BenchmarkResult { peer, ..limited(name, median(&ours)?, PerformanceGoal::None) });
    Ok(())
}

/// Measures the results that are not compared with corosync.
fn without_peer(part: &str, nodes: u32, runs: usize) -> Result<(), Error> {
    let stalled = format!("membership.daemon_killed.{nodes}.p99");
    let serves = format!("membership.master_killed.{nodes}.p99");
    let alarms = format!("membership.busy.{nodes}.false_alarms");
    // With three nodes, these were already measured against the peer.
    let faults: Vec<Fault> = [Fault::Killed, Fault::Cut].into_iter().filter(|_| nodes > 3).collect();
    let names = [&stalled, &serves, &alarms].into_iter().cloned();
    if !names.chain(faults.iter().map(|fault| fault.result_name(nodes))).any(|name| name.contains(part)) {
        return Ok(());
    }
    let mut cluster = SsiCluster::start(nodes)?;
    let victims = || (1..=nodes).step_by((nodes as usize / runs).max(1)).cycle().take(runs);
    if stalled.contains(part) {
        daemons_killed(&mut cluster, &stalled, victims())?;
    }
    for fault in faults.into_iter().filter(|fault| fault.result_name(nodes).contains(part)) {
        let values: Result<Vec<f64>, Error> =
            victims().map(|victim| fault.ours(&mut cluster, victim)).collect();
        print(&limited(&fault.result_name(nodes), p99(&values?)?, PerformanceGoal::Limit(SECOND)));
    }
    if serves.contains(part) {
        let values: Result<Vec<f64>, Error> =
            (0..runs.min(RUNS_MANY)).map(|_| cluster.master_killed()).collect();
        print(&limited(&serves, p99(&values?)?, PerformanceGoal::Limit(SECOND)));
    }
    if alarms.contains(part) {
        println!(
            "# two spinning processes a core for {} s; every state but UP that any node tells is an alarm",
            BUSY.as_secs()
        );
        let load = CpuLoad::of(2);
        let count = cluster.alarms(BUSY);
        drop(load);
        let figure = BenchmarkResult::alone(&alarms, &[count as f64], Unit::Count);
        print(&figure.ok_or("no value")?.with_target(PerformanceGoal::Limit(0.0)));
    }
    Ok(())
}

/// Prints all runs together, then split by whether the victim was the master, whose loss needs an election.
fn daemons_killed(
    cluster: &mut SsiCluster,
    name: &str,
    victims: impl Iterator<Item = u32>,
) -> Result<(), Error> {
    let runs: Vec<(f64, bool)> = victims.map(|victim| cluster.daemon_killed(victim)).collect();
    let of = |wanted: &[bool]| -> Vec<f64> {
        runs.iter().filter(|(_, master)| wanted.contains(master)).map(|(took, _)| *took).collect()
    };
    print(&limited(name, p99(&of(&[true, false]))?, PerformanceGoal::Limit(SECOND / 10.0)));
    for (who, values) in [("of_the_master", of(&[true])), ("of_others", of(&[false]))] {
        if let Ok(p99) = p99(&values) {
            print(&limited(&format!("{name}.{who}"), p99, PerformanceGoal::None));
        }
    }
    Ok(())
}

/// The CPU time and memory of an idle node, with the timeouts of real machines.
fn idle_costs(part: &str, nodes: u32) -> Result<(), Error> {
    let [cpu, memory] = ["cpu_permille", "memory"].map(|what| format!("membership.idle.{nodes}.{what}"));
    if !cpu.contains(part) && !memory.contains(part) {
        return Ok(());
    }
    let cluster = SsiCluster::start_with(nodes, &REAL_TIMEOUTS)?;
    println!(
        "# per idle node: thousandths of a core in {IDLE_RUNS} spans of {} s; memory resident in its processes",
        IDLE.as_secs()
    );
    let permille = [(); IDLE_RUNS].map(|()| cluster.idle_cores(IDLE) * 1e3);
    for (name, values, unit, limit) in
        [(cpu, &permille[..], Unit::Count, 10.0), (memory, &[cluster.memory_kib()], Unit::Kib, 102_400.0)]
    {
        print(
            &BenchmarkResult::alone(&name, values, unit)
                .ok_or("no value")?
                .with_target(PerformanceGoal::Limit(limit)),
        );
    }
    Ok(())
}

/// An injected node failure.
#[derive(Clone, Copy)]
enum Fault {
    /// All the node's processes are killed at once.
    Killed,
    /// The node's link is cut.
    Cut,
}

impl Fault {
    fn result_name(self, nodes: u32) -> String {
        let fault = match self {
            Fault::Killed => "node_killed",
            Fault::Cut => "link_cut",
        };
        format!("membership.{fault}.{nodes}.p99")
    }

    fn ours(self, cluster: &mut SsiCluster, victim: u32) -> Result<f64, Error> {
        Ok(match self {
            Fault::Killed => cluster.node_killed(victim),
            Fault::Cut => cluster.link_cut(victim),
        })
    }

    fn peer(self, corosync: &mut CorosyncCluster, victim: usize) -> Result<f64, Error> {
        match self {
            Fault::Killed => corosync.node_killed(victim),
            Fault::Cut => corosync.link_cut(victim),
        }
    }
}

/// The range of all runs, with their 99th percentile in place of the median.
fn p99(values: &[f64]) -> Result<MedianAndRange, Error> {
    let spread = MedianAndRange::of(values).ok_or("no runs")?;
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    Ok(MedianAndRange { median: quantile(&sorted, 0.99), ..spread })
}

fn limited(name: &str, ours: MedianAndRange, target: PerformanceGoal) -> BenchmarkResult {
    BenchmarkResult { name: name.to_owned(), ours, peer: None, unit: Unit::Micros, target }
}

fn print(figure: &BenchmarkResult) {
    println!("{figure}   {}", figure.spread());
}
