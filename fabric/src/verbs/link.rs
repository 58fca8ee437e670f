//! A link through an RDMA device.
//!
//! Frames are sent as messages over a reliable connection (RC). Reads and writes of regions are RDMA operations, which
//! the link does not encrypt, or else frames too. The TCP connection that set the link up stays open, and closing it
//! ends the link. So does any failed request, since a queue pair does not recover: the engine makes a new link and
//! retransmits.
//!
//! Invariant: memory given to the device is kept until its request completes, or until the queue pair is destroyed.

use super::adapter::{Adapter, RdmaByteCounters};
use super::completion::{Completion, CompletionBuffer, CompletionQueue, WorkId};
use super::memory::RemoteAddress;
use super::pending::PendingConnection;
use super::receive::VerbsReceiver;
use super::receive_share::ReceivePoolShare;
use super::send::VerbsSender;
use super::worker::DropLater;
use super::{COMPLETIONS_MAX, Error, encryption};
use crate::provider::{
    Frame, FrameSink, Link, LinkError, OneSidedOps, Provider, RemoteMemoryAddress, TrafficCounters,
};
use crate::reactor::{Reactor, Token};
use crate::region::Span;
use crate::tcp::cipher::{Decryptor, Encryptor};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The most polls of the completion queue in one [`Link::receive`].
const POLLS_MAX: usize = 4;

/// One end of a link through an RDMA device.
///
/// The adapter's reaper drops the fields in their order here, so the queue pair has failed before the socket closes.
pub struct VerbsLink {
    polled: CompletionBuffer,
    state: LinkState,
    completions: DropLater<Arc<CompletionQueue>>,
    adapter: Arc<Adapter>,
    socket: DropLater<OwnedFd>,
    token: Token,
    their_rail: u8,
    armed: bool,
    error: Option<LinkError>,
    /// Ids of operations that could not be posted.
    unposted: Vec<u64>,
}

/// The part of a link that completions update.
struct LinkState {
    receive_share: DropLater<ReceivePoolShare>,
    send: DropLater<VerbsSender>,
    receive: VerbsReceiver,
    /// `None` if the link is not encrypted.
    decryptor: Option<Decryptor>,
    operations: OperationCounters,
    counters: Arc<RdmaByteCounters>,
    /// The link's work requests that `counters` includes.
    counted_requests: u64,
    /// The peer is ready to receive: the path test has completed (dialling end) or has arrived (accepting end).
    peer_ready: bool,
}

/// Counters of one-sided operations.
#[derive(Default)]
struct OperationCounters {
    posted: u64,
    done: u64,
    written: u64,
    read: u64,
    /// The value of `done` at the last stall check that found operations outstanding.
    done_at_last_check: Option<u64>,
}

impl VerbsLink {
    /// Starts a link on a connected queue pair; it lasts as long as the TCP socket is open. The reactor reports both as `token`.
    ///
    /// # Errors
    /// They cannot be registered with the reactor.
    pub fn new(
        pending: PendingConnection,
        incarnation: OwnedFd,
        token: Token,
        reactor: &mut Reactor,
    ) -> io::Result<VerbsLink> {
        let PendingConnection {
            adapter,
            pair,
            slots,
            completions,
            receive_share,
            window,
            allowed,
            their_rail,
            path_tested,
            ciphers,
            ..
        } = pending;
        reactor.watch_level(&completions, token)?;
        reactor.watch_stream(&incarnation, token)?;
        let (encryptor, decryptor): (Option<Encryptor>, Option<Decryptor>) = ciphers.unzip();
        let state = LinkState {
            send: adapter.reaper.drop_later(VerbsSender::new(pair, slots, allowed, encryptor)),
            decryptor,
            receive: VerbsReceiver::new(window),
            receive_share: adapter.reaper.drop_later(receive_share),
            operations: OperationCounters::default(),
            counters: adapter.counters.clone(),
            counted_requests: 0,
            peer_ready: path_tested,
        };
        Ok(VerbsLink {
            polled: CompletionBuffer::new(),
            state,
            completions: adapter.reaper.drop_later(completions),
            socket: adapter.reaper.drop_later(incarnation),
            adapter,
            token,
            their_rail,
            armed: false,
            error: None,
            unposted: Vec::new(),
        })
    }

