//! Jobs that can be saved and resumed: `ssirun --checkpoint DIR`. docs/design/saved-jobs.md has the design.
//!
//! `machine` decides, `directory` stores, and `start` checks a launch and plans its containers. `controller::saving`
//! connects them to the job, and `agent::keeper` carries the steps out.
//!
//! Invariant: while any rank runs, the directory's record says so, and a record that says so is never resumed.
//! Only `protection` can make it say otherwise, by undoing what the job has done since a save.

pub(crate) mod directory;
#[doc(hidden)]
pub mod logs;
pub(crate) mod machine;
mod owner;
mod protection;
#[cfg(test)]
mod simulation;
pub(crate) mod start;

pub use directory::Checkpoint;
#[doc(hidden)]
pub use protection::recover_for_log;

use pm::migrate::checkpoint::container::anchor::Conflicts;
use std::io;
use std::path::PathBuf;

/// The exit code of a job that was saved: EX_TEMPFAIL.
pub const SAVED: u8 = 75;

/// Why a job with `--checkpoint` does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum CheckpointError {
    #[error("cannot use {} for checkpoints: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("another ssirun runs the job of {}", .0.display())]
    InUse(PathBuf),
    #[error("cannot read the saved job: {0}")]
    Unreadable(#[from] pm::migrate::checkpoint::CheckpointError),
    #[error("the job of {} was written by a newer release; resume it with that", .0.display())]
    Newer(PathBuf),
    #[error("{} belongs to another command line: {command}; repeat that, or name another directory", path.display())]
    OtherCommand { path: PathBuf, command: String },
    #[error(
        "the job of {} was lost while it ran, and to resume it would repeat its output; \
         remove its ssi-job to start afresh",
        .0.display()
    )]
    Lost(PathBuf),
    #[error(
        "{} is a copy of a saved job, which could then run twice; \
         resume the original, or give --resume-copy if that was removed without a resume",
        .0.display()
    )]
    Copied(PathBuf),
    #[error("the job of {} has gone on from this save already; remove its ssi-job to start afresh", .0.display())]
    Spent(PathBuf),
    #[error("the job would not find {}, because it gets an empty /tmp and /dev/shm; move that to /ssi", .0.display())]
    Hidden(PathBuf),
    #[error("the output {} has changed since the job was saved; put the earlier one back, \
         or if it is the standard output or error, send that to a file of another name", .0.display())]
    OutputChanged(PathBuf),
    #[error(
        "{0} is a file that the next start would empty; redirect it with >>, or give Slurm --open-mode=append"
    )]
    Truncating(&'static str),
    #[error("input from a pipe or socket cannot be saved; redirect it from a file, or give --stdin none")]
    PipedInput,
    #[error("--checkpoint cannot be combined with {0}")]
    Unsupported(&'static str),
    #[error(
        "{} belongs to {owner}; give each job and subjob a directory of its own, as with $PBS_ARRAY_INDEX in its name, \
         or remove its ssi-job to start afresh",
        path.display()
    )]
    OtherJob { path: PathBuf, owner: String },
    #[error("{} belongs to {owner}, which is queued to continue it; let that job run, or cancel it first", path.display())]
    Requeued { path: PathBuf, owner: String },
    #[doc(hidden)]
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
}

/// Why a job with `--every` does not start, or does not go back to its save.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("--every needs {} to be on /ssi, and all nodes to run this release; see `ssi fs status`", .0.display())]
    Unsupported(PathBuf),
    #[error("--every needs two copies of the files in {}; see `ssi fs setstripe --copies`", .0.display())]
    OneCopy(PathBuf),
    #[error(
        "--every must open the files of the standard output and error again, to undo its writes there: {0}"
    )]
    Stream(io::Error),
    #[error(
        "the job of {} cannot go back to its save, because that directory is a copy or has lost files; \
         remove its ssi-job to start afresh",
        .0.display()
    )]
    NoRecords(PathBuf),
    #[error(
        "the job of {} cannot go back to its save, and this attempt has changed nothing; \
         repeat the command with --keep for these paths to leave them as they are:{}",
        path.display(),
        conflict_lines(conflicts)
    )]
    Refused { path: PathBuf, conflicts: Conflicts },
    #[error(
        "only some changes of the job of {} are undone, and its recovery cannot go on; \
         repeat the command with --keep for these paths to leave them as they are:{}",
        path.display(),
        conflict_lines(conflicts)
    )]
    Overtaken { path: PathBuf, conflicts: Conflicts },
    #[error("the recovery of the job of {} is not complete: {source}; the same command continues it", path.display())]
    Failed { path: PathBuf, source: io::Error },
    #[error("the job of {} was lost {returns} times since its last save; the same command tries again", path.display())]
    TooOften { path: PathBuf, returns: u32 },
}

/// One line for each path. Each begins with a line feed.
pub(crate) fn conflict_lines(Conflicts { paths, count }: &Conflicts) -> String {
    let lines = paths.iter().map(|(path, why)| format!("\n  {path:?}: {why}"));
    lines.chain((*count > paths.len()).then(|| format!("\n  and {} more", count - paths.len()))).collect()
}
