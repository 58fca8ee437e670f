//! One connection to the `ssid` of this node: frames in and out, never blocking.

use super::Error;
use crate::sys::socket::enlarge_send_buffer;
use crate::wire::client::{ToClient, ToDaemon};
use base::{FrameError, FrameReader, Rope, ServiceHello, push_frame};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, sendmsg};
use std::io::ErrorKind;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The service name in the admin socket's hello.
pub(crate) const SERVICE: &str = "tasks";
/// The client protocol version.
pub(crate) const VERSION: u32 = 1;

/// Larger than a task's first event, which at worst is a failure with the program's path.
const PEEK_BYTES: usize = 16 << 10;

/// An open connection to `ssid`, with the service hello already queued.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: UnixStream,
    outgoing: Rope,
    frames: FrameReader,
}

/// Why a connection cannot be used any more.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("it closed the connection")]
    Closed,
    #[error("its first message is too long")]
    LongFirstMessage,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Protocol(#[from] super::session::Violation),
    #[error(transparent)]
    System(#[from] std::io::Error),
}

/// The result of a read.
pub(crate) enum ReadResult {
    /// The messages that were read, perhaps none.
    Messages(Vec<ToClient>),
    /// The daemon closed the connection: its last messages, and the reason.
    Closed(Vec<ToClient>, LinkError),
}

/// Why a connection attempt failed.
pub(crate) enum ConnectError {
    /// No daemon is listening now; a retry may succeed.
    Absent(std::io::Error),
    /// A permanent error: a retry would not help.
    Final(Error),
}

impl Connection {
    /// Connects and queues the service hello.
    pub(crate) fn open(path: &Path) -> Result<Connection, ConnectError> {
        let stream = UnixStream::connect(path).map_err(|source| match source.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::WouldBlock => {
                ConnectError::Absent(source)
            }
            _ => ConnectError::Final(Error::Connect { path: path.to_owned(), source }),
        })?;
        stream
            .set_nonblocking(true)
            .map_err(|source| ConnectError::Final(Error::Connect { path: path.to_owned(), source }))?;
        enlarge_send_buffer(&stream);
        let hello = ServiceHello { service: SERVICE.to_owned(), version: VERSION };
        let mut outgoing = Rope::default();
        push_frame(&mut outgoing, &hello);
        Ok(Connection { stream, outgoing, frames: FrameReader::default() })
    }

    /// Wraps a connection inherited over exec, from which nothing has been read.
    pub(crate) fn taken_over(socket: OwnedFd) -> Connection {
        // Close-on-exec was cleared only so that the socket would survive the last exec.
        let _ = fcntl_setfd(&socket, FdFlags::CLOEXEC);
        Connection { stream: socket.into(), outgoing: Rope::default(), frames: FrameReader::default() }
    }

    /// Peeks at the first waiting message.
    ///
    /// # Errors
    /// Why the connection is unusable.
    pub(crate) fn peek(&self) -> Result<Option<ToClient>, LinkError> {
        let mut seen = vec![0; PEEK_BYTES];
        let length = match recv(&self.stream, &mut seen[..], RecvFlags::PEEK) {
            Ok((_, 0)) => return Err(LinkError::Closed),
            Ok((_, length)) => length,
            Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
            Err(error) => return Err(LinkError::System(error.into())),
        };
        let mut frames = FrameReader::default();
        frames.push(&seen[..length]);
        let first = frames.next()?;
        match first {
            None if length == PEEK_BYTES => Err(LinkError::LongFirstMessage),
            first => Ok(first),
        }
    }

    /// Queues a message.
    pub(crate) fn send(&mut self, message: &ToDaemon) {
        push_frame(&mut self.outgoing, message);
    }

    /// True while bytes wait to be written.
    pub(crate) fn has_outgoing(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Drops the queued bytes, which another process with the same connection will send.
    pub(crate) fn leave_outgoing(&mut self) {
        self.outgoing = Rope::default();
    }

    /// True if the daemon has closed the connection, even if unread data remains.
    pub(crate) fn is_hung_up(&self) -> bool {
        let mut fds = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        poll(&mut fds, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Writes as much as the socket takes.
    ///
    /// # Errors
    /// The connection is broken.
    pub(crate) fn flush(&mut self) -> std::io::Result<()> {
        while !self.outgoing.is_empty() {
            let slices = self.outgoing.slices();
            // SIGPIPE would kill a C program.
            match sendmsg(&self.stream, &slices, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL) {
                Ok(n) => self.outgoing.advance(n),
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads the available messages without blocking.
    pub(crate) fn receive(&mut self) -> ReadResult {
        let mut messages = Vec::new();
        // Bound the reads, so that the caller's other descriptors are not starved.
        for _ in 0..16 {
            let read = self.frames.fill(|buffer| rustix::io::read(&self.stream, spare_capacity(buffer)));
            let is_all = !self.frames.is_full();
            match read {
                Ok(0) => return ReadResult::Closed(messages, LinkError::Closed),
                Ok(_) => {
                    if let Err(why) = self.decode(&mut messages) {
                        return ReadResult::Closed(messages, why);
                    }
                    if is_all {
                        break;
                    }
                }
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(error) => return ReadResult::Closed(messages, LinkError::System(error.into())),
            }
        }
        ReadResult::Messages(messages)
    }

    fn decode(&mut self, messages: &mut Vec<ToClient>) -> Result<(), LinkError> {
        while let Some(message) = self.frames.next()? {
            messages.push(message);
        }
        Ok(())
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}
