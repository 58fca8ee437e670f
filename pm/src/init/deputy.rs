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

use super::poller::{Key, Ready, Registration};
use super::server::{Server, Source};
use crate::sys::{deputy, native, signal};
use crate::wire::call::{Call, Called};
use crate::wire::init::{FromInit, Report};
use rustix::pipe::PipeFlags;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// Most concurrent helpers; further calls fail with EAGAIN.
const DEPUTIES_MAX: usize = 256;
/// A helper that is silent for this long has been stopped by its user.
const LONGEST: Duration = Duration::from_millis(500);
/// Attempts for a call whose helper is killed.
const ATTEMPTS_MAX: u32 = 3;
/// Larger than any report.
const REPORT_BYTES: usize = 16 << 10;

/// A running helper and its call.
#[derive(Debug)]
pub(super) struct Deputy {
    daemon: Key,
    request_id: u64,
    call: Call,
    attempt: u32,
    process: OwnedFd,
    report: OwnedFd,
    registration: Registration,
    due: Instant,
}

/// The running helpers, by the poller key of their report pipe.
pub(super) type Deputies = BTreeMap<Key, Deputy>;

impl Server {
    /// Handles a daemon's `Call` request.
    pub(super) fn call(&mut self, daemon: Key, request_id: u64, call: Call) {
        if let Some(known) = call.id.and_then(|id| self.answered.known(&id)).cloned() {
            return self.answer_call(daemon, request_id, known);
        }
        if let Some(deputy) = self.deputies.values_mut().find(|d| d.call.id.is_some() && d.call.id == call.id)
        {
            // The daemon that asked first is gone.
            (deputy.daemon, deputy.request_id) = (daemon, request_id);
            return;
        }
        self.depute(daemon, request_id, call, 1);
    }

    fn depute(&mut self, daemon: Key, request_id: u64, call: Call, attempt: u32) {
        if self.deputies.len() >= DEPUTIES_MAX || attempt > ATTEMPTS_MAX {
            return self.answer_call(daemon, request_id, Called::failed(libc::EAGAIN as u32));
        }
        if call.caller.is_none() || call.kind().number() < 0 {
            return self.answer_call(daemon, request_id, Called::failed(libc::EINVAL as u32));
        }
        match self.start_deputy(&call) {
            Ok((process, report, registration)) => {
                let due = Instant::now() + LONGEST;
                let key = registration.key();
                self.sources.insert(key, Source::Deputy);
                let deputy = Deputy { daemon, request_id, call, attempt, process, report, registration, due };
                self.deputies.insert(key, deputy);
            }
            Err(error) => {
                let errno = error.raw_os_error().unwrap_or(libc::EIO);
                self.answer_call(daemon, request_id, Called::failed(errno as u32));
            }
        }
    }

    fn start_deputy(&mut self, call: &Call) -> io::Result<(OwnedFd, OwnedFd, Registration)> {
        let (report, answer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
        let mut registration = self.poller.register();
        self.poller.watch(&mut registration, &report, Ready::READ)?;
        self.cursor.tidy();
        let pid = deputy::start(call, answer.as_fd())?;
        // It is our unreaped child, so the pid cannot have been reused.
        Ok((native::pidfd_open(pid)?, report, registration))
    }

    /// Handles a helper's report or death.
    pub(super) fn hear_deputy(&mut self, key: Key) {
        let Some(mut deputy) = self.deputies.remove(&key) else { return };
        self.sources.remove(&key);
        let _ = self.poller.watch(&mut deputy.registration, &deputy.report, Ready::default());
        let mut report = [0; REPORT_BYTES];
        // The helper's single write is smaller than the pipe, so one read gets it all.
        let length = rustix::io::read(&deputy.report, &mut report[..]).unwrap_or(0);
        // It may have been stopped between its report and its exit.
        signal::kill(deputy.process.as_fd());
        match deputy::decode(&report[..length]) {
            Some(called) => {
                deputy.call.id.iter().for_each(|id| self.answered.remember(id, &called));
                self.answer_call(deputy.daemon, deputy.request_id, called);
            }
            None => self.depute(deputy.daemon, deputy.request_id, deputy.call, deputy.attempt + 1),
        }
    }

    /// Kills overdue helpers; end of file on their pipes follows.
    pub(super) fn end_overdue_deputies(&mut self, now: Instant) {
        for deputy in self.deputies.values().filter(|deputy| deputy.due <= now) {
            signal::kill(deputy.process.as_fd());
        }
    }

    fn answer_call(&mut self, daemon: Key, request_id: u64, called: Called) {
        let answer = FromInit { task: None, request_id, report: Some(Report::Called(called)) };
        if let Some(daemon) = self.daemons.get_mut(&daemon) {
            daemon.connection.send(&answer);
        }
    }
}
