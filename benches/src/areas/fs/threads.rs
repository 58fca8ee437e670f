//! What streaming costs the data daemons, and how much of that falls on one thread. Neither depends on the cores.

use super::client::{ClientMount, run_workers};
use super::site::compare;
use super::{MIB, rounds};
use crate::Error;
use crate::areas::cluster::{baseline, cluster, ran_ns};
use crate::areas::print_alone;
use rustix::fs::Advice;
use ssi_benches::{PerformanceGoal, Unit};
use ssi_tests::Cluster;
use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;

const PROCESSES: u64 = 8;
const FILE_MIB: u64 = 64;
const TOTAL_MIB: f64 = (PROCESSES * FILE_MIB) as f64;
/// Nodes 1 and 2 store both copies.
const PHASES: [(u32, &str); 2] = [(3, "write"), (4, "read")];

/// What one node's data daemon has spent.
struct Cost {
    micros_per_gib: f64,
    busiest_thread_percent: f64,
    sleeps_per_mib: f64,
}

struct PhaseCost {
    nodes: Vec<Cost>,
    programs_micros_per_gib: f64,
}

/// The nanoseconds that each thread has run, and how often it has slept.
fn thread_counters(pid: i32) -> HashMap<PathBuf, [f64; 2]> {
    let counters = |task: PathBuf| {
        let ran = std::fs::read_to_string(task.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
        let status = std::fs::read_to_string(task.join("status")).ok()?;
        let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some((task, [ran, sleeps.trim().parse().ok()?]))
    };
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| counters(task.path())).collect()
}

/// Has the stores' disks serve the next reads.
fn drop_cached_objects(cluster: &Cluster) -> Result<(), Error> {
    for node in [1, 2] {
        for directory in std::fs::read_dir(cluster.node_dir(node).join("ost/objects"))? {
            // The objects of the last round may still be vanishing.
            for file in
                std::fs::read_dir(directory?.path())?.flatten().flat_map(|entry| File::open(entry.path()))
            {
                rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?;
            }
        }
    }
    Ok(())
}

fn round(cluster: &Cluster) -> Result<Vec<PhaseCost>, Error> {
    let daemons = Vec::from_iter((1..=4).flat_map(|node| cluster.process(node, "ssid-data")));
    let owner = ClientMount::in_view(cluster.node_dir(1));
    let dir = owner.scratch()?;
    let phase = |(node, verb): (u32, &str)| {
        let client = ClientMount::in_view(cluster.node_dir(node));
        drop_cached_objects(cluster)?;
        let before = Vec::from_iter(daemons.iter().map(|pid| (*pid, ran_ns(*pid), thread_counters(*pid))));
        let task = |file| (&client, format!("timed-{verb} {dir}/{file} {MIB} {FILE_MIB} 0 1"));
        let programs = run_workers(&Vec::from_iter((0..PROCESSES).map(task)))?;
        let per_gib = |nanos: f64| nanos / 1e3 * 1_024.0 / TOTAL_MIB;
        let nodes = Vec::from_iter(before.into_iter().map(|(pid, total, threads)| {
            let (total, now, threads) = (ran_ns(pid) - total, thread_counters(pid), &threads);
            let each = |at: usize| {
                now.iter().map(move |(task, now)| now[at] - threads.get(task).map_or(0.0, |then| then[at]))
            };
            Cost {
                micros_per_gib: per_gib(total),
                busiest_thread_percent: 100.0 * each(0).fold(0.0, f64::max) / total,
                sleeps_per_mib: each(1).sum::<f64>() / TOTAL_MIB,
            }
        }));
        Ok(PhaseCost { nodes, programs_micros_per_gib: per_gib(programs.concat().iter().sum()) })
    };
    PHASES.into_iter().map(phase).collect()
}

/// Needs `SSI_TEST_IO_THREADS=8` on a machine with fewer than 16 cores.
pub fn run() -> Result<(), Error> {
    for security in ["encrypted", "authenticated"] {
        let flags = ["--no-shm", "--security", security, "--failure-timeout", "15s", "--lease", "3s"];
        let clusters = Vec::from_iter([cluster(4, &flags)?].into_iter().chain(baseline(4, &flags)));
        for cluster in &clusters {
            cluster.ok(1, "set -e; ssi fs status --wait; ssi fs drain 3; ssi fs drain 4");
        }
        let mut runs = [Vec::new(), Vec::new()];
        for _ in 0..rounds()? {
            for (cluster, runs) in clusters.iter().zip(&mut runs) {
                runs.push(round(cluster)?);
            }
        }
        for (phase, (client, verb)) in PHASES.into_iter().enumerate() {
            let of = |build: usize, value: &dyn Fn(&[Cost]) -> f64| {
                Vec::from_iter(runs[build].iter().map(|round| value(&round[phase].nodes)))
            };
            let name = |what: &str| format!("fs.threads.{security}.{verb}.{what}");
            let sum = |nodes: &[Cost]| nodes.iter().map(|cost| cost.micros_per_gib).sum::<f64>();
            let goal = match (security, verb) {
                ("encrypted", "write") => PerformanceGoal::AtMost(0.6),
                ("encrypted", _) => PerformanceGoal::AtMost(0.75),
                (_, "write") => PerformanceGoal::AtMost(0.7),
                _ => PerformanceGoal::None,
            };
            let all = |build: usize| {
                let whole = |cost: &PhaseCost| -> f64 { sum(&cost.nodes) + cost.programs_micros_per_gib };
                Vec::from_iter(runs[build].iter().map(|round| whole(&round[phase])))
            };
            compare(&name("cpu_per_gib"), all(0), ("baseline", all(1)), Unit::Micros, goal);
            let sleeps = |nodes: &[Cost]| nodes.iter().map(|cost| cost.sleeps_per_mib).sum();
            for (what, value, unit) in [
                ("daemons.cpu_per_gib", &sum as &dyn Fn(&[Cost]) -> f64, Unit::Micros),
                ("sleeps_per_mib", &sleeps, Unit::Count),
            ] {
                compare(&name(what), of(0, value), ("baseline", of(1, value)), unit, PerformanceGoal::None);
            }
            let client = client as usize - 1;
            for (role, nodes) in [("client", client..client + 1), ("servers", 0..2)] {
                let cost = of(0, &|all| sum(&all[nodes.clone()]));
                print_alone(
                    &name(&format!("{role}.cpu_per_gib")),
                    &cost,
                    Unit::Micros,
                    PerformanceGoal::None,
                );
                let share = of(0, &|all| {
                    all[nodes.clone()].iter().map(|cost| cost.busiest_thread_percent).fold(0.0, f64::max)
                });
                print_alone(
                    &name(&format!("{role}.busiest_thread_percent")),
                    &share,
                    Unit::Count,
                    PerformanceGoal::Limit(20.0),
                );
            }
        }
    }
    Ok(())
}
