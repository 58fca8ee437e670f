//! The TCP provider: a link over one authenticated connection.
//!
//! ```text
//!  frames -> outbox: records (encrypted or plain) -> socket -> inbox: records -> frames, or straight into a region
//! ```
//!
//! Owns a connected stream socket and its buffers. Invariant: the other end receives the pushed frames whole, in order and once,
//! or the link fails at both ends.

pub(crate) mod cipher;
mod inbox;
mod outbox;
pub mod record;
mod send_buffer;
mod sys;
#[cfg(test)]
mod tests;
mod tuning;

pub use cipher::KEY_BYTES;
pub use outbox::ROOM_BYTES;
pub use tuning::tune;

use crate::provider::{Frame, FrameSink, Link, LinkError, Provider, TrafficCounters};
use crate::reactor::{Reactor, Token};
use crate::region::Memory;
use cipher::{Decryptor, Encryptor};
use inbox::ReceiveState;
use outbox::SendState;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// The most bytes that one [`Link::receive`] reads; its last system call may exceed this.
const RECEIVE_BYTES_MAX: usize = 256 << 10;

/// How a connection's bytes are protected after the handshake.
pub enum Protection {
    /// Every record is encrypted and authenticated, with a key for each direction.
    Sealed {
        /// Encrypts outgoing records.
        send: [u8; KEY_BYTES],
        /// Decrypts incoming records.
        receive: [u8; KEY_BYTES],
    },
    /// No protection: the ends are authenticated, and the network is trusted.
    Plain,
}

/// A link over a connected stream.
pub struct TcpLink {
    socket: OwnedFd,
    token: Token,
    outbox: SendState,
    inbox: ReceiveState,
    traffic: TrafficCounters,
    /// Bytes read beyond the handshake have not been processed yet.
    early: bool,
    has_lent: bool,
    error: Option<LinkError>,
}

impl TcpLink {
    /// A link over a stream whose handshake is complete; `early` is what was read beyond it. The reactor reports it under
    /// `token`.
    ///
    /// # Errors
    /// The stream cannot be registered with the reactor.
    pub fn new(
        socket: OwnedFd,
        token: Token,
        reactor: &mut Reactor,
        protection: Protection,
        early: Vec<u8>,
    ) -> io::Result<TcpLink> {
        tuning::fit_send_buffer(&socket);
        rustix::io::ioctl_fionbio(&socket, true)?;
        reactor.watch_stream(&socket, token)?;
        let (sealer, opener) = match protection {
            Protection::Sealed { send, receive } => {
                (Some(Encryptor::new(&send)), Some(Decryptor::new(&receive)))
            }
            Protection::Plain => (None, None),
        };
        Ok(TcpLink {
            socket,
            token,
            outbox: SendState::new(sealer, reactor.buffers().clone()),
            inbox: ReceiveState::new(opener, &early, reactor.buffers()),
            traffic: TrafficCounters::default(),
            early: !early.is_empty(),
            has_lent: false,
            error: None,
        })
    }

    /// As [`Link::forsake`], but identifies the region by its memory instead of its number.
    pub fn forsake_memory(&mut self, memory: &Arc<Memory>) {
        self.inbox.discard_piece(|_, place| Arc::ptr_eq(place, memory));
    }

    fn send_all(&mut self) -> Result<(), LinkError> {
        self.outbox.end();
        loop {
            let gather = self.outbox.gather();
            let bytes = gather.bytes();
            if bytes == 0 {
                return Ok(());
            }
            // A small buffer keeps copies in the processor's cache. With lent pages it only costs wake-ups.
            if gather.lends() && !std::mem::replace(&mut self.has_lent, true) {
                sys::unlock_send_buffer(self.socket.as_fd());
            }
            match sys::send(self.socket.as_fd(), &gather) {
                Ok(sent) => {
                    self.traffic.bytes_sent += sent as u64;
                    self.outbox.advance(sent);
                    if sent < bytes {
                        self.outbox.block();
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.outbox.block();
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn receive_all(
        &mut self,
        reactor: &Reactor,
        sink: &mut dyn FrameSink,
        most: usize,
    ) -> Result<bool, LinkError> {
        self.inbox.deliver(sink)?;
        let mut left = most;
        while left > 0 {
            let filled = match self.inbox.fill(self.socket.as_fd(), reactor.buffers()) {
                Ok(filled) => filled,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            if filled.bytes == 0 {
                return Err(closed().into());
            }
            self.traffic.bytes_received += filled.bytes as u64;
            left = left.saturating_sub(filled.bytes);
            self.inbox.deliver(sink)?;
            // Edge-triggered epoll reports a hang-up only once, so after one keep reading until EOF.
            if filled.drained && !reactor.hung_up(self.token) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores an error, so that later calls fail too.
    fn remember_error<T>(&mut self, result: Result<T, LinkError>) -> Result<T, LinkError> {
        if let Err(error) = &result {
            self.error = Some(error.clone());
        }
        result
    }
}

/// The error of a link whose other end is gone.
fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the other end closed the connection")
}

impl Link for TcpLink {
    fn provider(&self) -> Provider {
        Provider::Tcp
    }

    fn is_unheard(&self, timeout: Duration) -> bool {
        sys::is_unresponsive(self.socket.as_fd(), timeout)
    }

    fn room(&self) -> usize {
        self.outbox.room()
    }

    fn push(&mut self, frame: Frame) {
        self.traffic.frames_sent += 1;
        self.outbox.push(frame);
    }

    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let sent = self.send_all();
        self.remember_error(sent)
    }

    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn FrameSink,
        most: usize,
    ) -> Result<bool, LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.early = false;
        let more = self.receive_all(reactor, sink, most.min(RECEIVE_BYTES_MAX));
        self.inbox.release_buffer(reactor.buffers());
        self.remember_error(more)
    }

    fn always_rings(&self) -> bool {
        true
    }

    fn arm(&mut self, _reactor: &mut Reactor) -> Result<bool, LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        // Nothing to arm: `receive` has drained the socket, so further input raises an edge-triggered epoll event.
        Ok(self.early)
    }

    fn forsake(&mut self, region: u64) {
        self.inbox.discard_piece(|access, _| access.region == region);
    }

    fn traffic(&self) -> TrafficCounters {
        TrafficCounters { frames_received: self.inbox.frames(), ..self.traffic }
    }

    fn close(&mut self, reactor: &mut Reactor) {
        self.error.get_or_insert_with(|| closed().into());
        if let Err(error) = reactor.forget_stream(&self.socket, self.token) {
            tracing::debug!(%error, "socket was already deregistered");
        }
    }
}
