//! The two ends of a child whose parent has moved away: its reaping by the parent's shadow, and its proxy on the parent's node.

use super::TaskOutcome;
use crate::wire::StatusChange;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::fs::File;
use std::io::Read;

/// The first argument of `ssi-shadow` as a child's proxy.
pub const PROXY_FLAG: &str = "--child";

/// Ends with the wait status that arrives on standard input, or as if killed when that is closed.
pub fn run_child_proxy() -> ! {
    let mut bytes = [0; 4];
    let read = std::io::stdin().read_exact(&mut bytes);
    let wait_status = read.map_or(libc::SIGKILL as u32, |()| u32::from_le_bytes(bytes));
    let change = StatusChange { ended: true, wait_status, ..StatusChange::default() };
    let outcome = TaskOutcome::of(&change).expect("the change is an end");
    if let TaskOutcome::Killed { signal, .. } = outcome {
        crate::sys::signal::queue_only(signal.into());
    }
    outcome.imitate()
}

/// Reaps the child whose pid is next in the pipe. False at the pipe's end.
pub(super) fn reap_next(mut reaped: &File) -> bool {
    let mut bytes = [0; 4];
    let pid =
        reaped.read_exact(&mut bytes).ok().and_then(|()| Pid::from_raw(i32::from_le_bytes(bytes).max(0)));
    pid.map(|pid| waitpid(Some(pid), WaitOptions::NOHANG)).is_some()
}
