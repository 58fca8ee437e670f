//! What streaming costs the data daemons, and how much of that falls on one thread. Neither depends on the cores.

use super::client::{ClientMount, run_workers};
use super::site::compare;
use super::{MIB, rounds};
use crate::Error;
use crate::areas::cluster::{baseline, cluster, ran_ns};
use crate::areas::print_alone;
use ssi_benches::{PerformanceGoal, Unit};
use ssi_tests::Cluster;
use std::collections::HashMap;
use std::path::PathBuf;

const PROCESSES: u64 = 8;
const FILE_MIB: u64 = 64;
/// Nodes 1 and 2 store both copies.
const PHASES: [(u32, &str); 2] = [(3, "write"), (4, "read")];

/// What one node's data daemon has spent.
struct Cost {
    micros_per_gib: f64,
    busiest_thread_percent: f64,
}

fn thread_times(pid: i32) -> HashMap<PathBuf, f64> {
    let time = |task: PathBuf| {
        let ran = std::fs::read_to_string(task.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
        Some((task, ran))
    };
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| time(task.path())).collect()
}

/// The cost of each phase for each node.
fn round(cluster: &Cluster) -> Result<Vec<Vec<Cost>>, Error> {
    let daemons = Vec::from_iter((1..=4).flat_map(|node| cluster.process(node, "ssid-data")));
    let owner = ClientMount::in_view(cluster.node_dir(1));
    let dir = owner.scratch()?;
    let phase = |(node, verb): (u32, &str)| {
        let client = ClientMount::in_view(cluster.node_dir(node));
        let before = Vec::from_iter(daemons.iter().map(|pid| (*pid, ran_ns(*pid), thread_times(*pid))));
        let task = |file| (&client, format!("{verb} {dir}/{file} {MIB} {FILE_MIB} 0 1"));
        run_workers(&Vec::from_iter((0..PROCESSES).map(task)))?;
        Ok(Vec::from_iter(before.into_iter().map(|(pid, total, threads)| {
            let each =
                thread_times(pid).into_iter().map(|(task, ran)| ran - threads.get(&task).unwrap_or(&0.0));
            let total = ran_ns(pid) - total;
            Cost {
                micros_per_gib: total / 1e3 * 1_024.0 / (PROCESSES * FILE_MIB) as f64,
                busiest_thread_percent: 100.0 * each.fold(0.0, f64::max) / total,
            }
        })))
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
                Vec::from_iter(runs[build].iter().map(|round| value(&round[phase])))
            };
            let name = |what: &str| format!("fs.threads.{security}.{verb}.{what}");
            let sum = |nodes: &[Cost]| nodes.iter().map(|cost| cost.micros_per_gib).sum();
            compare(
                &name("cpu_per_gib"),
                of(0, &sum),
                ("baseline", of(1, &sum)),
                Unit::Micros,
                PerformanceGoal::AtMost(0.7),
            );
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
