//! Small timed workloads that run both on a node and on the host. Each prints one number.

use crate::Error;
use rustix::process::{Pid, getpid, getpriority_process, test_kill_process};
use rustix::thread::{CpuSet, sched_setaffinity};
use ssi_benches::blocks::quantile;
use std::fs::File;
use std::hint::black_box;
use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Runs the probe called `name` and prints its number.
pub fn run(name: &str, rest: &[&str]) -> Result<(), Error> {
    let value = match (name, rest) {
        ("time", [count, command @ ..]) if !command.is_empty() => time(count.parse()?, command)?,
        ("burst", [count, command @ ..]) if !command.is_empty() => burst(count.parse()?, command)?,
        ("call", [call]) => per_call(call)?,
        ("kill", [pid]) => of_process(pid, test_kill_process)?,
        ("getpriority", [pid]) => of_process(pid, |pid| getpriority_process(Some(pid)).map(drop))?,
        ("idle", [count]) => idle(count.parse()?)?,
        ("ps", [count]) => ps(count.parse()?)?,
        ("stat", [pid]) => stat(pid)?,
        _ => return Err(format!("no probe {name} {rest:?}").into()),
    };
    println!("{value}");
    Ok(())
}

/// Median wall time of a command, microseconds.
fn time(count: usize, command: &[&str]) -> Result<f64, Error> {
    let mut times = Vec::with_capacity(count);
    for _ in 0..count {
        let start = Instant::now();
        let mut command_line = Command::new(command[0]);
        let status = command_line.args(&command[1..]).stdin(Stdio::null()).stdout(Stdio::null()).status()?;
        times.push(micros(start));
        if !status.success() {
            return Err(format!("{command:?}: {status}").into());
        }
    }
    Ok(median(times))
}

/// Commands a second, when all are started at once.
fn burst(count: usize, command: &[&str]) -> Result<f64, Error> {
    let start = Instant::now();
    let mut one = Command::new(command[0]);
    one.args(&command[1..]).stdin(Stdio::null());
    let children: Vec<_> = (0..count).map(|_| one.spawn()).collect::<Result<_, _>>()?;
    for mut child in children {
        let status = child.wait()?;
        if !status.success() {
            return Err(format!("{command:?}: {status}").into());
        }
    }
    Ok(count as f64 / start.elapsed().as_secs_f64())
}

/// Median time of `ps -e` with `count` sleeping children, microseconds.
fn ps(count: usize) -> Result<f64, Error> {
    let _sleepers = SleepingProcesses::start(count)?;
    time(7, &["ps", "-e"])
}

/// Starts `count` sleeping processes, prints the first one's pid, and waits to be killed.
fn idle(count: usize) -> Result<f64, Error> {
    let sleepers = SleepingProcesses::start(count)?;
    println!("{}", sleepers.0.first().ok_or("none")?.id());
    loop {
        std::thread::park();
    }
}

/// Sleeping processes, killed on drop.
pub struct SleepingProcesses(Vec<Child>);

impl SleepingProcesses {
    pub fn start(count: usize) -> Result<SleepingProcesses, Error> {
        let sleep = || Command::new("sleep").arg("1000").stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        Ok(SleepingProcesses((0..count).map(|_| sleep()).collect::<Result<_, _>>()?))
    }
}

impl Drop for SleepingProcesses {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(|child| drop(child.kill()));
        self.0.iter_mut().for_each(|child| drop(child.wait()));
    }
}

/// Median time of open, read and close of a process's `stat`, microseconds.
fn stat(pid: &str) -> Result<f64, Error> {
    read_whole(&format!("/proc/{pid}/stat"))
}

/// Median time of open, read and close of a short file, microseconds.
fn read_whole(path: &str) -> Result<f64, Error> {
    let mut content = [0; 4_096];
    let mut times = Vec::new();
    for _ in 0..4_000 {
        let start = Instant::now();
        let length = File::open(path)?.read(&mut content)?;
        times.push(micros(start));
        if length == 0 {
            return Err(format!("{path} is empty").into());
        }
    }
    Ok(median(times))
}

/// Mean time of one local system call, pinned to one core, microseconds.
fn per_call(call: &str) -> Result<f64, Error> {
    let mut cpus = CpuSet::new();
    cpus.set(std::thread::available_parallelism()?.get() - 1);
    sched_setaffinity(None, &cpus)?;
    let (rounds, once): (u32, fn(Pid)) = match call {
        "getpid" => (2_000_000, |_| {
            black_box(rustix::thread::gettid());
        }),
        "kill" => (1_000_000, |own| {
            let _ = black_box(test_kill_process(own));
        }),
        "open" => (200_000, |_| drop(black_box(File::open("/etc/passwd")))),
        "fork" => (400, |_| {
            let _ = Command::new("/bin/true").status();
        }),
        _ => return Err(format!("no call {call}").into()),
    };
    let (own, start) = (getpid(), Instant::now());
    (0..rounds).for_each(|_| once(own));
    Ok(micros(start) / f64::from(rounds))
}

/// Median time of one call on a process, microseconds.
fn of_process(pid: &str, call: fn(Pid) -> rustix::io::Result<()>) -> Result<f64, Error> {
    let pid = Pid::from_raw(pid.parse()?).ok_or("pid 0")?;
    let mut times = Vec::new();
    for _ in 0..2_000 {
        let start = Instant::now();
        call(pid)?;
        times.push(micros(start));
    }
    Ok(median(times))
}

fn micros(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e6
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    quantile(&values, 0.5)
}
