//! A link through an RDMA device.
//!
//! Frames are sent as messages over a reliable connection (RC); reads and writes of regions are RDMA operations. The TCP
//! connection that set the link up stays open, and closing it ends the link. So does any failed request, since a queue pair does
//! not recover: the engine makes a new link and retransmits.
//!
//! Invariant: memory given to the device is kept until its request completes, or until the queue pair is destroyed.

use super::adapter::{Adapter, Counters};
use super::completion::{Completion, CompletionQueue, Completions, Work};
use super::incoming::Incoming;
use super::memory::RemotePlace;
use super::outgoing::Outgoing;
use super::pending::Pending;
use super::receiver::Receiver;
use super::{COMPLETIONS_MAX, Error};
use crate::provider::{DeviceAddress, Frame, Link, LinkError, OneSided, Provider, Sink, Traffic};
use crate::reactor::{Reactor, Token};
use crate::region::Span;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The most polls of the completion queue in one [`Link::receive`].
const POLLS_MAX: usize = 4;

/// One end of a link through an RDMA device.
pub struct VerbsLink {
    news: Completions,
    ends: Ends,
    completions: Arc<CompletionQueue>,
    adapter: Arc<Adapter>,
    life: OwnedFd,
    token: Token,
    their_rail: u8,
    armed: bool,
    over: Option<LinkError>,
    /// Ids of operations that could not be posted.
    unposted: Vec<u64>,
}

/// The part of a link that completions update.
struct Ends {
    outgoing: Outgoing,
    incoming: Incoming,
    receiver: Receiver,
    works: Works,
    counters: Arc<Counters>,
    /// The peer is ready to receive: the path test has completed (dialling end) or has arrived (accepting end).
    heard: bool,
}

/// Counters of one-sided operations.
#[derive(Default)]
struct Works {
    posted: u64,
    done: u64,
    written: u64,
    read: u64,
    /// The value of `done` at the last stall check that found operations outstanding.
    looked: Option<u64>,
}

impl VerbsLink {
    /// Starts a link on a connected queue pair; it lasts as long as the TCP socket is open. The reactor reports both as `token`.
    ///
    /// # Errors
    /// They cannot be registered with the reactor.
    pub fn new(
        pending: Pending,
        life: OwnedFd,
        token: Token,
        reactor: &mut Reactor,
    ) -> io::Result<VerbsLink> {
        let Pending {
            adapter,
            pair,
            slots,
            completions,
            receiver,
            promised,
            allowed,
            their_rail,
            through,
            ..
        } = pending;
        reactor.watch_level(&completions, token)?;
        reactor.watch_stream(&life, token)?;
        let ends = Ends {
            outgoing: Outgoing::new(pair, slots, allowed),
            incoming: Incoming::new(promised),
            receiver,
            works: Works::default(),
            counters: adapter.counters.clone(),
            heard: through,
        };
        Ok(VerbsLink {
            news: Completions::new(),
            ends,
            completions,
            adapter,
            life,
            token,
            their_rail,
            armed: false,
            over: None,
            unposted: Vec::new(),
        })
    }

    fn take_in(&mut self, sink: &mut dyn Sink) -> Result<bool, LinkError> {
        while !self.ends.receiver.backlog.is_empty() {
            let completion = self.ends.receiver.backlog.remove(0);
            self.ends.completed(completion, sink)?;
        }
        for _ in 0..POLLS_MAX {
            // Completions that `arm` has polled are already in the buffer, and come first.
            self.completions.poll(&mut self.news).map_err(lost)?;
            let (mut count, mut outcome) = (0, Ok(()));
            for completion in self.news.drain() {
                count += 1;
                match &outcome {
                    Ok(()) => outcome = self.ends.completed(completion, sink),
                    // After an error, only return the receive buffer.
                    Err(_) => drop(self.ends.receiver.queue().take(completion)),
                }
            }
            outcome?;
            self.ends.go_on().map_err(lost)?;
            if count < COMPLETIONS_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the queue pair has failed or the peer has closed the TCP socket.
    fn check_life(&self, reactor: &Reactor) -> Result<(), LinkError> {
        let gone = |what| Err(io::Error::new(io::ErrorKind::ConnectionReset, what).into());
        if self.ends.receiver.has_failed() {
            return gone("the RDMA connection failed");
        }
        if reactor.hung_up(self.token) {
            return gone("the other end is gone");
        }
        Ok(())
    }

    /// Stores an error, so that later calls fail too.
    fn ended<T>(&mut self, result: Result<T, LinkError>) -> Result<T, LinkError> {
        if let Err(error) = &result {
            self.over = Some(error.clone());
        }
        result
    }

    fn post(&mut self, work: u64, write: bool, span: &Span, at: DeviceAddress) -> Result<(), LinkError> {
        let known = match self.adapter.known(span.memory().0) {
            Ok(known) => known,
            Err(error) => {
                tracing::debug!(%error, "a transfer falls back from RDMA to messages");
                self.unposted.push(work);
                return Ok(());
            }
        };
        let place = RemotePlace { address: at.address, key: at.rkey };
        let posted = self.ends.outgoing.post(work, write, span, &known, place).map_err(lost);
        self.ends.works.posted += 1;
        self.ended(posted)
    }
}

impl Ends {
    fn completed(&mut self, completion: Completion, sink: &mut dyn Sink) -> Result<(), LinkError> {
        let Work::Send { sequence } = completion.work() else {
            let received = self.receiver.queue().take(completion).map_err(|failure| lost_by(&failure))?;
            let Some(taken) = received.immediate().filter(|_| received.written().is_none()) else {
                return Err(crate::frame::WireError("a message that does not count").into());
            };
            if !std::mem::replace(&mut self.heard, true) {
                // The path test.
                return Ok(());
            }
            self.outgoing.taken(taken);
            return Ok(self.incoming.take(&received, sink)?);
        };
        completion.outcome().map_err(|failure| lost_by(&failure))?;
        let works = &mut self.works;
        self.outgoing.completed(sequence, |done| {
            works.done += 1;
            works.read += done.read as u64;
            self.counters.read.fetch_add(done.read as u64, Relaxed);
            self.counters.written.fetch_add(done.written as u64, Relaxed);
            sink.posted(done.work, Ok(()));
        });
        Ok(())
    }

    /// Sends queued frames as far as credit allows, and a credit update if one is due.
    fn go_on(&mut self) -> Result<(), Error> {
        if !self.heard {
            return Ok(());
        }
        if self.outgoing.can_go() {
            let told = self.incoming.tell();
            self.outgoing.pump(told)?;
        }
        if self.incoming.must_tell() {
            let told = self.incoming.tell();
            self.outgoing.say(told)?;
        }
        Ok(())
    }
}

impl Link for VerbsLink {
    fn provider(&self) -> Provider {
        Provider::Verbs
    }

    fn room(&self) -> usize {
        if self.ends.heard { self.ends.outgoing.room() } else { 0 }
    }

    fn push(&mut self, frame: Frame) {
        self.ends.outgoing.push(frame);
    }

    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        if let Some(error) = &self.over {
            return Err(error.clone());
        }
        let gone = self.ends.go_on().map_err(lost);
        self.ended(gone)
    }

    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn Sink,
        _most: usize,
    ) -> Result<bool, LinkError> {
        if let Some(error) = &self.over {
            return Err(error.clone());
        }
        for work in self.unposted.drain(..) {
            let unposted = io::Error::other("the device cannot register this memory");
            sink.posted(work, Err(unposted.into()));
            self.ends.works.done += 1;
        }
        if std::mem::take(&mut self.armed) {
            let acknowledged = self.completions.acknowledge().map(drop).map_err(lost);
            self.ended(acknowledged)?;
        }
        let more = self.take_in(sink);
        let alive = self.check_life(reactor);
        self.ended(more.and_then(|more| if more { Ok(true) } else { alive.map(|()| false) }))
    }

