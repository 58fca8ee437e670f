//! Jobs with `ssirun --every`: the pause of a save, the cost of undo records, and the return after a node's death.

use super::TCP;
use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use ssi_benches::{BlockMeasurements, PerformanceGoal, Unit, alternate};
use ssi_tests::{Cluster, quoted};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const JOB: &str = "$(ssi jobs | awk 'NR == 2 { print $1 }')";
const WRITE_GIB: &str = "dd if=/dev/zero of=/ssi/file bs=1M count=1024 conv=fsync";
const WRITE_OLD: &str = "rm -f /ssi/old; yes | dd of=/ssi/old bs=1M count=256 iflag=fullblock conv=fsync";
/// It holds 1 GiB, and shows that it runs by removing a file. On request it overwrites 256 MiB.
const HOLDER: &str = "import os, time
memory = b'x' * (1 << 30)
while True:
    time.sleep(0.01)
    names = os.listdir('/ssi/ping')
    if 'ping' in names: os.remove('/ssi/ping/ping')
    if names == ['overwrite']:
        os.system('dd if=/dev/zero of=/ssi/old bs=1M count=256 conv=notrunc,fsync; touch /ssi/ping/done')";
const OVERWRITE: &str =
    "cd /ssi/ping; touch overwrite; until [ -e done ]; do sleep 0.1; done; rm overwrite; ssi fs sync";
/// What a return has to do: to read as much as the image, and to copy the old data.
const READ_AND_COPY: &str =
    "dd if=/ssi/file of=/dev/null bs=1M && dd if=/ssi/old of=/ssi/copy bs=1M conv=fsync";
const PING: &str =
    "echo >/ssi/new; mv /ssi/new /ssi/ping/ping; while [ -e /ssi/ping/ping ]; do sleep 0.01; done";
/// For each workload: how its file is opened, how often its statement runs, that statement, and the goal.
const WORKLOADS: [(&str, &str, u32, &str, f64); 3] = [
    ("appends", "ab", 50_000, "file.write(block[:4096])", 0.95),
    ("names", "rb", 10_000, "open(f'/ssi/{n}', 'x').close(); os.remove(f'/ssi/{n}')", 0.7),
    ("overwrites", "r+b", 256, "file.write(block)", 0.35),
];

fn micros(cluster: &Cluster, node: u32, command: &str) -> f64 {
    let began = Instant::now();
    cluster.ok(node, command);
    began.elapsed().as_secs_f64() * 1e6
}

fn python(flags: &str, program: &str) -> String {
    format!(
        "rm -rf /ssi/job; ssirun --checkpoint /ssi/job --wdir / {flags} /usr/bin/python3 -c {} </dev/null",
        quoted(program)
    )
}

fn start_holder(cluster: &Cluster, flags: &str) -> Result<Child, Error> {
    cluster.ok(1, "ssi fs status --wait; mkdir -p /ssi/ping");
    let holder = cluster.command(1, &["sh", "-c", &python(flags, HOLDER)]).stderr(Stdio::null()).spawn()?;
    cluster.ok(1, PING);
    Ok(holder)
}

fn end_holder(cluster: &Cluster, mut holder: Child) -> Result<(), Error> {
    cluster.ok(1, &format!("ssi job kill {JOB}"));
    Ok(holder.wait().map(drop)?)
}

/// The whole of `ssi job save --continue`, which is a little more than the pause. The goal's 1 s is added to the peer.
pub fn pause() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    let holder = start_holder(&cluster, "-H2 --every 1d")?;
    let save = || Ok::<_, Error>(micros(&cluster, 1, &format!("ssi job save --continue {JOB}")));
    let times =
        alternate(5, save, || Ok(micros(&cluster, 2, &format!("{WRITE_GIB}; rm /ssi/file")) + 1e6 / 1.2))?;
    print("job.every.pause.1GiB", &times, "dd+0.83s", Unit::Micros, PerformanceGoal::AtMost(1.2));
    end_holder(&cluster, holder)
}

/// File operations with and without `--every`: of the job itself, and of another program on its node.
pub fn file_rates() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    let programs = WORKLOADS.map(|(_, mode, count, statement, _)| {
        format!(
            "import os, time\nblock = b'y' * (1 << 20); began = time.monotonic(); file = open('/ssi/old', '{mode}', 0)\n\
             for n in range({count}): {statement}\nos.fsync(file); print({count} / (time.monotonic() - began))"
        )
    });
    for ((name, .., goal), program) in WORKLOADS.into_iter().zip(&programs) {
        let rate = |flags| {
            cluster.ok(1, WRITE_OLD);
            Ok::<f64, Error>(cluster.ok(1, &python(flags, program)).parse()?)
        };
        let rates = alternate(5, || rate("-H1 --every 1d"), || rate("-H1"))?;
        print(
            &format!("job.every.{name}"),
            &rates,
            "no --every",
            Unit::PerSecond,
            PerformanceGoal::AtLeast(goal),
        );
    }
    let beside = |flags| {
        let holder = start_holder(&cluster, flags)?;
        let rate: f64 = cluster.ok(1, &format!("/usr/bin/python3 -c {}", quoted(&programs[1]))).parse()?;
        end_holder(&cluster, holder).map(|()| rate)
    };
    let rates = alternate(5, || beside("-H1 --every 1d"), || beside("-H1"))?;
    print("job.every.others", &rates, "no --every", Unit::PerSecond, PerformanceGoal::AtLeast(0.97));
    Ok(())
}

/// From DOWN until the rank runs, with 256 MiB of old data to put back. The goal's 5 s are added to the peer.
pub fn return_after_loss() -> Result<(), Error> {
    let mut times = BlockMeasurements { ours: Vec::new(), peer: Vec::new() };
    for _ in 0..3 {
        let cluster = cluster(3, &TCP)?;
        let holder = start_holder(&cluster, "-H3 --every 1d")?;
        cluster.ok(3, &format!("{WRITE_GIB}; {WRITE_OLD}; ssi job save --continue {JOB}"));
        times.peer.push(micros(&cluster, 2, READ_AND_COPY) + 5e6 / 1.5);
        cluster.ok(1, &format!("rm /ssi/file /ssi/copy; {OVERWRITE}"));
        cluster.kill_node(3);
        cluster.wait_state(1, 3, "DOWN", Duration::from_secs(120));
        times.ours.push(micros(&cluster, 1, PING));
        cluster.ok(1, "yes | cmp -n 256M - /ssi/old");
        end_holder(&cluster, holder)?;
    }
    print("job.every.return.1GiB", &times, "dd+3.33s", Unit::Micros, PerformanceGoal::AtMost(1.5));
    Ok(())
}

/// A job with 1 GiB that computes for a little over one interval. It runs once each way, because that takes minutes.
pub fn run_time() -> Result<(), Error> {
    const SOLVER: &str =
        "import time\nmemory = b'x' * (1 << 30)\nwhile time.process_time() < 125: sum(range(100000))";
    let cluster = cluster(2, &TCP)?;
    let [ours, peer] = ["--every 2m", ""].map(|flags| vec![micros(&cluster, 1, &python(flags, SOLVER))]);
    print(
        "job.every.run.1GiB",
        &BlockMeasurements { ours, peer },
        "no --every",
        Unit::Micros,
        PerformanceGoal::AtMost(1.06),
    );
    Ok(())
}
