//! A link through shared memory.
//!
//! Polling reads one word of the ring and makes no system call. Before sleeping, an end sets a flag in the ring
//! ([`ShmLink::arm`]) and is then woken by its doorbell. The other process's death shows only on the socket, so a busy poller
//! must periodically call [`Reactor::wait`] with a zero timeout.
//!
//! Invariant: an end sleeps only after setting the flag and then finding nothing, so no wake-up for a record or for free space is
//! lost.

use super::bell::Bell;
use super::incoming::Incoming;
use super::outgoing::Outgoing;
use crate::provider::{Frame, Link, LinkError, Provider, Sink, Traffic};
use crate::reactor::{Reactor, Token};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Records that one [`Link::receive`] takes at most.
const RECORDS_MAX: usize = 256;
/// Bytes after which one `receive` stops.
const BYTES_MAX: usize = 1 << 20;

/// One end of a link through shared memory.
pub struct ShmLink {
    outgoing: Outgoing,
    incoming: Incoming,
    ours: Bell,
    theirs: Bell,
    socket: OwnedFd,
    token: Token,
    armed: bool,
}

impl ShmLink {
    /// Registers the doorbell and the socket with the reactor.
    pub(super) fn start(
        halves: (Outgoing, Incoming),
        bells: (Bell, Bell),
        socket: OwnedFd,
        token: Token,
        reactor: &mut Reactor,
    ) -> io::Result<ShmLink> {
        let (ours, theirs) = bells;
        reactor.watch(&ours, token)?;
        reactor.watch_stream(&socket, token)?;
        let (outgoing, incoming) = halves;
        Ok(ShmLink { outgoing, incoming, ours, theirs, socket, token, armed: false })
    }

    /// Called when the other end has hung up: true if it wrote a record since the last check, else an error.
    #[cold]
    fn has_left_something(&self) -> Result<bool, LinkError> {
        let left = self.incoming.park();
        self.incoming.unpark();
        let gone = || io::Error::new(io::ErrorKind::ConnectionReset, "the process at the other end is gone");
        if left { Ok(true) } else { Err(gone().into()) }
    }
}

impl Link for ShmLink {
    fn provider(&self) -> Provider {
        Provider::Shm
    }

    fn room(&self) -> usize {
        self.outgoing.room()
    }

    #[inline]
    fn push(&mut self, frame: Frame) {
        self.outgoing.push(frame, self.socket.as_fd());
    }

    #[inline]
    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        loop {
            let done = !self.outgoing.is_waiting() || self.outgoing.pump(self.socket.as_fd())?;
            if self.outgoing.must_ring() {
                self.theirs.ring();
            }
            if done {
                return Ok(());
            }
        }
    }

    #[inline]
    fn is_quiet(&self) -> bool {
        !self.armed && !self.outgoing.is_waiting() && self.incoming.is_quiet()
    }

    #[inline]
    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn Sink,
        most: usize,
    ) -> Result<bool, LinkError> {
        if std::mem::take(&mut self.armed) {
            self.incoming.unpark();
        }
        // Space may have become free, and a spinning driver does not see the doorbell that signals it.
        if self.outgoing.is_waiting() {
            self.flush(reactor)?;
        }
        let mut bytes = 0;
        for _ in 0..RECORDS_MAX {
            match self.incoming.take(self.socket.as_fd(), &self.theirs, sink)? {
                Some(more) => bytes += more,
                None if reactor.hung_up(self.token) => return self.has_left_something(),
                None => return Ok(false),
            }
            if bytes >= most.min(BYTES_MAX) {
                break;
            }
        }
        Ok(true)
    }

    fn arm(&mut self, reactor: &mut Reactor) -> Result<bool, LinkError> {
        self.outgoing.tidy()?;
        self.incoming.tidy();
        self.flush(reactor)?;
        self.armed = true;
        Ok(self.incoming.park())
    }

    fn forsake(&mut self, _region: u64) {
        // A piece is placed entirely within one `receive`, so none is in progress here.
    }

    fn traffic(&self) -> Traffic {
        let (sent, received) = (self.outgoing.traffic(), self.incoming.traffic());
        Traffic {
            frames_sent: sent.0,
            frames_received: received.0,
            bytes_sent: sent.1,
            bytes_received: received.1,
        }
    }

    fn close(&mut self, reactor: &mut Reactor) {
        // Closing would not deregister them if a concurrently forked process still holds the descriptors.
        let _ = reactor.forget(&self.ours);
        let _ = reactor.forget_stream(&self.socket, self.token);
    }
}
