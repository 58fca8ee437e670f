//! Keeps the output files of a batch job for as long as a checkpoint may continue them.
//!
//! The queue knows only a log's name. So a `LogRecord` beside the log leads to the checkpoints that *claim* it. A saved
//! job's own record says whether it still needs the log. The queue empties a log that has no record.
//!
//! Invariant: the old content is dropped only if no claim holds, and the new job has succeeded without continuing it.
//! So it survives a job that fails before its resume, and a checkpoint that was moved.

mod head;
mod record;
mod store;

pub use record::Claim;

use super::directory;
use head::Head;
use record::ClaimKind;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The variables in which the queue names a job's output files, if a later job could have the same.
pub const VARIABLES: [&str; 2] = ["SSI_JOB_STDOUT", "SSI_JOB_STDERR"];

fn holds(claim: &Claim) -> bool {
    match claim.kind() {
        ClaimKind::Image => claim.path().try_exists().unwrap_or(true),
        ClaimKind::Job => directory::may_be_unfinished(claim.path()),
    }
}

fn own_logs() -> impl Iterator<Item = PathBuf> {
    VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from)
}

/// A failure must not stop a save or a start, so it is only printed.
fn for_each(logs: impl Iterator<Item = PathBuf>, action: impl Fn(&Path) -> io::Result<()>) {
    for log in logs.filter(|log| log.is_file()) {
        if let Err(error) = action(&log) {
            crate::messages::say_last(&format!(
                "ssi: warning: cannot update {}: {error}; give the next job another output file",
                store::path_of(&log).display()
            ));
        }
    }
}

fn claim_logs(logs: impl Iterator<Item = PathBuf>, claim: &Claim) {
    for_each(logs, |log| {
        store::update(log, |record| {
            record.prune(holds);
            record.claim(claim.clone());
        })
    });
}

/// Says that this checkpoint continues the logs of the caller's job.
pub fn claim(claim: &Claim) {
    claim_logs(own_logs(), claim);
}

/// The same for the job of a process on this node. Another user's process cannot make the caller create files.
pub fn claim_for(pid: u32, claim: &Claim) {
    let path = PathBuf::from(format!("{}/{pid}/environ", pm::procfs::LOCAL_PROC));
    let is_own = path.metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw());
    let environment = std::fs::read(path).ok().filter(|_| is_own).unwrap_or_default();
    let log = |pair: &[u8]| {
        let value = VARIABLES.iter().find_map(|name| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
        value.map(|path| OsStr::from_bytes(path).into())
    };
    claim_logs(environment.split(|byte| *byte == 0).filter_map(log), claim);
}

/// Has those of these `logs` that no later job could have lead to the job of `directory` too, until that has finished.
/// A rerun finds the launches to recover in this way.
pub(super) fn lead_to(logs: Vec<PathBuf>, directory: &Path) {
    let (claim, reusable) =
        (Claim::job(directory), Vec::from_iter(own_logs().flat_map(|log| log.canonicalize())));
    for_each(logs.into_iter().filter(|log| !reusable.contains(log)), |log| {
        store::update(log, |record| {
            record.claim(claim.clone());
            if !record.claims.iter().any(holds) {
                *record = Default::default();
            }
        })
    });
}

/// The directories of the jobs that claim a log.
pub(super) fn directories_of(log: &Path) -> Vec<PathBuf> {
    let claims =
        store::is_own(log).then(|| store::update(log, |record| record.claims.clone()).unwrap_or_default());
    claims
        .iter()
        .flatten()
        .filter(|claim| claim.kind() == ClaimKind::Job)
        .map(|claim| claim.path().into())
        .collect()
}

/// Says that the caller's job has no use for the old content of its logs, nor for the checkpoint `spent`.
pub fn release(spent: &Claim) {
    for_each(own_logs().filter(|log| store::is_own(log)), |log| {
        store::update(log, |record| record.release(|claim| claim != spent && holds(claim)))
    });
}

/// Notes that the queue starts `job` without emptying its log. The old content of a log that `is_shared` by subjobs is
/// never cut off, because they write at any time.
///
/// # Errors
/// The record is another user's, or cannot be written.
pub fn keep(log: &Path, job: &str, is_shared: bool) -> io::Result<()> {
    store::update(log, |record| {
        let mark_end = || {
            // With this line, the head cannot match again if the job empties the file and repeats the old output.
            if !record.claims.iter().any(holds) {
                let line =
                    format!("=>> PBS: the output above was kept for a checkpoint; job {job} follows\n");
                File::options().append(true).open(log)?.write_all(line.as_bytes())?;
            }
            Head::of(log)
        };
        let head = if is_shared || !record.knows_origin() { None } else { mark_end().ok() };
        record.keep(job.into(), head);
    })
}

/// Drops what the queue has kept in vain. The job must have succeeded, and its processes must be gone, because a line
/// that one of them appended meanwhile would be cut off.
///
/// # Errors
/// The log or its record cannot be written.
pub fn close(log: &Path, job: &str) -> io::Result<()> {
    if !store::is_own(log) {
        return Ok(());
    }
    store::update(log, |record| record.close(job, holds))?.map_or(Ok(()), |head| head.cut_from(log))
}
