//! Migration: a process's freeze time, the transfer rate of its memory, checkpoints, and automatic load levelling against manual placement.

mod job_memory;
mod recovery;
mod saved_jobs;

use super::cluster::cluster;
use super::fabric::peers::iperf;
use super::{own_path, print, print_alone};
use crate::Error;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use ssi_benches::{BlockMeasurements, PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;
use std::hint::black_box;
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

const TCP: [&str; 3] = ["--no-shm", "--security", "authenticated"];
const PAGE: usize = 4_096;
const JOB_SECONDS: f64 = 10.0;

/// Measures and prints the groups of results that have `part` in their name.
pub fn run(part: &str) -> Result<(), Error> {
    type BenchmarkGroup = fn() -> Result<(), Error>;
    let groups: [(&str, BenchmarkGroup); 12] = [
        ("small", small),
        ("large", large),
        ("home", home),
        ("checkpoint", checkpoint),
        ("job", saved_jobs::save_and_resume),
        ("every.pause", recovery::pause),
        ("every.files", recovery::file_rates),
        ("every.return", recovery::return_after_loss),
        ("every.run", recovery::run_time),
        ("sizes", job_memory::sizes),
        ("lammps", saved_jobs::lammps),
        ("level", level),
    ];
    groups.iter().filter(|(name, _)| name.contains(part)).try_for_each(|(_, measure)| measure())
}

/// `migrate-worker hold MIB MIB_PER_SECOND` or `migrate-worker spin ROUNDS`.
pub fn worker(args: &[&str]) -> Result<(), Error> {
    match args {
        ["hold", size, rate] => hold(size.parse()?, rate.parse()?),
        ["spin", rounds] => rounds.parse().map(spin).map_err(Into::into),
        _ => Err(format!("no worker {args:?}").into()),
    }
}

/// Fills memory and keeps dirtying it. For each input line, prints the longest pause in microseconds since the previous line.
fn hold(mib: usize, mib_per_second: usize) -> Result<(), Error> {
    let mut memory = vec![1u8; mib << 20];
    println!("{}", std::process::id());
    let (began, input) = (Instant::now(), std::io::stdin());
    let (mut last, mut longest, mut written) = (began, Duration::ZERO, 0);
    loop {
        let has_input =
            poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&Timespec { tv_sec: 0, tv_nsec: 500_000 }))?
                > 0;
        longest = longest.max(last.elapsed());
        last = Instant::now();
        let due = (began.elapsed().as_secs_f64() * ((mib_per_second << 20) / PAGE) as f64) as usize;
        // Scatter the writes over all memory, in batches too small to look like a freeze.
        for page in (written..due).take(16) {
            black_box(&mut memory)[page * 7_919 % ((mib << 20) / PAGE) * PAGE] ^= page as u8 | 1;
            written += 1;
        }
        if has_input {
            if input.read_line(&mut String::new())? == 0 {
                return Ok(());
            }
            println!("{}", std::mem::take(&mut longest).as_micros());
        }
    }
}

fn spin(rounds: u64) {
    black_box(
        (0..rounds)
            .fold(1u64, |state, round| black_box(state.wrapping_mul(6_364_136_223_846_793_005) ^ round)),
    );
}

/// A running `migrate-worker hold`, started on node 1.
struct Worker {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    pid: String,
}

impl Worker {
    fn start(cluster: &Cluster, mib: u32, rate: u32) -> Result<Worker, Error> {
        let script = format!("cd /; {} migrate-worker hold {mib} {rate}; true", own_path()?);
        let mut child = cluster
            .command(1, &["sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        let pid = lines.next().ok_or("the process did not start")??;
        Ok(Worker { child, lines, pid })
    }

    /// In microseconds, since the previous call.
    fn longest_gap(&mut self) -> Result<f64, Error> {
        writeln!(self.child.stdin.as_ref().ok_or("no input")?)?;
        Ok(self.lines.next().ok_or("the process has ended")??.parse()?)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.child.wait();
    }
}

struct MigrationTimings {
    frozen_us: f64,
    mib_per_second: f64,
}

/// Starts a process on node 1 and moves it along `route`; measures the last move.
fn measure(
    cluster: &Cluster,
    mib: u32,
    rate: u32,
    route: &[u32],
    flags: &str,
) -> Result<MigrationTimings, Error> {
    let mut worker = Worker::start(cluster, mib, rate)?;
    let pid = worker.pid.clone();
    let mut measured = None;
    for node in route {
        worker.longest_gap()?;
        let done: serde_json::Value =
            serde_json::from_str(&cluster.ok(1, &format!("migrate --json {flags} {pid} {node}")))?;
        let seconds = done["elapsed_us"].as_f64().ok_or("no time")? / 1e6;
        measured = Some(MigrationTimings {
            frozen_us: worker.longest_gap()?,
            mib_per_second: f64::from(mib) / seconds,
        });
    }
    Ok(measured.ok_or("no route")?)
}

fn small() -> Result<(), Error> {
    println!("# freeze: the longest gap that the process itself sees; authenticated TCP");
    let cluster = cluster(3, &TCP)?;
    for (name, route) in [("", &[2][..]), (".onward", &[2, 3]), (".home", &[2, 1])] {
        let frozen: Result<Vec<f64>, Error> =
            (0..9).map(|_| Ok(measure(&cluster, 10, 0, route, "")?.frozen_us)).collect();
        print_alone(
            &format!("migrate.freeze.10MiB{name}"),
            &frozen?,
            Unit::Micros,
            PerformanceGoal::Limit(100_000.0),
        );
    }
    Ok(())
}

fn large() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    let peaks =
        || [1, 2].map(|node| cluster.process(node, "ssid").iter().map(|pid| peak_kib(*pid)).sum::<f64>());
    let before = peaks();
    let frozen =
        |route: &[u32], flags| measure(&cluster, 1_024, 10, route, flags).map(|found| found.frozen_us);
    let blocks = alternate(3, || frozen(&[2], ""), || frozen(&[2], "--stop-and-copy"))?;
    print("migrate.freeze.1GiB", &blocks, "stop-and-copy", Unit::Micros, PerformanceGoal::AtMost(0.2));
    let peer = || {
        let server = cluster.command(2, &["iperf3", "-s", "-1", "--forceflush"]);
        iperf::between(server, cluster.command(1, &["iperf3", "-c", "10.77.0.2", "-t", "1", "-J"]))
    };
    let blocks =
        alternate(5, || measure(&cluster, 1_024, 0, &[2], "").map(|found| found.mib_per_second), peer)?;
    print("migrate.rate.1GiB", &blocks, "iperf3", Unit::MibPerSecond, PerformanceGoal::AtLeast(0.5));
    let grown = peaks().into_iter().zip(before).map(|(after, before)| after - before).fold(0.0, f64::max);
    print_alone("migrate.daemon.memory", &[grown], Unit::Kib, PerformanceGoal::Limit(65_536.0));
    Ok(())
}

fn home() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    let frozen = |route: &[u32]| measure(&cluster, 1_024, 10, route, "").map(|found| found.frozen_us);
    let blocks = alternate(3, || frozen(&[2, 1]), || frozen(&[2]))?;
    print("migrate.freeze.1GiB.home", &blocks, "outwards", Unit::Micros, PerformanceGoal::AtMost(3.0));
    Ok(())
}

