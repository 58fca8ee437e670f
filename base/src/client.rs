//! A blocking client of a named service on a daemon's socket. It needs no runtime, and never raises SIGPIPE.

use crate::{FrameReader, ServiceHello, encode_frame};
use prost::Message;
use rustix::net::SendFlags;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to one service. A daemon that lacks or refuses the service replies with the reason in protobuf field 1.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    reader: FrameReader,
}

impl Client {
    /// Connects to `service`, and will wait 30 s for each reply.
    ///
    /// # Errors
    /// No daemon listens at `socket`.
    pub fn open(socket: &Path, service: &str) -> io::Result<Client> {
        let client = Client::greet(UnixStream::connect(socket)?, service, 1)?;
        client.set_timeout(Some(REPLY_TIMEOUT))?;
        Ok(client)
    }

    /// Names the service, and the version of its protocol, on a new connection.
    ///
    /// # Errors
    /// The connection broke.
    pub fn greet(stream: UnixStream, service: &str, version: u32) -> io::Result<Client> {
        let mut client = Client { stream, reader: FrameReader::default() };
        client.send(&ServiceHello { service: service.into(), version })?;
        Ok(client)
    }

    /// How long a read waits before it fails with `WouldBlock`; `None`: without limit.
    ///
    /// # Errors
    /// The timeout is zero.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.stream.set_read_timeout(timeout)
    }

    /// Sends a request and waits for its reply.
    ///
    /// # Errors
    /// As [`Client::receive`].
    pub fn call<Reply: Message + Default>(&mut self, request: &impl Message) -> io::Result<Reply> {
        self.send(request)?;
        self.receive()
    }

    /// Sends one message.
    ///
    /// # Errors
    /// The connection broke.
    pub fn send(&mut self, message: &impl Message) -> io::Result<()> {
        let frame = encode_frame(message);
        let mut rest = &frame[..];
        while !rest.is_empty() {
            let send = || rustix::net::send(&self.stream, rest, SendFlags::NOSIGNAL);
            rest = &rest[rustix::io::retry_on_intr(send)?..];
        }
        Ok(())
    }

    /// Waits for one message, whatever signals arrive.
    ///
    /// # Errors
    /// The connection broke or ended, the timeout passed, or the frame is malformed.
    pub fn receive<M: Message + Default>(&mut self) -> io::Result<M> {
        loop {
            match self.receive_interruptibly() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    /// As [`Client::receive`], but a signal interrupts the wait. The call can then be repeated.
    ///
    /// # Errors
    /// As [`Client::receive`], or `Interrupted`.
    pub fn receive_interruptibly<M: Message + Default>(&mut self) -> io::Result<M> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(message) = self.buffered()? {
                return Ok(message);
            }
            match self.stream.read(&mut buffer)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => self.reader.push(&buffer[..length]),
            }
        }
    }

    /// Returns the next message if it is already buffered, without reading the socket.
    ///
    /// # Errors
    /// It is malformed; the error holds a [`crate::FrameError`].
    pub fn buffered<M: Message + Default>(&mut self) -> io::Result<Option<M>> {
        self.reader.next().map_err(io::Error::other)
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}
