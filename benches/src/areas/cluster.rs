//! Starts a local cluster, and runs probes on its nodes or on the host.

use super::own_path;
use crate::Error;
use ssi_tests::{Cluster, run};
use std::process::Command;

/// Starts a local cluster, with additional flags for `ssi cluster up`.
pub fn cluster(nodes: u32, flags: &[&str]) -> Result<Cluster, Error> {
    match ssi_tests::cannot_run() {
        Some(why) => Err(why.into()),
        None => Ok(Cluster::start_exactly(&ssi_tests::ssi_binary(), nodes, flags)),
    }
}

/// Runs a command and parses its output as a number.
pub fn number(command: Command) -> Result<f64, Error> {
    let shown = format!("{command:?}");
    let ran = run(command);
    ran.out.trim().parse().map_err(|_| format!("{shown}: exit {}: {}{}", ran.code, ran.out, ran.err).into())
}

/// Runs a probe on the host.
pub fn on_host(args: &[&str]) -> Result<f64, Error> {
    let mut command = Command::new(own_path()?);
    command.arg("probe").args(args);
    number(command)
}

/// Runs a probe on node `k`, under `ssi shell`.
pub fn in_view(cluster: &Cluster, k: u32, args: &[&str]) -> Result<f64, Error> {
    let own = own_path()?;
    let mut all = vec![own.as_str(), "probe"];
    all.extend(args);
    number(cluster.command(k, &all))
}

/// The run time of a process's threads in nanoseconds. The ticks in /proc/PID/stat miss runs shorter than a tick.
pub fn ran_ns(pid: i32) -> f64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let ran = |thread: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        stat.split(' ').next()?.parse::<f64>().ok()
    };
    threads.filter_map(ran).sum()
}
