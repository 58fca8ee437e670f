//! How costs grow from 13 to 133 local nodes. So many nodes starve one machine, so the measure is CPU time.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use ssi_benches::{BlockMeasurements, PerformanceGoal, Unit};
use std::time::{Duration, Instant};

const SIZES: [u32; 2] = [13, 133];
const FLAGS: [&str; 4] = ["--no-shm", "--ost-mib=256", "--lease=30s", "--failure-timeout=60s"];
const IDLE_SPAN: Duration = Duration::from_secs(5);
/// The kernel counts CPU time in hundredths of a second, which is too coarse for one launch.
const LAUNCHES: u32 = 10;
/// The rows, each with the greatest growth that is allowed.
const ROWS: [(&str, f64); 4] = [("idle", 1.5), ("start", 20.0), ("launch", 15.0), ("read", 15.0)];

/// Seconds of the whole machine.
#[derive(Clone, Copy)]
struct Cost {
    cpu: f64,
    elapsed: f64,
}

impl Cost {
    fn of<T>(work: impl FnOnce() -> T) -> Result<(Cost, T), Error> {
        let (before, started) = (unused_seconds()?, Instant::now());
        let result = work();
        let (after, elapsed) = (unused_seconds()?, started.elapsed().as_secs_f64());
        let cpu = after.iter().zip(before).map(|(after, before)| elapsed - (after - before)).sum();
        Ok((Cost { cpu, elapsed }, result))
    }

    fn less(self, idle_cores: f64) -> Cost {
        Cost { cpu: self.cpu - idle_cores * self.elapsed, ..self }
    }
}

/// Each core's idle, I/O wait and stolen time. Unlike its busy time, these are not sampled at clock ticks.
fn unused_seconds() -> Result<Vec<f64>, Error> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let unused = |line: &str| {
        let ticks = line.split_whitespace().skip(1).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        let [_, _, _, idle, waiting, _, _, stolen, ..] = ticks[..] else {
            return Err("/proc/stat has too few fields".into());
        };
        Ok((idle + waiting + stolen) / 100.0)
    };
    stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).map(unused).collect()
}

/// How many cores are busy while this process sleeps.
fn idle_cores() -> Result<f64, Error> {
    Cost::of(|| ssi_tests::sleep_for(IDLE_SPAN)).map(|(cost, ())| cost.cpu / cost.elapsed)
}

/// The costs of the [`ROWS`].
fn measure(nodes: u32, machine_idle: f64) -> Result<[Cost; 4], Error> {
    eprintln!("ssi-benches: {nodes} nodes");
    let (start, cluster) = Cost::of(|| cluster(nodes, &FLAGS))?;
    let cluster = cluster?;
    cluster.ok(1, "ssi fs status --wait && head -c 16M /dev/urandom >/ssi/file && sync /ssi/file");
    let idle = idle_cores()?;
    let timed = |script: &str| Cost::of(|| cluster.ok(1, script)).map(|(cost, _)| cost.less(idle));
    Ok([
        Cost { cpu: (idle - machine_idle) / f64::from(nodes), elapsed: 1.0 },
        // On average, half of the nodes are running during the start.
        start.less(f64::midpoint(idle, machine_idle)),
        timed(&format!("for round in $(seq {LAUNCHES}); do ssirun -ppn 1 true || exit; done"))?,
        timed("ssirun -ppn 1 dd if=/ssi/file of=/dev/null bs=1M status=none")?,
    ])
}

/// Measures both sizes once, and prints the growth of each row.
pub fn run() -> Result<(), Error> {
    let ([few, many], machine_idle) = (SIZES, idle_cores()?);
    println!(
        "# CPU time of {many} nodes beside {few}: one idle node's second, and, less the idle cost, the cluster's start,"
    );
    println!("# {LAUNCHES} launches of `true` on every node, and every node reading the same 16 MiB");
    let costs = measure(few, machine_idle)?.into_iter().zip(measure(many, machine_idle)?);
    for ((name, growth), (small, large)) in ROWS.into_iter().zip(costs) {
        let blocks = BlockMeasurements { ours: vec![large.cpu * 1e6], peer: vec![small.cpu * 1e6] };
        print(
            &format!("scale.{name}"),
            &blocks,
            &format!("{few} nodes"),
            Unit::Micros,
            PerformanceGoal::AtMost(growth),
        );
        println!("#   elapsed {:.2} s and {:.2} s", large.elapsed, small.elapsed);
    }
    Ok(())
}
