//! Launch times: `onnode` against ssh, `ssirun` against Hydra, and job arrays against Slurm.

mod arrays;
mod jobs;
mod queue;
mod scheduler;
pub(super) mod ssh;

use super::cluster::{cluster, in_view};
use super::print;
use crate::Error;
use ssh::SshSetup;
use ssi_benches::{PerformanceGoal, Unit, alternate};

const BLOCKS: usize = 7;

type NamedBenchmark = (&'static str, fn() -> Result<(), Error>);

const ROWS: [NamedBenchmark; 8] = [
    ("starts", starts),
    ("srun", jobs::steps),
    ("squeue", queue::listings),
    ("getjobs", queue::run),
    ("array1000", arrays::against_slurm),
    ("array10000", arrays::scaling),
    ("utilisation", scheduler::utilisation),
    ("pass", scheduler::pass),
];

/// Measures and prints these rows, or all.
pub fn run(wanted: &[&str]) -> Result<(), Error> {
    if let Some(unknown) = wanted.iter().find(|name| ROWS.iter().all(|(known, _)| known != *name)) {
        return Err(format!("no row {unknown}; there are {}", ROWS.map(|(name, _)| name).join(", ")).into());
    }
    ROWS.iter()
        .filter(|(name, _)| wanted.is_empty() || wanted.contains(name))
        .try_for_each(|(_, measure)| measure())
}

fn starts() -> Result<(), Error> {
    let cluster = cluster(3, &[])?;
    jobs::starts(&cluster)?;
    jobs::mpi_init(&cluster)?;
    if let Some(why) = SshSetup::missing() {
        println!("# skipped: launch.onnode.true: {why}");
        return Ok(());
    }
    let ssh = SshSetup::start(&cluster)?;
    let blocks =
        alternate(BLOCKS, || in_view(&cluster, 1, &["time", "20", "onnode", "2", "true"]), || ssh.time())?;
    println!("# peer: ssh 10.77.0.2 true, between the same network namespaces");
    print("launch.onnode.true", &blocks, "ssh", Unit::Micros, PerformanceGoal::AtMost(0.1));
    Ok(())
}
