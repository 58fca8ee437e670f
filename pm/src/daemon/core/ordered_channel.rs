//! Ordered channels between two `ssid`s: each request is executed once and in order, whatever the link does.
//!
//! The sender has an `OrderedChannel` for each peer and `TrafficClass`, and the receiver a `ChannelReceiver`. The receiver
//! executes only the next request in sequence, so a reply of 0 to number n acknowledges 1..=n.
//!
//! ```text
//!  sender:    sent ... | in flight (at most CHANNEL_WINDOW) | waiting ...
//!             ^ reply 0: dropped, with all before it
//!  receiver:  number == next: execute, next += 1, reply 0     number < next: reply 0 (a duplicate)
//!             number >  next: EAGAIN, a gap: the sender resends all unacknowledged requests
//!             channel unknown and number != 1: ESTALE, the receiver restarted: the sender renumbers under a larger channel id.
//!               It also does so for a gap before its first unacknowledged number, which a late copy of number 1 causes
//!             request unknown: EINVAL, whatever its number: the sender skips it and renumbers
//! ```
//!
//! The last case is an older receiver during a rolling upgrade.
//!
//! Invariant: while both daemons live, no request is lost, duplicated or reordered within its class. A receiver's restart may
//! repeat those in flight; a sender's restart forgets them. In both cases the core resends its state.

use crate::daemon::limits::{CHANNEL_WINDOW, RETRY_MAX, RETRY_MIN};
use crate::wire::SIGNALS;
use crate::wire::peer::{RequestBody, RunnerEvent, TaskCommand, TaskNotice, TaskOp};
use base::Time;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::control_ordered_channel::*;

/// Selects one of the two channels to a node, so that a signal never waits behind output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficClass {
    /// Spawn requests, signals and status changes.
    Control,
    /// Input and output.
    Data,
}

impl TrafficClass {
    /// The class of `body`. Stream data and acknowledgements are kept apart from the rest.
    pub fn of(body: &RequestBody) -> TrafficClass {
        match body {
            RequestBody::Command(TaskCommand { order: Some(TaskOp::Input(chunk)), .. })
                if chunk.stream == SIGNALS =>
            {
                TrafficClass::Control
            }
            RequestBody::Notice(TaskNotice { news: Some(RunnerEvent::Output(_)), .. })
            | RequestBody::Command(TaskCommand {
                order: Some(TaskOp::Input(_) | TaskOp::Acknowledge(_)),
                ..
            }) => TrafficClass::Data,
            _ => TrafficClass::Control,
        }
    }
}

/// One attempt to send an ordered request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SendAttempt {
    /// The channel id.
    pub lane: u64,
    /// The sequence number.
    pub sequence: u64,
    /// The retransmission round; failures of earlier rounds are ignored.
    pub attempt: u32,
}

#[derive(Debug)]
struct QueuedRequest {
    body: RequestBody,
    bytes: usize,
}

/// The sending end of an ordered channel.
#[derive(Debug)]
pub struct OrderedChannel {
    id: u64,
    first: u64,
    queue: VecDeque<QueuedRequest>,
    bytes: usize,
    in_flight: usize,
    attempt: u32,
    /// The first sequence number of this round; all before it are acknowledged.
    begun_at: u64,
    retry_at: Option<Time>,
    backoff: Duration,
    backoff_max: Duration,
    /// The receiver has rejected a request as unknown.
    is_ahead: bool,
}

impl OrderedChannel {
    /// An empty channel. `id` must be larger than any that this node has used with this peer.
    pub fn new(id: u64) -> OrderedChannel {
        OrderedChannel {
            id,
            first: 1,
            queue: VecDeque::new(),
            bytes: 0,
            in_flight: 0,
            attempt: 0,
            begun_at: 1,
            retry_at: None,
            backoff: RETRY_MIN,
            backoff_max: RETRY_MAX,
            is_ahead: false,
        }
    }

    pub(in crate::daemon) fn with_backoff_max(self, backoff_max: Duration) -> OrderedChannel {
        OrderedChannel { backoff_max, ..self }
    }

    /// Appends a request.
    pub fn push(&mut self, body: RequestBody) {
        let bytes = body.encoded_len();
        self.bytes += bytes;
        self.queue.push_back(QueuedRequest { body, bytes });
    }

    /// The size of the unacknowledged requests in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The time of the next retry, if one is pending.
    pub fn retry_at(&self) -> Option<Time> {
        self.retry_at
    }