    fn process_completions(&mut self, sink: &mut dyn FrameSink) -> Result<bool, LinkError> {
        while !self.state.receive_share.backlog.is_empty() {
            let completion = self.state.receive_share.backlog.remove(0);
            self.state.completed(completion, sink)?;
        }
        for _ in 0..POLLS_MAX {
            // Completions that `arm` has polled are already in the buffer, and come first.
            self.completions.poll(&mut self.polled).map_err(lost)?;
            let (mut count, mut outcome) = (0, Ok(()));
            for completion in self.polled.drain() {
                count += 1;
                match &outcome {
                    Ok(()) => outcome = self.state.completed(completion, sink),
                    // After an error, only return the receive buffer.
                    Err(_) => drop(self.state.receive_share.queue().take(completion)),
                }
            }
            outcome?;
            self.state.send_pending().map_err(lost)?;
            if count < COMPLETIONS_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the queue pair has failed or the peer has closed the TCP socket.
    fn check_alive(&self, reactor: &Reactor) -> Result<(), LinkError> {
        let gone = |what| Err(io::Error::new(io::ErrorKind::ConnectionReset, what).into());
        if self.state.receive_share.has_failed() {
            return gone("the RDMA connection failed");
        }
        if reactor.hung_up(self.token) {
            return gone("the other end is gone");
        }
        Ok(())
    }

    /// Stores an error, so that later calls fail too.
    fn remember_error<T>(&mut self, result: Result<T, LinkError>) -> Result<T, LinkError> {
        if let Err(error) = &result {
            self.error = Some(error.clone());
        }
        result
    }

    fn post(
        &mut self,
        work: u64,
        write: bool,
        span: &Span,
        at: RemoteMemoryAddress,
    ) -> Result<(), LinkError> {
        let known = match self.adapter.local_registration(span.memory().0) {
            Ok(known) => known,
            Err(error) => {
                tracing::debug!(%error, "a transfer falls back from RDMA to messages");
                self.unposted.push(work);
                return Ok(());
            }
        };
        let place = RemoteAddress { address: at.address, key: at.rkey };
        let posted = self.state.send.post(work, write, span, &known, place).map_err(lost);
        self.state.operations.posted += 1;
        self.remember_error(posted)
    }
}

impl LinkState {
    fn completed(&mut self, completion: Completion, sink: &mut dyn FrameSink) -> Result<(), LinkError> {
        let WorkId::Send { sequence } = completion.work() else {
            let mut received =
                self.receive_share.queue().take(completion).map_err(|failure| lost_by(&failure))?;
            let Some(taken) = received.immediate().filter(|_| received.written().is_none()) else {
                return Err(crate::frame::WireError("a message without a credit update").into());
            };
            if !std::mem::replace(&mut self.peer_ready, true) {
                // The first message is the dialling end's test packet, which carries no frames.
                return Ok(());
            }
            let message = match &mut self.decryptor {
                Some(decryptor) => encryption::open(decryptor, taken, received.bytes_mut())?,
                None => &received[..],
            };
            self.send.taken(taken);
            return Ok(self.receive.take(message, sink)?);
        };
        completion.outcome().map_err(|failure| lost_by(&failure))?;
        let works = &mut self.operations;
        self.send.completed(sequence, |done| {
            works.done += 1;
            works.read += done.read as u64;
            self.counters.read.fetch_add(done.read as u64, Relaxed);
            self.counters.written.fetch_add(done.written as u64, Relaxed);
            sink.posted(done.work, Ok(()));
        });
        Ok(())
    }

    /// Sends queued frames as far as credit allows, and a credit update if one is due.
    fn send_pending(&mut self) -> Result<(), Error> {
        if !self.peer_ready {
            return Ok(());
        }
        if self.send.can_send() {
            let told = self.receive.advertise();
            self.send.pump(told)?;
        }
        if self.receive.needs_credit_update() {
            let told = self.receive.advertise();
            self.send.send_credit_update(told)?;
        }
        // This counts one-sided operations too, because the engine flushes a link after it has posted some.
        let new = self.send.work_requests() - self.counted_requests;
        if new > 0 {
            self.counted_requests += new;
            self.counters.work_requests.fetch_add(new, Relaxed);
        }
        Ok(())
    }
}

impl Link for VerbsLink {
    fn provider(&self) -> Provider {
        Provider::Verbs
    }

    fn room(&self) -> usize {
        if self.state.peer_ready { self.state.send.room() } else { 0 }
    }

    fn push(&mut self, frame: Frame) {
        self.state.send.push(frame);
    }

    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let gone = self.state.send_pending().map_err(lost);
        self.remember_error(gone)
    }

    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn FrameSink,
        _most: usize,
    ) -> Result<bool, LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        for work in self.unposted.drain(..) {
            let unposted = io::Error::other("the device cannot register this memory");
            sink.posted(work, Err(unposted.into()));
            self.state.operations.done += 1;
        }
        if std::mem::take(&mut self.armed) {
            let acknowledged = self.completions.acknowledge().map(drop).map_err(lost);
            self.remember_error(acknowledged)?;
        }
        let more = self.process_completions(sink);
        let alive = self.check_alive(reactor);
        self.remember_error(more.and_then(|more| if more { Ok(true) } else { alive.map(|()| false) }))
    }

    fn arm(&mut self, _reactor: &mut Reactor) -> Result<bool, LinkError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        if !self.state.receive_share.backlog.is_empty()
            || !self.unposted.is_empty()
            || self.state.receive_share.has_failed()
        {
            return Ok(true);
        }
        self.armed = true;
        let armed =
            self.completions.arm().and_then(|()| self.completions.poll(&mut self.polled)).map_err(lost);
        self.remember_error(armed).map(|count| count > 0)
    }

    fn forsake(&mut self, region: u64) {
        // This covers only framed writes; RDMA writes stop when the memory is deregistered.
        self.state.receive.detach_region(region);
    }

    fn one_sided(&mut self) -> Option<&mut dyn OneSidedOps> {
        Some(self)
    }

    fn traffic(&self) -> TrafficCounters {
        let (sent, received) = (self.state.send.traffic(), self.state.receive.traffic());
        let works = &self.state.operations;
        // An RDMA operation counts as a sent frame when posted, and as a received one when it completes.
        TrafficCounters {
            frames_sent: sent.0 + works.posted,
            frames_received: received.0 + works.done,
            bytes_sent: sent.1 + works.written,
            bytes_received: received.1 + works.read,
        }
    }

    fn close(&mut self, reactor: &mut Reactor) {
        // Ignore errors: the descriptors may never have been registered with the reactor.
        let _ = reactor.forget(&*self.completions);
        let _ = reactor.forget_stream(&*self.socket, self.token);
        self.state.receive_share.backlog.extend(self.polled.drain());
        if self.state.send.has_operations() {
            // Do not drain: the buffers of outstanding operations will be reused, which is safe only once the queue pair is
            // destroyed.
            self.state.receive_share.abort();
            self.state.send.make_synchronous();
        }
    }
}

