//! Jobs that can be saved and resumed: `ssirun --checkpoint DIR`. docs/design/saved-jobs.md has the design.
//!
//! `machine` decides, `directory` stores, and `start` checks a launch and plans its containers. `controller::saving`
//! connects them to the job, and `agent::keeper` carries the steps out.
//!
//! Invariant: while any rank runs, the directory's record says so, and a record that says so is never resumed.

pub(crate) mod directory;
#[doc(hidden)]
pub mod logs;
pub(crate) mod machine;
mod owner;
#[cfg(test)]
mod simulation;
pub(crate) mod start;

pub use directory::Checkpoint;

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
}
