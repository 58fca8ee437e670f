//! The output of processes that outlive their task.
//!
//! Locally such a process keeps the command's pipe or terminal, and writes to it after the command has returned. So the
//! client returns too, and leaves a fork of itself that relays their output until end of file.

use crate::sys::clone::fork_whole;
use crate::sys::null;
use crate::wire::STDIN;
use base::limits::shrinkable;
use rustix::stdio::dup2_stdin;
use std::time::Duration;

/// The signals that end a client whose tasks have all exited.
pub(super) const ENDING_SIGNALS: [i32; 4] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT];

/// A client without a shadow returns when the leftover processes have been silent for this long, so that the output
/// of a quick filter, as in `exec > >(sort)`, still precedes the shell's prompt.
pub(super) fn silence() -> Duration {
    shrinkable(Duration::from_millis(500), Duration::ZERO)
}

/// What a process does after [`fork_relay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RelayRole {
    /// It returns to its caller, and leaves the connection and the tasks to the fork.
    Returns,
    /// It is the fork: it relays the output, and exits.
    Background,
    /// The fork has failed: it relays the output, and then returns.
    Foreground,
}

pub(super) fn fork_relay() -> RelayRole {
    match fork_whole() {
        Ok(Some(_)) => RelayRole::Returns,
        Ok(None) => {
            // The writer of our input must not wait for the relay.
            let _ = null::open(STDIN).map(dup2_stdin);
            RelayRole::Background
        }
        Err(_) => RelayRole::Foreground,
    }
}
