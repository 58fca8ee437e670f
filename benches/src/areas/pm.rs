//! Process management: the overhead on local system calls, calls on remote processes, remote starts, /proc, pipes, and the cost
//! of a node's death.

mod ipc;
mod pipe;
mod proc;
mod remote_processes;
mod starts;

use super::cluster::{cluster, in_view, on_host};
use super::fabric::rpc_latency;
use super::{print, print_alone};
use crate::Error;
use ssi_benches::{PerformanceGoal, Unit, alternate};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const BLOCKS: usize = 9;

/// Measures and prints each group in which a result's name contains `part`.
pub fn run(part: &str) -> Result<(), Error> {
    type BenchmarkGroup = fn() -> Result<(), Error>;
    let groups: [(&[&str], BenchmarkGroup); 7] = [
        (&["pm.syscall", "pm.kill.remote", "pm.getpriority.remote"], calls),
        (&["pm.onnode.true", "pm.rexec.true"], starts::run),
        (&["pm.ps", "pm.stat"], proc::run),
        (&["pm.pipe"], pipe::run),
        (
            &["pm.ipc.local.semop", "pm.ipc.local.msgsnd", "pm.ipc.local.socket", "pm.ipc.local.fifo"],
            ipc::local_calls,
        ),
        (&["pm.ipc.local.mpi", "pm.ipc.local.pgbench"], ipc::local_programs),
        (&["pm.ipc.semop.remote", "pm.ipc.socket", "pm.ipc.fifo"], ipc::between_nodes),
    ];
    for (names, measure) in groups {
        if names.iter().any(|name| name.contains(part)) {
            measure()?;
        }
    }
    remote_processes::run(part)
}

fn calls() -> Result<(), Error> {
    let cluster = cluster(2, &[])?;
    for (call, limit) in [("getpid", 1.25), ("kill", 1.25), ("open", 1.1), ("fork", 1.05)] {
        let probe = ["call", call];
        let blocks = alternate(BLOCKS, || in_view(&cluster, 1, &probe), || on_host(&probe))?;
        print(
            &format!("pm.syscall.{call}"),
            &blocks,
            "outside",
            Unit::Micros,
            PerformanceGoal::AtMost(limit),
        );
    }
    let mut target = cluster.command(2, &["sh", "-c", "echo $$; exec sleep 1000"]);
    let mut target = target.stdout(Stdio::piped()).spawn()?;
    let mut pid = String::new();
    BufReader::new(target.stdout.take().ok_or("no output")?).read_line(&mut pid)?;
    let kill = || in_view(&cluster, 1, &["kill", pid.trim()]);
    let blocks = alternate(BLOCKS, kill, || rpc_latency("shm"))?;
    print("pm.kill.remote.p50", &blocks, "fabric-call", Unit::Micros, PerformanceGoal::AtMost(1.5));
    let values: Result<Vec<f64>, Error> =
        (0..BLOCKS).map(|_| in_view(&cluster, 1, &["getpriority", pid.trim()])).collect();
    print_alone("pm.getpriority.remote.p50", &values?, Unit::Micros, PerformanceGoal::None);
    target.kill()?;
    target.wait()?;
    Ok(())
}
