//! Signals sent through a descriptor: a pidfd, or an open `/proc/PID`.

use super::call::SignalArgs;
use super::handler::{TrapHandler, TrapOutcome};
use crate::daemon::syscalls::caller::CallerStatus;
use crate::procfs::{ProcInode, StartTime};
use crate::sys::kernel_file::read_text;
use crate::sys::notify::Response;
use crate::sys::pending_calls::PendingCall;
use crate::sys::placeholder::NAME as PLACEHOLDER;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use std::sync::Arc;

/// The process whose directory in the cluster-wide /proc a descriptor is, if it is one.
fn opened_process(holder: u32, descriptor: u32) -> Option<(u32, StartTime)> {
    let link = format!("/proc/{holder}/fd/{descriptor}");
    std::fs::read_link(&link).ok().filter(|path| path.parent() == Some("/proc".as_ref()))?;
    // The flag keeps the kernel from asking the filesystem.
    ProcInode::of_id(statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?.stx_ino)?.process()
}

impl TrapHandler {
    /// Handles pidfd_send_signal(2). The kernel handles a pidfd, unless it refers to a placeholder, which blocks signals. An open
    /// `/proc/PID` of the node view means that process on whichever node it runs.
    pub(super) fn signal_by_descriptor(
        self: &Arc<Self>,
        entry: &PendingCall,
        descriptor: u32,
        sending: SignalArgs,
    ) -> TrapOutcome {
        let directory = opened_process(entry.pid, descriptor);
        let pid = directory
            .map(|(pid, _)| pid.cast_signed())
            .or_else(|| self.placeholder_target(entry.pid, descriptor));
        let Some(target) = pid.filter(|pid| *pid > 0) else { return Response::Continue.into() };
        match CallerStatus::read(entry.pid) {
            Some(caller) if caller.nested => Response::Continue.into(),
            Some(caller) => {
                match directory.map_or(Ok(0), |(pid, start)| self.start_time_on_runner(pid, start)) {
                    Ok(start_time) => self.send(entry, SignalArgs { target, start_time, ..sending }, &caller),
                    Err(errno) => errno.into(),
                }
            }
            None => Errno::SRCH.into(),
        }
    }

    /// The start time that the process's node must check; 0 if the location directory supplies it.
    fn start_time_on_runner(&self, pid: u32, start: StartTime) -> Result<u64, Errno> {
        match start {
            StartTime::Unknown => Err(Errno::STALE),
            StartTime::Remote(ticks) => Ok(ticks),
            StartTime::Local(ticks) => {
                let current = self.shared.view_procfs().and_then(|procfs| procfs.stat(pid));
                current.filter(|current| current.start_time == ticks).ok_or(Errno::SRCH)?;
                Ok(if self.shared.routes().is_shadow(pid) { 0 } else { ticks })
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
