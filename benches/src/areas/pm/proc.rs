//! The cluster-wide /proc against the kernel's: listing a thousand processes, and reading one file of a remote process.

use crate::Error;
use crate::areas::cluster::{cluster, in_view, number};
use crate::areas::fabric::rpc_latency;
use crate::areas::{own_path, print};
use ssi_benches::{PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

const BLOCKS: usize = 5;

pub fn run() -> Result<(), Error> {
    // Use TCP, as separate machines would.
    let cluster = cluster(2, &["--no-shm"])?;
    println!("# ps -e: median of 7, beside 1,000 sleeping processes; outside: alone in a pid namespace");
    let blocks = alternate(BLOCKS, || in_view(&cluster, 1, &["ps", "1000"]), outside)?;
    print("pm.ps.local1000", &blocks, "outside", Unit::Micros, PerformanceGoal::AtMost(1.5));
    let (mut holder, pid) = idle(&cluster, 900)?;
    let blocks = alternate(BLOCKS, || in_view(&cluster, 1, &["ps", "100"]), outside)?;
    print(
        "pm.ps.foreign900",
        &blocks,
        "1,000 local ones, outside",
        Unit::Micros,
        PerformanceGoal::AtMost(4.0),
    );
    let stat = || in_view(&cluster, 1, &["stat", &pid]);
    let blocks = alternate(BLOCKS, stat, || rpc_latency("tcp"))?;
    print("pm.stat.foreign.p50", &blocks, "one fabric call", Unit::Micros, PerformanceGoal::AtMost(3.0));
    holder.kill()?;
    holder.wait()?;
    Ok(())
}

/// The time of the same listing on the kernel's procfs, in a private pid namespace.
fn outside() -> Result<f64, Error> {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(own_path()?).args(["probe", "ps", "1000"]);
    number(command)
}

/// Starts `count` sleeping processes on node 2. Returns their parent and the pid of one.
fn idle(cluster: &Cluster, count: u32) -> Result<(Child, String), Error> {
    let mut command = cluster.command(2, &[own_path()?.as_str(), "probe", "idle", &count.to_string()]);
    let mut holder = command.stdout(Stdio::piped()).spawn()?;
    let mut pid = String::new();
    BufReader::new(holder.stdout.take().ok_or("no output")?).read_line(&mut pid)?;
    Ok((holder, pid.trim().to_owned()))
}
