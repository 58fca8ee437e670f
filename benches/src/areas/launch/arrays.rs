//! The time from submitting an array of empty tasks until all have ended, against Slurm on the same nodes.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use batch::{Client, Id};
use ssi_benches::{PerformanceGoal, Unit, alternate};
use ssi_tests::slurm::Slurm;
use ssi_tests::{Cluster, sleep_for};
use std::time::{Duration, Instant};

const BLOCKS: usize = 5;
/// The poll intervals for SSI and for Slurm. Polling Slurm starts a process, so it is done less often.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(250)];

fn ours(cluster: &Cluster, tasks: u32) -> Result<f64, Error> {
    let mut queue = Client::connect(&cluster.node_dir(1).join("run/admin.sock"))?;
    let start = Instant::now();
    let id: Id = cluster
        .ok(1, &format!("echo '#!/bin/sh' | ssi job submit -J 1-{tasks} -j oe -o /dev/null -"))
        .parse()?;
    loop {
        match queue.find(id)?.ok_or("the array is gone")? {
            array if array.has_succeeded() => return Ok(start.elapsed().as_secs_f64() * 1e6),
            array if array.state().is_final() => return Err(array.message.into()),
            _ => sleep_for(POLL_INTERVALS[0]),
        }
    }
}

fn theirs(slurm: &Slurm<'_>) -> f64 {
    let start = Instant::now();
    slurm.ok("echo '#!/bin/sh' | sbatch --array 1-1000 -o /dev/null");
    while !slurm.ok("squeue --noheader").is_empty() {
        sleep_for(POLL_INTERVALS[1]);
    }
    start.elapsed().as_secs_f64() * 1e6
}

/// Both sides have three nodes of two CPUs.
pub fn against_slurm() -> Result<(), Error> {
    let cluster = cluster(3, &["--cpus", "2"])?;
    let Ok(slurm) = Slurm::start(&cluster).inspect_err(|missing| println!("# {missing}")) else {
        return Ok(());
    };
    let blocks = alternate(BLOCKS, || ours(&cluster, 1_000), || Ok(theirs(&slurm)))?;
    print("launch.array1000", &blocks, "slurm", Unit::Micros, PerformanceGoal::AtMost(0.15));
    Ok(())
}

pub fn scaling() -> Result<(), Error> {
    let cluster = cluster(3, &["--cpus", "2"])?;
    let blocks = alternate(BLOCKS, || ours(&cluster, 10_000), || ours(&cluster, 1_000))?;
    print("launch.array10000", &blocks, "array1000", Unit::Micros, PerformanceGoal::AtMost(12.0));
    Ok(())
}
