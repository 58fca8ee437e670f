//! A running job's time limit, and the warning signal and the saves before it.

use crate::job::{Job, TimeWarning};
use launcher::registry::{Client, JobControl, Query};
use launcher::time_limit::TimeLimit;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A file in the job's spool directory with the limit in seconds, once the operator has raised it.
pub(crate) const FILE: &str = "time-limit";
/// The interval between attempts to send the warning while `ssid` restarts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between checks for a raised limit, once the warning has been sent.
const RAISE_INTERVAL: Duration = Duration::from_secs(1);

/// Launches with `--checkpoint` are saved when a tenth of the time is left, within these bounds.
const SAVE_TIME_MIN: Duration = Duration::from_secs(10);
const SAVE_TIME_MAX: Duration = Duration::from_secs(30 * 60);

fn save_time(limit: Duration) -> Duration {
    (limit / 10).clamp(SAVE_TIME_MIN, SAVE_TIME_MAX).min(limit / 2)
}

/// True if a running job is so near its time limit that its launches are being saved for that.
pub fn is_save_due(job: &Job) -> bool {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    job.walltime.zip(job.started).is_some_and(|(limit, started)| {
        let limit = Duration::from_secs(limit);
        now.saturating_sub(Duration::from_secs(started)) >= limit - save_time(limit)
    })
}

pub fn path(job: &Job) -> PathBuf {
    Path::new(&super::spool_path(job.id())).join(FILE)
}

/// The limit that is in force now.
pub fn current(job: &Job, start: Instant) -> Option<TimeLimit> {
    job.walltime.map(|seconds| TimeLimit::read(Duration::from_secs(seconds), start, Some(&path(job))))
}

/// Sends the warning to the job's ranks, or to its script. False if the script's launch is not registered.
///
/// Slurm's scripts expect the signal only with `B:`, and then only in their shell.
fn send(job: &Job, warning: TimeWarning, is_slurm: bool) -> Result<bool, launcher::rpc::Error> {
    let mut registry = Client::connect("admin.sock".as_ref())?;
    let mut query = |id: String, control| registry.query(Query { uid: Some(job.uid), id: Some(id), control });
    let launches = query(job.full_id().to_string(), None)?.jobs;
    if launches.iter().all(|launch| !launch.is_batch_script) {
        return Ok(false);
    }
    let to_script = warning.to_script || !is_slurm && launches.iter().all(|launch| launch.is_batch_script);
    let signal = warning.signal | if is_slurm && to_script { launcher::srun::WITHOUT_CHILDREN } else { 0 };
    for launch in launches.iter().filter(|launch| launch.is_batch_script == to_script) {
        query(launch.id.to_string(), Some(JobControl::Signal(signal)))?;
    }
    Ok(true)
}

/// Starts a thread that sends the job's warning when it is due, if the job has one, and again for a raised limit.
pub fn warn_in_time(job: &Job, start: Instant, is_slurm: bool) {
    let (job, Some(warning)) = (job.clone(), job.warning) else { return };
    std::thread::spawn(move || {
        // The runner's own signals are for its main thread.
        pm::sys::signal::block_all();
        while let Some(time) = current(&job, start) {
            let left = time.until(Duration::from_secs(warning.seconds));
            if left.is_zero() && send(&job, warning, is_slurm).unwrap_or(false) {
                while current(&job, start).is_some_and(|now| now.limit <= time.limit) {
                    std::thread::park_timeout(RAISE_INTERVAL);
                }
                continue;
            }
            std::thread::park_timeout(if left.is_zero() { RETRY_INTERVAL } else { left });
        }
    });
}

/// Asks the job's launches with `--checkpoint` to save themselves and to requeue the job. An attempt stops the ranks,
/// so a launch is asked again only after `pause`. `asked` has the last time for each.
///
/// Returns the highest number of earlier saves among these launches, if there are any.
fn request_saves(
    job: &Job,
    asked: &mut BTreeMap<u64, Instant>,
    pause: Duration,
) -> Result<Option<u64>, launcher::rpc::Error> {
    let mut registry = Client::connect("admin.sock".as_ref())?;
    let mut query = |id: String, control| registry.query(Query { uid: Some(job.uid), id: Some(id), control });
    let launches = query(job.full_id().to_string(), None)?.jobs;
    for launch in &launches {
        if launch.save_status.is_some() && asked.get(&launch.id).is_none_or(|last| last.elapsed() >= pause) {
            // Its `ssirun` may be stopped, as a part of the script.
            for script in launches.iter().filter(|launch| launch.is_batch_script) {
                query(script.id.to_string(), Some(JobControl::Signal(libc::SIGCONT)))?;
            }
            query(launch.id.to_string(), Some(JobControl::SAVE_AND_REQUEUE))?;
            asked.insert(launch.id, Instant::now());
        }
    }
    Ok(launches.iter().filter_map(|launch| Some(launch.save_status.as_ref()?.saves)).max())
}

/// Starts a thread that has the job's launches saved before its time limit, if it has one.
///
/// The flag is set while a launch is unsaved that deserves another run: it has been saved as often as the job has been
/// requeued. A fresh start resets only the former count, so a job that can never be saved does not run for ever.
pub fn save_in_time(job: &Job, start: Instant) -> Arc<AtomicBool> {
    let deserves_rerun = Arc::new(AtomicBool::new(false));
    if job.walltime.is_none() {
        return deserves_rerun;
    }
    let (job, flag) = (job.clone(), deserves_rerun.clone());
    std::thread::spawn(move || {
        pm::sys::signal::block_all();
        let mut asked = BTreeMap::new();
        while let Some(time @ TimeLimit { limit, .. }) = current(&job, start) {
            let left = time.until(save_time(limit));
            if left.is_zero() && !time.is_used_up() {
                // The script may start further launches, and `ssid` may be restarting, so this is repeated.
                // A reply that comes after the limit may lack the launches that it has ended.
                if let Ok(saves) = request_saves(&job, &mut asked, time.until(Duration::ZERO) / 10)
                    && (saves.is_some() || current(&job, start).is_some_and(|now| !now.is_used_up()))
                {
                    flag.store(saves >= Some(job.restarts.into()), Ordering::Relaxed);
                }
            } else {
                asked.clear();
            }
            std::thread::park_timeout(if left.is_zero() { RAISE_INTERVAL } else { left });
        }
    });
    deserves_rerun
}
