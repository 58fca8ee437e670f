//! Pipe helpers: polling and resizing. Busy pipes are enlarged, because a full pipe costs a context switch and each
//! chunk a message.

use crate::wire::FlowWindow;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use std::time::Duration;

/// The default pipe capacity, pipe(7). A transfer of this size indicates a bulk stream.
pub(crate) const USUAL_BYTES: usize = 64 << 10;

/// The capacity of a pipe shrunk by `narrow` (PIPE_BUF).
pub(crate) const PEEK_BYTES: usize = 4 << 10;

/// The most unacknowledged input that a client sends while it only peeks at a shared source. A runner that receives
/// more knows that the client has begun to read ahead.
pub(crate) const SHARED_BYTES: usize = 64 << 10;

/// How often the writer of shared input looks how much of a batch has been read.
pub(crate) const READ_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Shrinks the pipe to one chunk, so that it becomes writable only when fully read. False on failure.
pub(crate) fn narrow(end: impl AsFd) -> bool {
    // The kernel rounds to one page, which holds one chunk of any length.
    fcntl_setpipe_size(end, PEEK_BYTES).is_ok()
}

/// Resizes an empty pipe so that `bytes` fill it, if they are a page or more. It then becomes writable at the next read.
pub(crate) fn fit(end: impl AsFd, bytes: usize) {
    // The kernel would round the size up to a power of two.
    let _ = fcntl_setpipe_size(end, 1 << bytes.max(PEEK_BYTES).ilog2());
}

/// True if the pipe has no writer and holds exactly `length` bytes.
pub(crate) fn ends_after(end: BorrowedFd<'_>, length: usize) -> bool {
    let mut fds = [PollFd::new(&end, PollFlags::IN)];
    let is_left =
        poll(&mut fds, Some(&Timespec::default())).is_ok() && fds[0].revents().contains(PollFlags::HUP);
    is_left && rustix::io::ioctl_fionread(end) == Ok(length as u64)
}

/// True if a write to `end` would fail, because the other end is closed.
pub(crate) fn has_no_reader(end: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(&end, PollFlags::empty())];
    poll(&mut fds, Some(&Timespec::default())).is_ok() && fds[0].revents().contains(PollFlags::ERR)
}

/// True if a write to `end` would wait.
fn is_full(end: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(&end, PollFlags::OUT)], Some(&Timespec::default())) == Ok(0)
}

/// The number of bytes that the pipe is sure to accept without blocking; its full capacity only if it is empty.
///
/// # Errors
/// `AGAIN`: it is full. Another stream may have filled it since it was polled.
pub(crate) fn room(end: BorrowedFd<'_>) -> Result<usize, Errno> {
    match (fcntl_getpipe_size(end), rustix::io::ioctl_fionread(end)) {
        (Ok(holds), Ok(0)) => Ok(holds),
        _ if is_full(end) => Err(Errno::AGAIN),
        _ => Ok(rustix::pipe::PIPE_BUF),
    }
}

/// Restores the pipe's default capacity.
pub(crate) fn widen(end: impl AsFd) {
    let _ = fcntl_setpipe_size(end, USUAL_BYTES);
}

/// Enlarges the pipe to hold one batch of `window`. False if the user has too many large pipes, or `end` is not a pipe.
pub(crate) fn enlarge(end: impl AsFd, window: FlowWindow) -> bool {
    let end = end.as_fd();
    fcntl_getpipe_size(end)
        .is_ok_and(|bytes| bytes >= window.batch || fcntl_setpipe_size(end, window.batch).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrow_pipe_is_writable_again_when_all_was_read() {
        let (read, write) = rustix::pipe::pipe().unwrap();
        assert!(narrow(&write));
        let is_writable = || !is_full(write.as_fd());
        rustix::io::write(&write, b"piece").unwrap();
        for taken in [2, 3] {
            assert!(!is_writable());
            assert_eq!(rustix::io::read(&read, &mut vec![0; taken][..]).unwrap(), taken);
        }
        assert!(is_writable());
    }

    #[test]
    fn a_pipe_grows_and_never_shrinks_and_nothing_else_grows() {
        let (read, write) = rustix::pipe::pipe().unwrap();
        assert!(enlarge(&write, FlowWindow::WIDE) && enlarge(&read, FlowWindow::NARROW));
        let much = vec![0; FlowWindow::WIDE.batch];
        assert_eq!(rustix::io::write(&write, &much).unwrap(), much.len());
        assert!(!enlarge(std::fs::File::open("/dev/null").unwrap(), FlowWindow::NARROW));
    }
}