impl OneSidedOps for VerbsLink {
    fn room(&self) -> usize {
        if self.error.is_some() { 0 } else { self.state.send.work_room() }
    }

    fn is_busy(&self) -> bool {
        self.state.send.has_operations()
    }

    fn is_stuck(&mut self) -> bool {
        let OperationCounters { done, done_at_last_check, .. } = self.state.operations;
        self.state.operations.done_at_last_check = self.state.send.has_operations().then_some(done);
        done_at_last_check == Some(done) && self.state.send.has_operations()
    }

    fn rail(&self) -> u8 {
        self.their_rail
    }

    fn write(
        &mut self,
        work: u64,
        from: &Span,
        to: RemoteMemoryAddress,
        notify: Option<u32>,
    ) -> Result<(), LinkError> {
        if notify.is_some() {
            // A write with immediate data would consume a receive buffer that is reserved for messages.
            return Err(io::Error::from(io::ErrorKind::Unsupported).into());
        }
        self.state.operations.written += from.length() as u64;
        self.post(work, true, from, to)
    }

    fn read(&mut self, work: u64, from: RemoteMemoryAddress, into: &Span) -> Result<(), LinkError> {
        self.post(work, false, into, from)
    }
}

fn lost(error: Error) -> LinkError {
    io::Error::other(error).into()
}

fn lost_by(failure: &super::CompletionError) -> LinkError {
    io::Error::new(io::ErrorKind::ConnectionReset, failure.to_string()).into()
}