    fn arm(&mut self, _reactor: &mut Reactor) -> Result<bool, LinkError> {
        if let Some(error) = &self.over {
            return Err(error.clone());
        }
        if !self.ends.receiver.backlog.is_empty()
            || !self.unposted.is_empty()
            || self.ends.receiver.has_failed()
        {
            return Ok(true);
        }
        self.armed = true;
        let armed = self.completions.arm().and_then(|()| self.completions.poll(&mut self.news)).map_err(lost);
        self.ended(armed).map(|count| count > 0)
    }

    fn forsake(&mut self, region: u64) {
        // This covers only framed writes; RDMA writes stop when the memory is deregistered.
        self.ends.incoming.forsake(region);
    }

    fn one_sided(&mut self) -> Option<&mut dyn OneSided> {
        Some(self)
    }

    fn traffic(&self) -> Traffic {
        let (sent, received) = (self.ends.outgoing.traffic(), self.ends.incoming.traffic());
        let works = &self.ends.works;
        // An RDMA operation counts as a sent frame when posted, and as a received one when it completes.
        Traffic {
            frames_sent: sent.0 + works.posted,
            frames_received: received.0 + works.done,
            bytes_sent: sent.1 + works.written,
            bytes_received: received.1 + works.read,
        }
    }

    fn close(&mut self, reactor: &mut Reactor) {
        // They may never have been registered with the reactor.
        let _ = reactor.forget(&self.completions);
        let _ = reactor.forget_stream(&self.life, self.token);
        // The peer notices through the TCP socket.
        let _ = self.ends.outgoing.pair().fail();
        self.ends.receiver.backlog.extend(self.news.drain());
        if self.ends.outgoing.has_works() {
            // Their buffers will be reused, which is safe only once the queue pair is destroyed.
            self.ends.receiver.abort();
        }
    }
}

impl OneSided for VerbsLink {
    fn room(&self) -> usize {
        if self.over.is_some() { 0 } else { self.ends.outgoing.work_room() }
    }

    fn is_busy(&self) -> bool {
        self.ends.outgoing.has_works()
    }

    fn is_stuck(&mut self) -> bool {
        let Works { done, looked, .. } = self.ends.works;
        self.ends.works.looked = Some(done).filter(|_| self.ends.outgoing.has_works());
        looked == Some(done) && self.ends.outgoing.has_works()
    }

    fn rail(&self) -> u8 {
        self.their_rail
    }

    fn write(
        &mut self,
        work: u64,
        from: &Span,
        to: DeviceAddress,
        notify: Option<u32>,
    ) -> Result<(), LinkError> {
        if notify.is_some() {
            // A write with immediate data would consume a receive buffer that is reserved for messages.
            return Err(io::Error::from(io::ErrorKind::Unsupported).into());
        }
        self.ends.works.written += from.length() as u64;
        self.post(work, true, from, to)
    }

    fn read(&mut self, work: u64, from: DeviceAddress, into: &Span) -> Result<(), LinkError> {
        self.post(work, false, into, from)
    }
}

fn lost(error: Error) -> LinkError {
    io::Error::other(error).into()
}

fn lost_by(failure: &super::Failure) -> LinkError {
    io::Error::new(io::ErrorKind::ConnectionReset, failure.to_string()).into()
}
