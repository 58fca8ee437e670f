//! This process's stdout and stderr, and its terminal, as the places where tasks' output goes.

use super::line_feed::LineFeedTranslator;
use super::{OutputQueue, PendingAck, PollEntry, TaskClient};
use crate::sys::null;
use crate::wire::{STDERR, STDOUT, TERMINAL};
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::stdio::{dup2_stderr, dup2_stdout, stderr, stdout};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The stream number that each output queue carries.
const STREAMS: [u32; 3] = [STDOUT, STDERR, TERMINAL];

/// A command's output queues.
#[derive(Debug)]
pub struct OutputQueues {
    /// The queues for stdout, stderr and, if the task uses it for only some streams, the terminal.
    queues: Vec<OutputQueue<BorrowedFd<'static>>>,
    closed: [bool; 2],
    /// The stream whose line feeds are translated, because it goes to a terminal that keeps its normal output modes.
    feed: Option<(u32, LineFeedTranslator)>,
}

impl OutputQueues {
    /// Our own stdout and stderr.
    pub fn here() -> OutputQueues {
        OutputQueues {
            queues: vec![OutputQueue::new(stdout()), OutputQueue::new(stderr())],
            closed: [false; 2],
            feed: None,
        }
    }

    /// Our stdout, stderr and controlling terminal. `shared`: the terminal keeps its output modes, because other processes use it.
    pub(super) fn with_terminal(terminal: BorrowedFd<'static>, shared: bool) -> OutputQueues {
        let mut outputs = OutputQueues::here();
        outputs.queues.push(OutputQueue::new(terminal));
        if shared {
            outputs.share(TERMINAL);
        }
        outputs
    }

    /// Translates this stream for a terminal that keeps its normal output modes for other processes.
    pub(super) fn share(&mut self, stream: u32) {
        self.feed = Some((stream, LineFeedTranslator::default()));
    }

    /// Queues output of a stream: what is neither [`STDERR`] nor the terminal's goes to stdout.
    pub fn push(&mut self, stream: u32, data: Bytes, credit: Option<PendingAck>) {
        let place = STREAMS.iter().position(|known| *known == stream).unwrap_or(0);
        match &mut self.feed {
            Some((shared, feed)) if *shared == stream => {
                self.queues[place].push(feed.translate(&data).into(), credit)
            }
            _ => self.queues[place].push(data, credit),
        }
    }

    /// Queues a line of our own for stderr.
    pub fn say(&mut self, line: &str) {
        self.push(STDERR, format!("{line}\n").into(), None);
    }

    /// Reports lost output to the user. Returns false for EPIPE, which is no loss.
    pub fn tell_lost(&mut self, error: &std::io::Error, what: &str) -> bool {
        let is_lost = error.kind() != std::io::ErrorKind::BrokenPipe;
        if is_lost {
            self.say(&format!("{what}: {error}"));
        }
        is_lost
    }

    /// Gives the stream's reader end of file, and discards later writes.
    pub fn close(&mut self, stream: u32) {
        if std::mem::replace(&mut self.closed[usize::from(stream == STDERR)], true) {
            return;
        }
        let Ok(nowhere) = null::open(STDOUT) else { return };
        let _ = if stream == STDERR { dup2_stderr(nowhere) } else { dup2_stdout(nowhere) };
    }

    /// True while something waits to be written.
    pub fn is_waiting(&self) -> bool {
        self.queues.iter().any(OutputQueue::is_waiting)
    }

    /// True while something waits to be written to stderr.
    #[doc(hidden)]
    pub fn is_stderr_waiting(&self) -> bool {
        self.queues[1].is_waiting()
    }

    /// The streams whose descriptors can no longer be written.
    pub fn broken(&self) -> impl Iterator<Item = u32> {
        let streams = STREAMS.into_iter().zip(&self.queues);
        streams.filter(|(_, queue)| queue.is_broken()).map(|(stream, _)| stream)
    }

    /// Adds poll entries for the descriptors that have queued output.
    pub fn watch<'a>(&'a self, watches: &mut Vec<PollEntry<'a>>) {
        let waiting = self.queues.iter().filter(|queue| queue.is_waiting());
        watches.extend(waiting.map(|queue| PollEntry::new(queue.fd(), PollFlags::OUT)));
    }

    /// Adds poll entries that are ready when stdout or stderr has lost its reader.
    pub(super) fn watch_readers<'a>(&'a self, watches: &mut Vec<PollEntry<'a>>) {
        watches.extend(self.unclosed().map(|(_, fd)| PollEntry::new(fd, PollFlags::empty())));
    }

    /// Closes stdout and stderr if they have lost their readers, and returns the streams that it closed.
    pub(super) fn close_unread(&mut self) -> Vec<u32> {
        let is_unread = |(_, fd): &(u32, BorrowedFd<'_>)| {
            poll(&mut [PollFd::new(fd, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
        };
        let unread: Vec<u32> = self.unclosed().filter(is_unread).map(|(stream, _)| stream).collect();
        unread.iter().for_each(|stream| self.close(*stream));
        unread
    }

    fn unclosed(&self) -> impl Iterator<Item = (u32, BorrowedFd<'_>)> {
        let streams = STREAMS.into_iter().zip(&self.queues).zip(self.closed);
        streams.filter(|(_, is_closed)| !is_closed).map(|((stream, queue), _)| (stream, queue.fd()))
    }

    /// Writes to the descriptors in `ready`, and acknowledges what is written.
    ///
    /// # Errors
    /// A descriptor is broken (EPIPE, ENOSPC, ...). Reported once, with its stream; later output for it is dropped.
    pub fn write(&mut self, ready: &[i32], tasks: &mut TaskClient) -> Result<(), (u32, std::io::Error)> {
        let mut outcome = Ok(());
        for (stream, queue) in STREAMS.into_iter().zip(&mut self.queues) {
            if ready.contains(&queue.fd().as_raw_fd()) {
                outcome = outcome.and(queue.write().map_err(|error| (stream, error)));
            }
            for credit in queue.take_credits() {
                tasks.written(credit.index, credit.stream, credit.bytes);
            }
        }
        outcome
    }
}
