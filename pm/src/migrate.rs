//! Moves running processes between nodes. docs/design/migration.md has the protocol and its failure cases.
//!
//! ```text
//!  source node                                        target node
//!  ssid (driver) ======== fabric: steps, pages =====> ssid
//!    '- ssi-init -- mover --ptrace--> process           '- ssi-init -- mover --ptrace--> stub, which becomes the process
//! ```
//!
//! A *mover* is a fork of `ssi-init` that serves one side of one move, so a daemon may die at any step. This module is what runs in it.
//!
//! Invariant: the copy runs only after the source has committed, and the original never runs after that, unless the target has
//! confirmed that it discarded the copy.

mod affinity;
pub(crate) mod api;
pub(crate) mod arch;
mod call_sites;
mod capture;
mod channels;
#[doc(hidden)]
pub mod checkpoint;
mod children;
mod cpu_clocks;
mod descriptors;
pub(crate) mod device;
pub(crate) mod directory;
mod events;
pub(crate) mod file_use;
mod files;
mod forwarder;
mod hooks;
mod lender;
mod locks;
pub(crate) mod memory;
pub(crate) mod mover;
mod namespace;
mod postcopy;
mod process;
mod rebuild;
mod relayed;
mod renamed;
mod reopen;
mod restore;
mod semaphores;
mod shared_input;
mod shared_memory;
mod shared_output;
mod sharers;
mod sockets;
mod source;
mod survey;
mod target;
mod tracee;
mod tracking;

pub use api::{Client, ClientError, MoveRequest, MoveState, MoveStatus, Phase, SERVICE};
pub(crate) use survey::THREADS_MAX;

#[doc(hidden)]
pub use crate::compat::migrate_service::*;

use std::time::{Duration, Instant};

/// Begins the warning that says what a process needs of a node that it has left.
pub const DEPENDENCY: &str = "it depends on node";
/// Why a user may not move a process.
pub(crate) const NOT_OWNER: &str = "only its owner or root may move it";
/// The first argument of `ssi-shadow` when a process that has just left executes it.
pub const SHADOW_FLAG: &str = "--migrated";

/// Why a step of a move failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The process has something that cannot move; one entry for each.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
    #[error("cannot {what}: {source}")]
    System { what: String, source: std::io::Error },
    #[error("the process has ended")]
    Ended,
}

impl Error {
    pub(crate) fn refused(reason: impl Into<String>) -> Error {
        Error::Refused(vec![reason.into()])
    }

    pub(crate) fn reasons(self) -> Vec<String> {
        match self {
            Error::Refused(reasons) => reasons,
            other => vec![other.to_string()],
        }
    }
}

/// Names the operation that a system error belongs to.
pub(crate) trait ErrorContext<T> {
    fn context(self, what: impl Into<String>) -> Result<T, Error>;
}

impl<T, E: Into<std::io::Error>> ErrorContext<T> for Result<T, E> {
    fn context(self, what: impl Into<String>) -> Result<T, Error> {
        self.map_err(|source| Error::System { what: what.into(), source: source.into() })
    }
}

/// Fails with all `reasons`, if there are any.
fn refuse_if_any(reasons: Vec<String>) -> Result<(), Error> {
    if reasons.is_empty() { Ok(()) } else { Err(Error::Refused(reasons)) }
}

fn pause(time: Duration) {
    let _ = rustix::event::poll(&mut [], time.try_into().ok().as_ref());
}

/// Repeats `attempt` for up to `limit`, where the kernel has no event to wait for.
fn wait_for<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            None if began.elapsed() < limit => pause((began.elapsed() / 8).max(Duration::from_micros(200))),
            outcome => return outcome,
        }
    }
}
