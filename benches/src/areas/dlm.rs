//! Lock rates as a program sees them: through libdlm and the daemons of a local cluster, over encrypted TCP.

pub mod worker;

use super::cluster::{cluster, number};
use super::{own_path, print_alone};
use crate::Error;
use ssi_benches::{BLOCKS_MIN, PerformanceGoal, Unit};
use ssi_tests::Cluster;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Instant;

/// The locks that each process takes in one block.
const LOCKS: u32 = 3_000;

/// Measures and prints the results whose names contain `part`.
pub fn run(part: &str) -> Result<(), Error> {
    type Workload = fn(&Cluster, usize) -> Result<f64, Error>;
    let all: [(&str, Workload); 2] = [("dlm.new_name", new_names), ("dlm.handover", handovers)];
    if !all.iter().any(|(name, _)| name.contains(part)) {
        return Err(format!("no result {part}; there are dlm.new_name and dlm.handover").into());
    }
    let cluster = cluster(3, &["--no-shm", "--security", "encrypted", "--failure-timeout", "15s"])?;
    println!(
        "# exclusive locks through libdlm, one request at a time in each process; 3 nodes, encrypted TCP"
    );
    for (name, workload) in all.into_iter().filter(|(name, _)| name.contains(part)) {
        let rates: Result<Vec<f64>, Error> = (0..BLOCKS_MIN).map(|block| workload(&cluster, block)).collect();
        print_alone(name, &rates?, Unit::PerSecond, PerformanceGoal::None);
    }
    Ok(())
}

/// The command of a worker on `node`. Every block uses names of its own.
fn worker_on(cluster: &Cluster, node: u32, workload: &str, block: usize) -> Result<Command, Error> {
    let prefix = format!("{workload}{block}");
    Ok(cluster.command(node, &[own_path()?.as_str(), "dlm-worker", workload, &prefix, &LOCKS.to_string()]))
}

/// Lock-and-unlock pairs per second, each on a name that was never used.
fn new_names(cluster: &Cluster, block: usize) -> Result<f64, Error> {
    number(worker_on(cluster, 2, "new", block)?)
}

/// Grants per second, each of a lock that the other node held last.
fn handovers(cluster: &Cluster, block: usize) -> Result<f64, Error> {
    let mut workers = Vec::new();
    for (node, first_lock) in [(2, "0"), (3, "1")] {
        let mut command = worker_on(cluster, node, "handover", block)?;
        let mut child = command.arg(first_lock).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        lines.next().ok_or("a lock worker did not start")??;
        workers.push((child, lines));
    }
    let start = Instant::now();
    for (child, _) in &mut workers {
        writeln!(child.stdin.as_mut().ok_or("no input")?, "go")?;
    }
    for (_, lines) in &mut workers {
        lines.next().ok_or("a lock worker failed")??;
    }
    let seconds = start.elapsed().as_secs_f64();
    for (child, _) in &mut workers {
        child.wait()?;
    }
    Ok(f64::from(2 * LOCKS) / seconds)
}
