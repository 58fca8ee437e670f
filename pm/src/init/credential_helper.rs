//! Executes forwarded calls on local processes, each in a credential helper (`sys::credential_helper`).
//!
//! ```text
//!  Call --> helper starts --report--> CallResult
//!              |  ^
//!              |  '-- killed by its user, or stopped too long: again, at most ATTEMPTS_MAX times
//!              '----> EAGAIN
//! ```
//!
//! Invariant: every call gets one reply, on the connection that it came from, and no helper outlives `HELPER_TIMEOUT`.

use super::pid_cursor::RESERVED;
use super::poller::{EpollRegistration, PollKey, Readiness};
use super::server::{EventSource, Server};
use crate::sys::{credential_helper, native, signal};
use crate::wire::call::{Call, CallResult};
use crate::wire::init::{FromInit, InitReport};
use rustix::pipe::PipeFlags;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// Most concurrent helpers; further calls fail with EAGAIN.
const HELPERS_MAX: usize = 256;
/// A helper that is silent for this long has been stopped by its user.
const HELPER_TIMEOUT: Duration = Duration::from_millis(500);
/// Attempts for a call whose helper is killed.
const ATTEMPTS_MAX: u32 = 3;
/// A buffer size that fits any helper's report.
const REPORT_BYTES: usize = 16 << 10;

/// A running helper and its call.
#[derive(Debug)]
pub(super) struct CredentialHelper {
    daemon: PollKey,
    request_id: u64,
    call: Call,
    attempt: u32,
    pid: u32,
    process: OwnedFd,
    report: OwnedFd,
    registration: EpollRegistration,
    due: Instant,
}

/// The running helpers, by the poller key of their report pipe.
pub(super) type CredentialHelpers = BTreeMap<PollKey, CredentialHelper>;

impl Server {
    /// Handles a daemon's `Call` request.
    pub(super) fn call(&mut self, daemon: PollKey, request_id: u64, call: Call) {
        if let Some(known) = call.id.and_then(|id| self.reply_cache.known(&id)).cloned() {
            return self.reply_to_call(daemon, request_id, known);
        }
        if let Some(helper) = self.helpers.values_mut().find(|d| d.call.id.is_some() && d.call.id == call.id)
        {
            // This is a retry of a running call: reply to the new daemon, since the first is gone.
            (helper.daemon, helper.request_id) = (daemon, request_id);
            return;
        }
        self.run_helper(daemon, request_id, call, 1);
    }

    fn run_helper(&mut self, daemon: PollKey, request_id: u64, call: Call, attempt: u32) {
        if self.helpers.len() >= HELPERS_MAX || attempt > ATTEMPTS_MAX {
            return self.reply_to_call(daemon, request_id, CallResult::failed(libc::EAGAIN as u32));
        }
        if call.caller.is_none() || call.kind().number() < 0 {
            return self.reply_to_call(daemon, request_id, CallResult::failed(libc::EINVAL as u32));
        }
        match self.start_helper(&call) {
            Ok((pid, process, report, registration)) => {
                let due = Instant::now() + HELPER_TIMEOUT;
                let key = registration.key();
                self.sources.insert(key, EventSource::Helper);
                let helper = CredentialHelper {
                    daemon,
                    request_id,
                    call,
                    attempt,
                    pid,
                    process,
                    report,
                    registration,
                    due,
                };
                self.helpers.insert(key, helper);
            }
            Err(error) => {
                let errno = error.raw_os_error().unwrap_or(libc::EIO);
                self.reply_to_call(daemon, request_id, CallResult::failed(errno as u32));
            }
        }
    }

    fn start_helper(&mut self, call: &Call) -> io::Result<(u32, OwnedFd, OwnedFd, EpollRegistration)> {
        let (report, reply) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
        let mut registration = self.poller.register();
        self.poller.watch(&mut registration, &report, Readiness::READ)?;
        // A helper with a cluster-wide pid could be the target of its own call, or of the next one. No other node can
        // name these pids, and the kernel does not hand them out.
        let pid = (2..RESERVED)
            .rev()
            .filter(|pid| self.helpers.values().all(|helper| helper.pid != *pid))
            .map(|pid| credential_helper::start_as(Some(pid), call, reply.as_fd()))
            .find(|started| {
                !started.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
            })
            .unwrap_or_else(|| Err(io::Error::from_raw_os_error(libc::EAGAIN)))?;
        // The helper is our unreaped child, so its pid cannot have been reused.
        Ok((pid, native::pidfd_open(pid)?, report, registration))
    }

    /// Handles a helper's report or death.
    pub(super) fn read_helper_report(&mut self, key: PollKey) {
        let Some(mut helper) = self.helpers.remove(&key) else { return };
        self.sources.remove(&key);
        let _ = self.poller.watch(&mut helper.registration, &helper.report, Readiness::default());
        let mut report = [0; REPORT_BYTES];
        // The helper's single write is smaller than the pipe, so one read gets it all.
        let length = rustix::io::read(&helper.report, &mut report[..]).unwrap_or(0);
        // Kill the helper, because its user may have stopped it between its report and its exit.
        signal::kill(helper.process.as_fd());
        match credential_helper::decode(&report[..length]) {
            Some(called) => {
                helper.call.id.iter().for_each(|id| self.reply_cache.remember(id, &called));
                self.reply_to_call(helper.daemon, helper.request_id, called);
            }
            None => self.run_helper(helper.daemon, helper.request_id, helper.call, helper.attempt + 1),
        }
    }

    /// Kills overdue helpers; end of file on their pipes follows.
    pub(super) fn kill_overdue_helpers(&mut self, now: Instant) {
        for helper in self.helpers.values().filter(|helper| helper.due <= now) {
            signal::kill(helper.process.as_fd());
        }
    }

    fn reply_to_call(&mut self, daemon: PollKey, request_id: u64, called: CallResult) {
        let reply = FromInit { task: None, request_id, report: Some(InitReport::Called(called)) };
        if let Some(daemon) = self.daemons.get_mut(&daemon) {
            daemon.connection.send(&reply);
        }
    }
}
