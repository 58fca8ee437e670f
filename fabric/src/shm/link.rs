//! A link through shared memory.
//!
//! Polling reads one word of the ring and makes no system call. Before sleeping, an end sets a flag in the ring
//! ([`ShmLink::arm`]) and is then woken by its doorbell. The other process's death shows only on the socket, so a busy poller
//! must periodically call [`Reactor::wait`] with a zero timeout.
//!
//! Invariant: an end sleeps only after setting the flag and then finding nothing, so no wake-up for a record or for free space is
//! lost.

use super::doorbell::Doorbell;
use super::receiver::ShmReceiver;
use super::sender::ShmSender;
use crate::provider::{Frame, FrameSink, Link, LinkError, Provider, TrafficCounters};
use crate::reactor::{Reactor, Token};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Records that one [`Link::receive`] takes at most.
const RECORDS_MAX: usize = 256;
/// Bytes after which one `receive` stops.
const BYTES_MAX: usize = 1 << 20;

/// One end of a link through shared memory.
pub struct ShmLink {
    sender: ShmSender,
    receiver: ShmReceiver,
    our_doorbell: Doorbell,
    peer_doorbell: Doorbell,
    socket: OwnedFd,
    token: Token,
    armed: bool,
}

impl ShmLink {
    /// Registers the doorbell and the socket with the reactor.
    pub(super) fn start(
        halves: (ShmSender, ShmReceiver),
        bells: (Doorbell, Doorbell),
        socket: OwnedFd,
        token: Token,
        reactor: &mut Reactor,
    ) -> io::Result<ShmLink> {
        let (our_doorbell, peer_doorbell) = bells;
        reactor.watch(&our_doorbell, token)?;
        reactor.watch_stream(&socket, token)?;
        let (sender, receiver) = halves;
        Ok(ShmLink { sender, receiver, our_doorbell, peer_doorbell, socket, token, armed: false })
    }

    /// Called when the other end has hung up: true if it wrote a record since the last check, else an error.
    #[cold]
    fn check_after_hangup(&self) -> Result<bool, LinkError> {
        let left = self.receiver.park();
        self.receiver.unpark();
        let gone = || io::Error::new(io::ErrorKind::ConnectionReset, "the process at the other end is gone");
        if left { Ok(true) } else { Err(gone().into()) }
    }
}

impl Link for ShmLink {
    fn provider(&self) -> Provider {
        Provider::Shm
    }

    fn room(&self) -> usize {
        self.sender.room()
    }

    #[inline]
    fn push(&mut self, frame: Frame) {
        self.sender.push(frame, self.socket.as_fd());
    }

    #[inline]
    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        loop {
            let done = !self.sender.is_waiting() || self.sender.pump(self.socket.as_fd())?;
            if self.sender.must_ring() {
                self.peer_doorbell.ring();
            }
            if done {
                return Ok(());
            }
        }
    }

    #[inline]
    fn is_quiet(&self) -> bool {
        !self.armed && !self.sender.is_waiting() && self.receiver.is_quiet()
    }

    #[inline]
    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn FrameSink,
        most: usize,
    ) -> Result<bool, LinkError> {
        if std::mem::take(&mut self.armed) {
            self.receiver.unpark();
        }
        // Retry queued frames: the ring may have free space again, and a busy-polling thread does not see the eventfd that signals it.
        if self.sender.is_waiting() {
            self.flush(reactor)?;
        }
        let mut bytes = 0;
        for _ in 0..RECORDS_MAX {
            match self.receiver.take(self.socket.as_fd(), &self.peer_doorbell, sink)? {
                Some(more) => bytes += more,
                None if reactor.hung_up(self.token) => return self.check_after_hangup(),
                None => return Ok(false),
            }
            if bytes >= most.min(BYTES_MAX) {
                break;
            }
        }
        Ok(true)
    }

    fn arm(&mut self, reactor: &mut Reactor) -> Result<bool, LinkError> {
        self.sender.release_memory()?;
        self.receiver.shrink();
        self.flush(reactor)?;
        self.armed = true;
        Ok(self.receiver.park())
    }

    fn forsake(&mut self, _region: u64) {
        // Nothing to stop: a one-sided payload is copied entirely within one `receive`.
    }

    fn traffic(&self) -> TrafficCounters {
        let (sent, received) = (self.sender.traffic(), self.receiver.traffic());
        TrafficCounters {
            frames_sent: sent.0,
            frames_received: received.0,
            bytes_sent: sent.1,
            bytes_received: received.1,
        }
    }

    fn close(&mut self, reactor: &mut Reactor) {
        // Deregister explicitly: closing leaves the descriptors in the epoll set if a concurrently forked process still holds them.
        let _ = reactor.forget(&self.our_doorbell);
        let _ = reactor.forget_stream(&self.socket, self.token);
    }
}