fn checkpoint() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    let mut worker = Worker::start(&cluster, 1_024, 10)?;
    let save = format!("ssi checkpoint {} /ssi/image", worker.pid);
    let rate = |command: &str| {
        cluster.ok(1, "rm -f /ssi/image");
        let began = Instant::now();
        cluster.ok(1, command);
        1_024.0 / began.elapsed().as_secs_f64()
    };
    let size = || cluster.ok(1, "stat -c %s /ssi/image").parse::<f64>().map(|bytes| bytes / 1_024.0);
    let (mut frozen, mut sizes) = (Vec::new(), BlockMeasurements { ours: Vec::new(), peer: Vec::new() });
    let ours = || -> Result<f64, Error> {
        worker.longest_gap()?;
        let rate = rate(&save);
        frozen.push(worker.longest_gap()?);
        if sizes.ours.is_empty() {
            sizes.peer.push(size()?);
            ssi_tests::sleep_for(Duration::from_secs(10));
            cluster.ok(1, &save);
            sizes.ours.push(size()? - sizes.peer[0]);
        }
        Ok(rate)
    };
    let blocks =
        alternate(3, ours, || Ok(rate("dd if=/dev/zero of=/ssi/image bs=1M count=1024 conv=fsync")))?;
    print_alone("checkpoint.freeze.1GiB", &frozen, Unit::Micros, PerformanceGoal::Limit(200_000.0));
    print("checkpoint.rate.1GiB", &blocks, "dd", Unit::MibPerSecond, PerformanceGoal::AtLeast(0.6));
    print("checkpoint.second", &sizes, "first", Unit::Kib, PerformanceGoal::AtMost(0.15));
    Ok(())
}

fn peak_kib(pid: i32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}

fn level() -> Result<(), Error> {
    let allowed = sched_getaffinity(None)?;
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).take(2).collect();
    if cores.len() < 2 {
        return Err("levelling needs two cores".into());
    }
    let cluster = cluster(2, &[&TCP[..], &["--cpus", "1"]].concat())?;
    for (node, core) in (1..).zip(cores) {
        let mut set = CpuSet::new();
        set.set(core);
        for thread in cluster
            .pids(node)
            .into_iter()
            .flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")))
            .flatten()
            .flatten()
        {
            // A thread may have ended.
            let _ = sched_setaffinity(
                thread.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw),
                &set,
            );
        }
    }
    cluster.ok(1, "loadlevel -a on");
    let (trial, began) = (500_000_000, Instant::now());
    spin(trial);
    let job = format!(
        "{} migrate-worker spin {}",
        own_path()?,
        (trial as f64 * JOB_SECONDS / began.elapsed().as_secs_f64()) as u64
    );
    let total = |prefixes: [&str; 2]| -> Result<f64, Error> {
        let began = Instant::now();
        let script =
            format!("cd /; for i in 1 2 3; do {} {job} & {} {job} & done; wait", prefixes[0], prefixes[1]);
        let status = cluster.command(1, &["bash", "-c", &script]).status()?;
        if status.success() {
            Ok(began.elapsed().as_secs_f64() * 1e6)
        } else {
            Err(format!("{script}: {status}").into())
        }
    };
    let blocks = alternate(2, || total(["loadlevel"; 2]), || total(["", "onnode 2"]))?;
    print("migrate.level.six", &blocks, "by-hand", Unit::Micros, PerformanceGoal::AtMost(1.2));
    Ok(())
}
