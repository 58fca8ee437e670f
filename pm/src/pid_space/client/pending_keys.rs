//! Watches the terminal, without reading it, for a pipeline member that has not asked for it yet.
//!
//! A task asks for the terminal by reading it. But `read -t` and many other programs first wait in select(2). So while
//! typed input waits here, the runner makes the task's terminal readable too. A task that then reads it gets the
//! terminal, and the input. If it does not, the input stays for the local pipeline members and the shell.

use super::PollEntry;
use super::terminal::has_foreground;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

/// How long new input is left to a local reader, such as less(1), before the runner is told of it.
const FIRST_CHECK: Duration = Duration::from_millis(10);
/// How often waiting input is checked; no event tells that another process has read it.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Whether typed input waits on our terminal.
#[derive(Debug)]
pub(super) struct PendingKeys {
    terminal: BorrowedFd<'static>,
    /// When to check the terminal. It is not polled meanwhile, because it would be ready all the time.
    check: Option<Instant>,
    is_announced: bool,
}

impl PendingKeys {
    pub fn new(terminal: BorrowedFd<'static>) -> PendingKeys {
        PendingKeys { terminal, check: None, is_announced: false }
    }

    pub fn watch(&self) -> Option<PollEntry<'static>> {
        self.check.is_none().then(|| PollEntry::new(self.terminal, PollFlags::IN))
    }

    pub fn timeout(&self) -> Option<Duration> {
        self.check.map(|at| at.saturating_duration_since(Instant::now()))
    }

    /// Handles a round of events. Returns whether input waits, if the runner must be told. That is repeated while it
    /// does, because the runner forgets it when another task of the session starts.
    pub fn update(&mut self, ready: &[i32]) -> Option<bool> {
        let now = Instant::now();
        if ready.contains(&self.terminal.as_raw_fd()) {
            self.check.get_or_insert(now + FIRST_CHECK);
        }
        self.check.take_if(|at| *at <= now)?;
        let mut fds = [PollFd::from_borrowed_fd(self.terminal, PollFlags::IN)];
        if poll(&mut fds, Some(&Timespec::default())) != Ok(0) {
            self.check = Some(now + CHECK_INTERVAL);
        }
        // The background counts too, as it does for a local select(2). We are there if we are a remote member ourselves.
        let waits = fds[0].revents() == PollFlags::IN && has_foreground(self.terminal).is_some();
        let was_announced = std::mem::replace(&mut self.is_announced, waits);
        (waits || was_announced).then_some(waits)
    }
}