    /// The next request to send, if one may be sent now.
    pub fn poll(&mut self, now: Time) -> Option<(SendAttempt, RequestBody)> {
        if self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        self.retry_at = None;
        // The first request goes alone: a second that overtook it would look as if the receiver had restarted.
        let window = if self.first == 1 { 1 } else { CHANNEL_WINDOW };
        if self.in_flight >= window {
            return None;
        }
        let waiting = self.queue.get(self.in_flight)?;
        let sequence = self.first + self.in_flight as u64;
        self.in_flight += 1;
        Some((SendAttempt { lane: self.id, sequence, attempt: self.attempt }, waiting.body.clone()))
    }

    /// Handles the peer's reply. True the first time that the peer rejects a request as unknown.
    pub fn answered(&mut self, now: Time, ticket: SendAttempt, errno: u32) -> bool {
        const STALE: u32 = Errno::STALE.raw_os_error() as u32;
        const INVAL: u32 = Errno::INVAL.raw_os_error() as u32;
        const AGAIN: u32 = Errno::AGAIN.raw_os_error() as u32;
        if ticket.lane != self.id || ticket.sequence < self.first {
            return false;
        }
        match errno {
            0 => self.drop_through(ticket.sequence),
            STALE => self.restart(),
            // The peer may also not consider this node alive, so back off.
            AGAIN if self.begins_with(ticket) => {
                self.restart();
                self.pause(now);
            }
            // All earlier requests are acknowledged, so renumbering repeats none.
            INVAL if ticket.sequence == self.first => {
                self.drop_through(ticket.sequence);
                self.restart();
                return !std::mem::replace(&mut self.is_ahead, true);
            }
            _ => self.failed(now, ticket),
        }
        false
    }

    /// Handles an attempt with unknown outcome: all unacknowledged requests are resent after a backoff.
    pub fn failed(&mut self, now: Time, ticket: SendAttempt) {
        let current = (self.id, self.attempt) == (ticket.lane, ticket.attempt);
        if !current || ticket.sequence < self.first {
            return;
        }
        self.attempt += 1;
        self.begun_at = self.first;
        self.in_flight = 0;
        self.pause(now);
    }

    fn pause(&mut self, now: Time) {
        self.retry_at = Some(now + self.backoff);
        self.backoff = (self.backoff * 2).min(self.backoff_max);
    }

    /// Renumbers the unacknowledged requests under a new id, because the receiver has lost the channel.
    pub fn restart(&mut self) {
        self.id += 1;
        self.first = 1;
        self.in_flight = 0;
        self.attempt = 0;
        self.begun_at = 1;
        self.retry_at = None;
    }

    /// True if `ticket` is the first request of the current retransmission round, which no other request can have overtaken.
    fn begins_with(&self, ticket: SendAttempt) -> bool {
        ticket.attempt == self.attempt && ticket.sequence == self.first && self.first == self.begun_at
    }

    fn drop_through(&mut self, sequence: u64) {
        while self.first <= sequence {
            let Some(done) = self.queue.pop_front() else { break };
            self.bytes -= done.bytes;
            self.first += 1;
            self.in_flight = self.in_flight.saturating_sub(1);
        }
        self.backoff = RETRY_MIN;
    }
}

/// The receiver's decision about an ordered request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveDecision {
    /// The request is next in sequence: execute it and reply 0.
    Next,
    /// Reply with this errno without executing it.
    Answer(u32),
}

/// The receiving end of an ordered channel.
#[derive(Debug, Default)]
pub struct ChannelReceiver {
    lane: u64,
    next: u64,
}

impl ChannelReceiver {
    /// True if the request has overtaken an earlier one of the sender's window.
    pub(in crate::daemon) fn is_early(&self, channel: u64, sequence: u64) -> bool {
        channel == self.lane && (1..CHANNEL_WINDOW as u64).contains(&sequence.saturating_sub(self.next))
    }

    /// Checks a request's channel id and sequence number.
    pub fn admit(&mut self, channel: u64, sequence: u64) -> ReceiveDecision {
        if channel > self.lane && sequence == 1 {
            *self = ChannelReceiver { lane: channel, next: 1 };
        }
        if channel != self.lane {
            return ReceiveDecision::Answer(Errno::STALE.raw_os_error() as u32);
        }
        match sequence.cmp(&self.next) {
            std::cmp::Ordering::Less => ReceiveDecision::Answer(0),
            std::cmp::Ordering::Greater => ReceiveDecision::Answer(Errno::AGAIN.raw_os_error() as u32),
            std::cmp::Ordering::Equal => {
                self.next += 1;
                ReceiveDecision::Next
            }
        }
    }
}

#[cfg(test)]
#[path = "ordered_channel_tests.rs"]
mod tests;
