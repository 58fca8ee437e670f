//! A non-blocking, framed connection to a daemon or mover. The first frame sent may carry descriptors.

use crate::sys::socket::enlarge_send_buffer;
use crate::wire::init::FromInit;
use base::{FrameError, FrameReader, Rope, push_frame};
use prost::Message;
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::SendFlags;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Queued bytes beyond which the daemon counts as hung.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Queued bytes beyond which task output stays in its stream's window.
const QUEUE_BYTES_FULL: usize = 1 << 20;

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The daemon closed the connection, or died.
    #[error("the daemon closed its connection")]
    Closed,
    /// The daemon does not read.
    #[error("a daemon left {QUEUE_BYTES_MAX} bytes unread")]
    Hung,
    /// The socket failed.
    #[error("the daemon's connection failed: {0}")]
    Io(#[from] io::Error),
    /// A malformed frame arrived.
    #[error("a daemon sent a malformed message: {0}")]
    Frame(#[from] FrameError),
}

#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    reader: FrameReader,
    waiting: Rope,
    attached: Vec<OwnedFd>,
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Connection {
    /// Wraps a connected socket.
    ///
    /// # Errors
    /// The socket cannot be made nonblocking.
    pub fn new(stream: UnixStream) -> io::Result<Connection> {
        stream.set_nonblocking(true)?;
        enlarge_send_buffer(&stream);
        Ok(Connection {
            stream,
            reader: FrameReader::default(),
            waiting: Rope::default(),
            attached: Vec::new(),
        })
    }

    /// Returns all complete messages received.
    ///
    /// # Errors
    /// `ConnectionError`, even if messages preceded the close: the daemon is gone and needs no reply.
    pub fn receive<M: Message + Default>(&mut self) -> Result<Vec<M>, ConnectionError> {
        match self.reader.fill(|buffer| rustix::io::read(&self.stream, spare_capacity(buffer))) {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(io::Error::from(error).into()),
        }
        let mut messages = Vec::new();
        while let Some(message) = self.reader.next()? {
            messages.push(message);
        }
        Ok(messages)
    }

    /// Puts the first message, with descriptors, in the queue.
    pub fn welcome(&mut self, message: &FromInit, descriptors: Vec<OwnedFd>) {
        self.attached = descriptors;
        self.send(message);
    }

    /// Puts a message in the queue.
    pub fn send(&mut self, message: &impl Message) {
        push_frame(&mut self.waiting, message);
    }

    /// True while output of tasks may be added to the queue.
    pub fn has_room(&self) -> bool {
        self.waiting.len() < QUEUE_BYTES_FULL
    }

    /// True while something waits to be written.
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Writes as much as the socket takes.
    ///
    /// # Errors
    /// The connection failed, or too much is queued.
    pub fn flush(&mut self) -> Result<(), ConnectionError> {
        while !self.waiting.is_empty() {
            match self.write_some() {
                Ok(n) => {
                    self.waiting.advance(n);
                    self.attached.clear();
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        if self.waiting.len() > QUEUE_BYTES_MAX { Err(ConnectionError::Hung) } else { Ok(()) }
    }

    fn write_some(&self) -> io::Result<usize> {
        let (slices, attached) =
            (self.waiting.slices(), Vec::from_iter(self.attached.iter().map(AsFd::as_fd)));
        Ok(base::descriptors::send_vectored(
            self.stream.as_fd(),
            &slices,
            &attached,
            None,
            SendFlags::DONTWAIT,
        )?)
    }
}
