//! Why a job cannot be run.

/// An error in a job's description, or in starting it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The program's name is missing.
    #[error("no program to run")]
    NoProgram,
    /// The job has no ranks.
    #[error("a job needs at least one rank")]
    NoRanks,
    /// More ranks than one job may have.
    #[error("{asked} ranks are asked for; one job has at most {max}")]
    TooManyRanks {
        /// The number of ranks requested.
        asked: usize,
        /// [`crate::RANKS_MAX`].
        max: usize,
    },
    /// An environment variable that cannot be set.
    #[error("-env {0}: a variable's name is not empty and holds no '='")]
    Variable(String),
    /// Starting tasks or talking to `ssid` failed.
    #[error(transparent)]
    Client(#[from] pm::client::Error),
}
