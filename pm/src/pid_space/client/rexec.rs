//! rexec(3): starts the task before the caller becomes its shadow (home-node stand-in), so that the caller gets an error if there is
//! nothing to execute.
//!
//! ```text
//!  the program --Spawn--> ... its node: the file is there --Started--> the program --execve--> ssi-begun: the same connection,
//!       '<--Failed: an errno---'               '--execve--> output, ... -------------------------^     nothing of it read yet
//! ```
//!
//! The two execs, which take most of the time of rexec(3), run concurrently.
//!
//! Invariant: signals are blocked from the request on. They go to the task, or to the program if the task fails to start.

use super::io_setup::IoSetup;
use super::{Error, TaskClient};
use crate::procfs::open_files;
use crate::rfork::restorer;
use crate::sys::clone::exit_at_once;
use crate::sys::signal::{block_all, block_only};
use crate::wire::client::{Event, GRACE_MS};
use crate::wire::{SPEC_BYTES_MAX, TaskSpec};
use base::NodeId;
use bytes::Bytes;
use prost::Message;
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Signal, parent_process_death_signal, set_parent_process_death_signal};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

impl TaskSpec {
    /// The task for rexec(3): execute `program` with everything that execve(2) preserves.
    ///
    /// # Errors
    /// The working directory is gone.
    pub fn to_execute(program: &[u8], mut argv: Vec<Bytes>, env: Vec<Bytes>) -> Result<TaskSpec, Error> {
        if argv.is_empty() {
            // Like execve(2), turn an empty argument list into one empty argument.
            argv.push(Bytes::new());
        }
        let mut spec = TaskSpec::with_environment(argv, env)?;
        (spec.program, spec.needs) = (program.to_vec(), program.to_vec());
        let files = open_files("self", false);
        if !files.is_empty() {
            let program = std::mem::replace(&mut spec.program, restorer::PATH.into());
            spec.argv = restorer::reopen_argv(&files, program.into(), spec.argv);
        }
        Ok(spec)
    }
}

/// A task whose client is to become its shadow (home-node stand-in).
#[derive(Debug)]
pub struct RexecTask {
    tasks: TaskClient,
    _before: SavedSignalState,
}

impl RexecTask {
    /// Starts the task on `node`, with this process as its shadow.
    ///
    /// # Errors
    /// The errors of execve(2) on `node`; EINVAL if there is no such node, EHOSTDOWN if it is DOWN. The process is then unchanged.
    pub fn begin(mut tasks: TaskClient, node: NodeId, mut spec: TaskSpec) -> Result<RexecTask, Errno> {
        if spec.encoded_len() > SPEC_BYTES_MAX {
            return Err(Errno::TOOBIG);
        }
        let before = SavedSignalState::save();
        let front = IoSetup::here(&mut spec, true);
        tasks.spawn(node, spec).map_err(|error| error.errno())?;
        let word = tasks.peek_first_event();
        front.close();
        match word {
            Ok(Event::Failed(failed) | Event::Lost(failed)) => Err(failed.reason()),
            Ok(_) => Ok(RexecTask { tasks, _before: before }),
            Err(error) => {
                // The task may already be running, so the calling program must not continue too. A shadow would exit likewise.
                eprintln!("rexec: {error}");
                exit_at_once(255)
            }
        }
    }

    /// Calls `exec` to execute `ssi-begun` with the connection and session id (`TaskClient::taken_over`). Returns only on failure; the
    /// task is then killed and the process unchanged.
    pub fn hand_over(mut self, exec: impl FnOnce(RawFd, u64) -> Errno) -> Errno {
        let ready = self.tasks.connection().ok_or(Errno::NOTCONN).and_then(|(connection, session)| {
            fcntl_setfd(connection, FdFlags::empty())?;
            Ok((connection.as_raw_fd(), session))
        });
        let errno = ready.map_or_else(|errno| errno, |(connection, session)| exec(connection, session));
        self.tasks.forget(0);
        self.tasks.flush(Duration::from_millis(GRACE_MS));
        errno
    }
}

/// The program's signal mask and parent-death signal, restored on drop.
#[derive(Debug)]
struct SavedSignalState {
    blocked: u64,
    death_signal: Option<Signal>,
}

impl SavedSignalState {
    fn save() -> SavedSignalState {
        SavedSignalState { blocked: block_all(), death_signal: parent_process_death_signal().ok().flatten() }
    }
}

impl Drop for SavedSignalState {
    fn drop(&mut self) {
        let _ = set_parent_process_death_signal(self.death_signal);
        block_only(self.blocked);
    }
}
