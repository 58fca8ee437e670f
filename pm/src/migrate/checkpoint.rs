//! Saves a process to a file, and continues it from there. docs/design/checkpoints.md has the format and the protocol.
//!
//! ```text
//!  ssi checkpoint PID --ptrace--> process
//!  ssi restart        ==task====> stub, which becomes the process <--ptrace-- helper
//!  the supervisor     ==task====> helper: relays the streams, saves --ptrace--> process
//! ```
//!
//! Invariant: all of this runs as the user, so the kernel checks every access. The helper of a restart has one capability more, and
//! gives it up before the stub gets any memory or register of the image.

pub mod container;
mod disk;
mod format;
pub mod helper;
mod input;
mod local_copies;
mod manifest;
mod open_files;
mod own_files;
mod protocol;
mod relay;
mod replay;
mod restart;
mod samples;
mod save;
mod store;
mod streams;
mod supervisor;

#[cfg(fuzzing)]
pub use format::fuzz;
pub use open_files::FilePolicy;
pub use save::{Progress, SaveReport, save};
pub use store::{Checkpoint, is_shared};
pub use supervisor::{Attempt, CheckpointSupervisor, Schedule};

#[doc(hidden)]
pub use crate::compat::checkpoint::*;

/// Why a process cannot be saved or restarted.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct CheckpointError(crate::image::Error);

impl From<crate::image::Error> for CheckpointError {
    fn from(error: crate::image::Error) -> CheckpointError {
        CheckpointError(error)
    }
}
