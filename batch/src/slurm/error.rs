//! Why Slurm's commands refuse a request.

/// A problem, with the option or the line of the script that has it.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Error {
    place: String,
    problem: Problem,
}

/// What is wrong with a request.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The script cannot be read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// A host list is wrong.
    #[error(transparent)]
    Host(#[from] launcher::hosts::Error),
    /// The script is too large.
    #[error("a script and its environment may have at most {} KiB", crate::job::SUBMISSION_BYTES_MAX >> 10)]
    TooLarge,
    /// A text is malformed; this is what it should be.
    #[error("expected {0}")]
    Expected(&'static str),
    /// The queue cannot honour it, for this reason.
    #[error("this is not supported: {0}")]
    Unsupported(&'static str),
    /// The nodes are too few for the tasks.
    #[error("{tasks} tasks do not fit on {nodes} nodes with --ntasks-per-node={each}")]
    #[expect(missing_docs, reason = "the message explains the fields")]
    TasksPerNode { tasks: u32, nodes: u32, each: u32 },
    /// A step is larger than its job.
    #[error(
        "it needs {0} {1}, which is more than the job has for it; request more for the job, or less for the step"
    )]
    ExceedsJob(u64, &'static str),
    /// A format has an unknown field; these are the known ones.
    #[error("there is no such field; the fields are {}", .0.join(", "))]
    Field(Vec<String>),
}

impl Problem {
    /// Says where the problem is.
    pub fn at(self, place: impl ToString) -> Error {
        Error {
            place: place.to_string().replace(char::is_control, " ").chars().take(300).collect(),
            problem: self,
        }
    }
}
