//! A queue in front of a descriptor that output is written to.
//!
//! Invariant: an acknowledgement (`PendingAck`) is released when, and only when, every byte queued before it is written (or the descriptor is
//! broken and the bytes have nowhere to go). So what waits here is bounded by the windows of the streams it comes from.

use crate::sys::{null, pipe};
use crate::wire::FlowWindow;
use base::Rope;
use bytes::Bytes;
use rustix::fs::{FileType, fstat};
use rustix::io::{Errno, ReadWriteFlags, pwritev2, write, writev};
use rustix::net::{SendFlags, send};
use rustix::pipe::PIPE_BUF;
use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};

/// Bytes of a task's stream to acknowledge once they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingAck {
    /// The task.
    pub index: u32,
    /// The stream.
    pub stream: u32,
    /// The number of bytes to acknowledge.
    pub bytes: usize,
}

/// Output on its way to a descriptor.
#[derive(Debug)]
pub struct OutputQueue<Fd> {
    fd: Fd,
    kind: FileType,
    queue: Rope,
    /// Total bytes ever queued; an acknowledgement is due when the queue's front has passed its position.
    queued: u64,
    credits: VecDeque<(u64, PendingAck)>,
    broken: bool,
}

impl<Fd: AsFd> OutputQueue<Fd> {
    /// An empty queue in front of `fd`.
    pub fn new(fd: Fd) -> OutputQueue<Fd> {
        let kind = fstat(&fd).map_or(FileType::Unknown, |stat| FileType::from_raw_mode(stat.st_mode));
        OutputQueue { fd, kind, queue: Rope::default(), queued: 0, credits: VecDeque::new(), broken: false }
    }

    /// Queues `data`. The acknowledgement `credit` becomes due once `data` has been written.
    pub fn push(&mut self, data: Bytes, credit: Option<PendingAck>) {
        if !self.broken {
            self.queued += data.len() as u64;
            self.queue.push(data);
        }
        self.credits.extend(credit.map(|credit| (self.queued, credit)));
    }

    /// True while output is queued: call [`OutputQueue::write`] when the descriptor is writable.
    pub fn is_waiting(&self) -> bool {
        !self.queue.is_empty()
    }

    /// True after a write to the descriptor has failed.
    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// Writes as much of the queue as the descriptor takes now.
    ///
    /// # Errors
    /// The descriptor is broken (EPIPE, ENOSPC, ...). Reported once; later data is dropped but still acknowledged.
    pub fn write(&mut self) -> std::io::Result<()> {
        if self.queue.is_empty() {
            return Ok(());
        }
        match self.write_some() {
            Ok(written) => {
                self.queue.advance(written);
                Ok(())
            }
            Err(Errno::AGAIN | Errno::INTR) => Ok(()),
            Err(error) => {
                self.broken = true;
                self.queue = Rope::default();
                Err(error.into())
            }
        }
    }

    /// Writes without blocking. The descriptor is shared with other processes, so it cannot be made nonblocking. Any descriptor
    /// that polls as writable takes PIPE_BUF bytes; how much more depends on its file type.
    fn write_some(&self) -> Result<usize, Errno> {
        let (fd, front) = (self.fd(), self.queue.front());
        let at_most = |bytes: usize| write(fd, &front[..front.len().min(bytes)]);
        match self.kind {
            FileType::RegularFile | FileType::BlockDevice => at_most(FlowWindow::WIDE.piece),
            FileType::Socket => match send(fd, front, SendFlags::DONTWAIT) {
                // The descriptor is a datagram socket, or has been replaced by /dev/null.
                Err(Errno::MSGSIZE | Errno::NOTSOCK) => at_most(PIPE_BUF),
                sent => sent,
            },
            FileType::Fifo => {
                if front.len() >= pipe::USUAL_BYTES {
                    // Enlarge only to the narrow window: all of a user's pipes share 64 MiB, see pipe(7).
                    pipe::enlarge(fd, FlowWindow::NARROW);
                }
                // Offset -1 makes pwritev2 behave like writev(2).
                match pwritev2(fd, &self.queue.slices(), u64::MAX, ReadWriteFlags::NOWAIT) {
                    // RWF_NOWAIT is unsupported on named pipes, and on all pipes before Linux 6.4.
                    Err(Errno::OPNOTSUPP) => pipe::room(fd).and_then(at_most),
                    written => written,
                }
            }
            _ if front.len() > PIPE_BUF && null::is_null(fd) => writev(fd, &self.queue.slices()),
            _ => at_most(PIPE_BUF),
        }
    }

    /// Takes the acknowledgements whose bytes have been written, for the caller to send.
    pub fn take_credits(&mut self) -> Vec<PendingAck> {
        let done = self.queued - self.queue.len() as u64;
        let due = self.credits.iter().take_while(|(position, _)| self.broken || *position <= done).count();
        self.credits.drain(..due).map(|(_, credit)| credit).collect()
    }

    /// The output descriptor, for polling.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn credits_come_back_when_their_bytes_are_written() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let holds = rustix::pipe::fcntl_setpipe_size(&writer, PIPE_BUF).unwrap();
        let mut queue = OutputQueue::new(writer);
        let credit = PendingAck { index: 1, stream: 1, bytes: holds + 900 };
        queue.push(vec![7; credit.bytes].into(), Some(credit));
        queue.write().unwrap();
        assert!(queue.is_waiting());
        assert_eq!(queue.take_credits(), []);
        reader.read_exact(&mut vec![0; holds]).unwrap();
        queue.write().unwrap();
        assert_eq!(queue.take_credits(), [credit]);
        drop(queue);
        let mut all = Vec::new();
        reader.read_to_end(&mut all).unwrap();
        assert_eq!(all.len(), 900);
    }

    #[test]
    fn pipes_and_sockets_are_filled_at_once_and_never_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &name, 0o600.into()).unwrap();
        let named = std::fs::File::options().read(true).write(true).open(name).unwrap();
        let (pipe, socket) = (std::io::pipe().unwrap(), std::os::unix::net::UnixStream::pair().unwrap());
        for fd in [pipe.1.as_fd(), named.as_fd(), socket.1.as_fd()] {
            let mut queue = OutputQueue::new(fd);
            queue.push(vec![0; 64 << 20].into(), None);
            queue.write().unwrap();
            assert!(queue.is_waiting());
            assert!(queue.queued as usize - queue.queue.len() >= pipe::USUAL_BYTES, "{fd:?}");
            let mut other = OutputQueue::new(fd);
            other.push(vec![0; PIPE_BUF].into(), None);
            other.write().unwrap();
            assert!(other.is_waiting(), "{fd:?}");
        }
    }

    #[test]
    fn a_broken_pipe_is_told_once_and_drops_the_rest() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut queue = OutputQueue::new(writer);
        let credit = PendingAck { index: 0, stream: 1, bytes: 1 };
        queue.push(Bytes::from_static(b"x"), Some(credit));
        assert_eq!(queue.write().unwrap_err().kind(), std::io::ErrorKind::BrokenPipe);
        queue.push(Bytes::from_static(b"y"), Some(credit));
        assert!(!queue.is_waiting());
        assert_eq!(queue.take_credits(), [credit, credit]);
        queue.write().unwrap();
    }
}
