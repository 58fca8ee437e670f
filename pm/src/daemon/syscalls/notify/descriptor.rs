//! Signals sent through a descriptor: a pidfd, or an open `/proc/PID`.

use super::call::SignalArgs;
use super::handler::{TrapHandler, TrapOutcome};
use super::open_dirs::StartTime;
use crate::daemon::syscalls::caller::CallerStatus;
use crate::sys::kernel_file::read_text;
use crate::sys::notify::Response;
use crate::sys::pending_calls::PendingCall;
use crate::sys::placeholder::NAME as PLACEHOLDER;
use rustix::io::Errno;
use std::sync::Arc;

impl TrapHandler {
    /// Handles pidfd_send_signal(2). The kernel handles a pidfd, unless it refers to a placeholder, which blocks signals. An open
    /// `/proc/PID` of the node view means that process on whichever node it runs.
    pub(super) fn signal_by_descriptor(
        self: &Arc<Self>,
        entry: &PendingCall,
        descriptor: u32,
        sending: SignalArgs,
    ) -> TrapOutcome {
        let held = std::fs::read_link(format!("/proc/{}/fd/{descriptor}", entry.pid)).unwrap_or_default();
        let held = held.to_str().unwrap_or_default();
        let pid = match held.strip_prefix("/proc/") {
            Some(number) => number.parse().ok(),
            None => self.placeholder_target(entry.pid, descriptor),
        };
        let Some(target) = pid.filter(|pid| *pid > 0) else { return Response::Continue.into() };
        match CallerStatus::read(entry.pid) {
            Some(caller) if caller.nested => Response::Continue.into(),
            Some(caller) => match self.opened_start_time(&caller, target) {
                Ok(start_time) => self.send(entry, SignalArgs { target, start_time, ..sending }, &caller),
                Err(errno) => errno.into(),
            },
            None => Errno::SRCH.into(),
        }
    }

    /// The start time of the process whose directory the caller opened; 0 if the pid suffices. ESRCH if the pid was reused.
    fn opened_start_time(&self, caller: &CallerStatus, target: i32) -> Result<u64, Errno> {
        let pid = target.unsigned_abs();
        match self.shared.open_dirs.find(caller.who.pid, pid) {
            None => Ok(0),
            Some(StartTime::Exactly(start_time)) => Ok(start_time),
            Some(StartTime::AtMost(opened)) => {
                let now = self.shared.view_procfs().and_then(|procfs| procfs.stat(pid));
                if now.is_none_or(|now| now.start_time <= opened) { Ok(0) } else { Err(Errno::SRCH) }
            }
        }
    }

    /// The remote pid, if the holder's pidfd refers to a placeholder.
    fn placeholder_target(&self, holder: u32, descriptor: u32) -> Option<i32> {
        let told = read_text(format!("/proc/{holder}/fdinfo/{descriptor}")).ok()?;
        let [pids] = base::status::fields(&told, ["NSpid"]);
        let mut numbers = base::status::ids(pids);
        // The pid in our namespace comes first, the node view's last.
        let (outside, inside) = (numbers.next()?, numbers.last()?);
        let is_relative =
            || read_text(format!("/proc/{outside}/comm")).is_ok_and(|name| name.trim_end() == PLACEHOLDER);
        (self.shared.routes().is_kin(inside) && is_relative()).then_some(inside.cast_signed())
    }
}
