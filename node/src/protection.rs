//! Gives the daemons precedence over users' programs. Without the privilege for a step, that step is left out.

use crate::config::NodeConfig;
use crate::error::Error;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The out-of-memory killer takes a daemon only if it has nine tenths of the memory more than any other process.
const OOM_SCORE_ADJ: i32 = -900;
const OOM_FILE: &str = "/proc/self/oom_score_adj";

/// Children inherit this. Those that run users' programs give it up.
pub fn from_oom_killer() {
    let present = std::fs::read_to_string(OOM_FILE).ok().and_then(|text| text.trim().parse::<i32>().ok());
    if present.is_some_and(|present| present > OOM_SCORE_ADJ) {
        let _ = std::fs::write(OOM_FILE, OOM_SCORE_ADJ.to_string());
    }
}

/// Call it before any thread starts. `nice` is added to a negative value of the supervisor.
pub fn daemon(nice: i32) {
    from_oom_killer();
    let _ = setpriority_process(None, nice + getpriority_process(None).unwrap_or(0).min(0));
    // A job that fills the memory would otherwise evict the daemon's code, and each call would then wait for the disk.
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

/// The number of cores that the node offers.
pub fn offered_cpus(config: &NodeConfig) -> u32 {
    let all = sched_getaffinity(None).ok().filter(|_| !config.reserved_cpus.is_empty());
    all.and_then(|all| unreserved(config, all).ok()).map_or(config.cpus, |rest| config.cpus.min(rest.count()))
}

/// Returns what the reserved processors leave of `all`.
pub fn unreserved(config: &NodeConfig, mut all: CpuSet) -> Result<CpuSet, Error> {
    if let Some(cpu) = config.reserved_cpus.iter().find(|cpu| !all.is_set(**cpu as usize)) {
        return Err(Error::Config(format!(
            "reserved_cpus: this node has no processor {cpu}; `lscpu -e` lists them"
        )));
    }
    config.reserved_cpus.iter().for_each(|cpu| all.unset(*cpu as usize));
    let left = Some(all).filter(|rest| rest.count() > 0);
    left.ok_or_else(|| Error::Config("reserved_cpus names all processors; leave one for programs".into()))
}

/// Runs `start` without the reserved processors, so that the process which it forks and all descendants lack them.
pub fn without_reserved_cpus<T>(config: &NodeConfig, start: impl FnOnce() -> T) -> Result<T, Error> {
    if config.reserved_cpus.is_empty() {
        return Ok(start());
    }
    let all = sched_getaffinity(None).map_err(Error::step("list the processors"))?;
    let rest = unreserved(config, all)?;
    sched_setaffinity(None, &rest).map_err(Error::step("reserve processors"))?;
    let started = start();
    sched_setaffinity(None, &all).map_err(Error::step("reserve processors"))?;
    Ok(started)
}
