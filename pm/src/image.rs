//! The layer of images: stops a process, describes it as a `wire::process_image`, and rebuilds it from one.
//!
//! Moves and checkpoints decide when that happens, and where the image goes.
//!
//! | module | job |
//! |---|---|
//! | `process`, `tracee`, `arch` | reading a process, and running system calls in it |
//! | `state` | the survey of a whole process, and its threads, signals and credentials |
//! | `memory` | its address space |
//! | `descriptors` | its pipes, sockets and event descriptors, and who shares them |
//! | `rings` | the io_urings that can move |
//! | `files` | finding and opening the same files again, with their locks |
//! | `lender` | what stays on another node as a loan |
//! | `hooks` | code that corrects the results of its system calls afterwards |

pub mod arch;
pub mod descriptors;
pub mod files;
pub mod hooks;
pub mod lender;
pub mod memory;
pub mod process;
pub mod rings;
pub mod state;
pub mod tracee;

use std::time::{Duration, Instant};

pub const SHADOW: &str = "/run/ssi/bin/ssi-shadow";

/// Why a step of a move or a checkpoint failed.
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
pub(crate) fn refuse_if_any(reasons: Vec<String>) -> Result<(), Error> {
    if reasons.is_empty() { Ok(()) } else { Err(Error::Refused(reasons)) }
}

pub(crate) fn pause(time: Duration) {
    let _ = rustix::event::poll(&mut [], time.try_into().ok().as_ref());
}

/// Repeats `attempt` for up to `limit`, where the kernel has no event to wait for.
pub(crate) fn wait_for<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            None if began.elapsed() < limit => pause((began.elapsed() / 8).max(Duration::from_micros(200))),
            outcome => return outcome,
        }
    }
}

/// A 32-bit word of a `siginfo_t`.
pub fn word(info: &[u8], index: usize) -> u32 {
    info.as_chunks().0.get(index).copied().map_or(0, u32::from_ne_bytes)
}
