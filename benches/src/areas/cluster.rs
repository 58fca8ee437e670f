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

/// The same cluster from the `ssi` program of an earlier build, if `SSI_BENCH_BASELINE` names one.
pub fn baseline(nodes: u32, flags: &[&str]) -> Option<Cluster> {
    std::env::var_os("SSI_BENCH_BASELINE").map(|ssi| Cluster::start_exactly(ssi.as_ref(), nodes, flags))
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

/// The run time of a process in nanoseconds, with that of threads that have exited; 0 if it is gone.
#[expect(unsafe_code, reason = "rustix cannot read another process's clock")]
pub fn ran_ns(pid: i32) -> f64 {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: `clock` is writable.
    if unsafe { libc::clock_getcpuclockid(pid, &raw mut clock) } == 0 {
        // SAFETY: `time` is writable.
        unsafe { libc::clock_gettime(clock, &raw mut time) };
    }
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}
