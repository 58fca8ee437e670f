//! What replication costs: two copies of the data and three of the metadata, beside MooseFS with two copies of the data.

use super::client::{ClientMount, per_second, run_workers};
use super::{ComparedWorkload, FILE_MIB, clients, compare_on, moosefs, small, stream};
use crate::Error;
use crate::areas::cluster::cluster;
use ssi_benches::PerformanceGoal::{self, AtLeast};
use ssi_benches::{BenchmarkResult, Unit};
use ssi_tests::{Cluster, sleep_for};
use std::time::Duration;

/// The default failure timeout of a local cluster.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(600);

const ROWS: [ComparedWorkload; 3] = [
    ComparedWorkload {
        name: "stream",
        workload: |clients| stream(clients, FILE_MIB),
        unit: Unit::MibPerSecond,
        results: &[("copies.write1m", AtLeast(1.5)), ("copies.read1m", PerformanceGoal::None)],
    },
    ComparedWorkload {
        name: "fsync",
        workload: commits,
        unit: Unit::PerSecond,
        results: &[("copies.fsync4k", AtLeast(1.0))],
    },
    ComparedWorkload {
        name: "metadata",
        workload: small::metadata,
        unit: Unit::PerSecond,
        results: &[("copies.create", AtLeast(1.0))],
    },
];

pub fn replicated(flags: &[&str]) -> Result<Cluster, Error> {
    let cluster = cluster(3, &[&["--no-shm", "--security", "authenticated"], flags].concat())?;
    cluster.ok(1, "ssi fs status --wait");
    Ok(cluster)
}

pub fn run() -> Result<(), Error> {
    let cluster = replicated(&["--failure-timeout", "15s"])?;
    compare_on(&ROWS.each_ref(), &clients(&cluster), &moosefs::start(&cluster, 2)?, false, None)
}

/// Two processes overwrite 4 KiB of a file each, and fsync after every write.
fn commits([client, _]: &[ClientMount; 2]) -> Result<Vec<f64>, Error> {
    const COUNT: u64 = 500;
    let dir = client.scratch()?;
    run_workers(&[0, 1].map(|file| (client, format!("write {dir}/{file} 1048576 4 0 1"))))?;
    Ok(vec![per_second(2 * COUNT, &[0, 1].map(|file| (client, format!("commit {dir}/{file} {COUNT}"))))?])
}

/// Kills each node in turn, in a new cluster, while all three work on shared and private files.
pub fn failover() -> Result<(), Error> {
    for victim in 1..=3 {
        let cluster = replicated(&["--failure-timeout", &format!("{}ms", FAILURE_TIMEOUT.as_millis())])?;
        let load = |node| {
            run_workers(&[(&ClientMount::in_view(cluster.node_dir(node)), format!("stall . {node} 10"))])
        };
        let stalls = std::thread::scope(|scope| {
            let workers = [1, 2, 3]
                .map(|node| (node, scope.spawn(move || load(node).map_err(|error| error.to_string()))));
            sleep_for(Duration::from_secs(3));
            cluster.kill_node(victim);
            let survivors = workers.into_iter().filter(|(node, _)| *node != victim);
            survivors
                .map(|(_, worker)| worker.join().map_err(|_| "a worker panicked".to_owned())?)
                .collect::<Result<Vec<_>, _>>()
        })?;
        let longest =
            stalls.concat().concat().into_iter().fold(0.0, f64::max) - FAILURE_TIMEOUT.as_secs_f64();
        let name = if victim == 1 {
            "fs.failover.stall.leader".into()
        } else {
            format!("fs.failover.stall.node{victim}")
        };
        println!(
            "{}",
            BenchmarkResult::alone(&name, &[longest * 1e6], Unit::Micros)
                .ok_or("no result")?
                .with_target(PerformanceGoal::Limit(3e6))
        );
    }
    Ok(())
}
