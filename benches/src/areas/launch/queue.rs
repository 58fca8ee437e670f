//! How Maui's GETJOBS scales with the length of the queue, and how fast the commands list a long one.

use super::BLOCKS;
use crate::Error;
use crate::areas::cluster::{cluster, in_view};
use crate::areas::print;
use batch::{Client, Job, ResourceChunk, Submission};
use ssi_benches::{PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;
use ssi_tests::wiki::Wikid;
use std::time::Instant;

const SUBMITTERS: usize = 20;

struct QueueBenchmark {
    wikid: Wikid,
    jobs: usize,
    cluster: Cluster,
}

impl QueueBenchmark {
    fn with(jobs: usize) -> Result<QueueBenchmark, Error> {
        let cluster = cluster(3, &[])?;
        let wikid = Wikid::start(&cluster, &[]);
        let chunks = vec![ResourceChunk { count: 1, cores: 1, ranks: 1, node: None }];
        let submission = Submission {
            job: Job { name: "waiting".into(), chunks, ..Job::default() },
            ..Submission::default()
        };
        let socket = cluster.node_dir(1).join("run/admin.sock");
        let submit = || {
            let mut client = Client::connect(&socket)?;
            (0..jobs / SUBMITTERS).try_for_each(|_| client.submit(submission.clone()).map(drop))
        };
        std::thread::scope(|scope| {
            [(); SUBMITTERS]
                .map(|()| scope.spawn(submit))
                .into_iter()
                .try_for_each(|thread| thread.join().expect("no panic"))
        })?;
        Ok(QueueBenchmark { wikid, jobs, cluster })
    }

    fn time(&self) -> Result<f64, Error> {
        let start = Instant::now();
        let reply = self.wikid.call("CMD=GETJOBS ARG=0:ALL");
        let micros = start.elapsed().as_secs_f64() * 1e6;
        if reply.matches("STATE=Idle").count() == self.jobs {
            Ok(micros)
        } else {
            Err("GETJOBS left jobs out".into())
        }
    }
}

pub fn run() -> Result<(), Error> {
    let (long, short) = (QueueBenchmark::with(10_000)?, QueueBenchmark::with(1_000)?);
    let blocks = alternate(3 * BLOCKS, || long.time(), || short.time())?;
    print("launch.getjobs10000", &blocks, "getjobs1000", Unit::Micros, PerformanceGoal::AtMost(12.0));
    Ok(())
}

pub fn listings() -> Result<(), Error> {
    let queue = QueueBenchmark::with(10_000)?;
    if queue.cluster.ok(1, "ssi slurm squeue -h | wc -l") != queue.jobs.to_string() {
        return Err("squeue left jobs out".into());
    }
    let time = |command| {
        in_view(&queue.cluster, 1, &["time", "3", "sh", "-c", &format!("ssi {command} >/dev/null")])
    };
    let blocks = alternate(BLOCKS, || time("slurm squeue"), || time("pbs qstat"))?;
    print("launch.squeue10000", &blocks, "qstat", Unit::Micros, PerformanceGoal::AtMost(1.2));
    Ok(())
}
