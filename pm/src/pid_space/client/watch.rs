//! Descriptors that a command waits for beside the connection of its tasks.

use rustix::event::PollFlags;
use std::os::fd::BorrowedFd;

/// A descriptor that [`TaskClient::wait`](super::TaskClient::wait) shall watch beside its own.
#[derive(Debug)]
pub struct PollEntry<'a> {
    /// The descriptor.
    pub fd: BorrowedFd<'a>,
    /// The poll events to wait for.
    pub wanted: PollFlags,
    /// The events that occurred, filled in by the wait.
    pub ready: PollFlags,
}

impl<'a> PollEntry<'a> {
    /// Waits for `wanted` (or an error) on `fd`.
    pub fn new(fd: BorrowedFd<'a>, wanted: PollFlags) -> PollEntry<'a> {
        PollEntry { fd, wanted, ready: PollFlags::empty() }
    }

    /// True if it is worth reading or writing the descriptor now: ready, at its end, or broken.
    pub fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }
}
