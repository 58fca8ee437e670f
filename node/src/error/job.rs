//! Errors of the job commands.

/// A command of the batch queue failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum JobError {
    #[error("you have no job {id:?} (ssi jobs lists yours)")]
    NotFound { id: String },
    #[doc(hidden)]
    #[error("-I: interactive jobs are not supported; use ssirun or onnode")]
    Interactive,
    #[error("give a script or a command after --, not both")]
    ScriptAndCommand,
    #[error("a job with --every is one process; ask for one chunk, as in -l select=1:ncpus=8")]
    CheckpointedChunks,
    #[error("-W group_list: there is no group {name:?}")]
    UnknownGroup { name: String },
    #[error("job {id} has ended, and the queue no longer remembers how")]
    Forgotten { id: batch::Id },
    #[error("job {id} cannot be saved, because it was not started with ssirun --checkpoint DIR")]
    NoCheckpoint { id: u64 },
    #[error(
        "a requeue would cut off the output that is in a pipe; with --checkpoint, redirect it to a file with >>"
    )]
    PipedSave,
    #[error("job {id} cannot be saved: {why}")]
    NotSaved { id: u64, why: String },
    #[error("no node of batch job {job} is UP")]
    NoNodeUp { job: String },
}
