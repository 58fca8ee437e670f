//! Submits, cancels, times out and completes this endpoint's calls and transfers.

use super::Engine;
use super::calls::{CallInfo, CallKind};
use super::outbound::{OutboundPeer, PathAddress};
use crate::frame::ReplyStatus;
use crate::provider::Provider;
use crate::region::{RemoteKey, Span};
use crate::session::{CallId, Lane, OutgoingRequest};
use crate::transfer::{PIECES_MAX, SubmitError, TransferOp};
use crate::{CallTarget, Error, Message, Peer, Priority, Refusal, ServiceId, TimeoutStage};
use base::time::Time;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The peer index of a call to this endpoint itself.
const LOCAL_PEER: usize = usize::MAX;

/// A request to submit.
pub struct Request {
    /// The service to call.
    pub service: ServiceId,
    /// The priority channel.
    pub channel: Priority,
    /// The payload.
    pub message: Message,
    /// The caller's timeout.
    pub timeout: Duration,
    /// The caller does not wait for a reply.
    pub one_way: bool,
}

/// A one-sided transfer to submit.
pub struct Transfer {
    /// True for a write, false for a read.
    pub write: bool,
    /// The key of the remote region.
    pub key: RemoteKey,
    /// The byte offset in the remote region.
    pub offset: u64,
    /// The local scatter/gather list.
    pub pieces: Vec<Span>,
    /// Whether to increment the region's arrival counter.
    pub notify: bool,
    /// The caller's timeout.
    pub timeout: Duration,
}

impl Engine {
    /// Submits a request. [`Engine::poll_call`] returns its result.
    ///
    /// # Errors
    /// It was rejected before anything was sent.
    pub fn call(&mut self, peer: Peer, request: Request, now: Time) -> Result<CallId, Error> {
        let at = self.outbound_index(peer);
        self.call_remote(at, request, now)
    }

    /// Submits a request to the outbound peer with this index.
    ///
    /// # Errors
    /// It was rejected before anything was sent.
    pub fn call_remote(&mut self, at: usize, request: Request, now: Time) -> Result<CallId, Error> {
        let Request { service, channel, message, timeout, one_way } = request;
        let lane = Lane::of(channel);
        self.ensure_connected(at, lane, now)?;
        let kind = if one_way { CallKind::OneWay } else { CallKind::Call };
        let info = CallInfo { remote: at, kind, service, channel, timeout, deadline: now + timeout };
        let remote = &mut self.outbound[at];
        if one_way && remote.is_full() {
            return Err(Error::Busy(target(remote)));
        }
        let ticket = self.calls.open(info);
        remote.calls += 1;
        let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let outgoing = OutgoingRequest { ticket, service, channel, message, deadline_ms, one_way };
        remote.submit(outgoing);
        if let Some(primary) = remote.primary[lane as usize] {
            self.links.mark_dirty(primary);
        }
        Ok(ticket)
    }

    /// Tracks the deadline of a call of this endpoint to itself.
    pub fn begin_local_call(&mut self, service: ServiceId, timeout: Duration, now: Time) -> CallId {
        let (kind, channel) = (CallKind::Call, Priority::Data);
        self.calls.open(CallInfo {
            remote: LOCAL_PEER,
            kind,
            service,
            channel,
            timeout,
            deadline: now + timeout,
        })
    }

    /// Completes a call of this endpoint to itself.
    pub fn complete_local_call(&mut self, ticket: Option<CallId>, outcome: Result<Message, Error>) {
        if let Some(ticket) = ticket {
            self.calls.complete(ticket, outcome, &mut self.deferred.wakes);
        }
    }

    /// Submits a transfer to the outbound peer with this index. Its result is an empty message.
    ///
    /// # Errors
    /// It was rejected before anything was sent.
    pub fn transfer_remote(&mut self, at: usize, transfer: Transfer, now: Time) -> Result<CallId, Error> {
        let Transfer { write, key, offset, pieces, notify, timeout } = transfer;
        let mut key = key.turned(self.identity.local);
        if !pieces.iter().all(|piece| self.may_use_devices(piece.memory().0)) {
            key.devices = Default::default();
        }
        self.ensure_connected(at, Lane::Bulk, now)?;
        let info = CallInfo {
            remote: at,
            kind: CallKind::Transfer,
            service: ServiceId(0),
            channel: Priority::Data,
            timeout,
            deadline: now + timeout,
        };
        let ticket = self.calls.open(info);
        let remote = &mut self.outbound[at];
        let count = pieces.len();
        if let Err(why) = remote.initiator.submit(ticket, TransferOp { write, key, offset, pieces, notify }) {
            let error = match (target(remote), why) {
                (target, SubmitError::Full) => Error::Busy(target),
                (target, SubmitError::Refused(ReplyStatus::OutOfBounds)) => Error::OutOfBounds { target },
                (target, SubmitError::Refused(_)) => Error::Denied { target },
                (_, SubmitError::TooManyPieces) => {
                    Error::TooLong { part: "pieces", bytes: count, max: PIECES_MAX }
                }
            };
            self.calls.complete(ticket, Err(error), &mut self.deferred.wakes);
            return Ok(ticket);
        }
        self.mark_active_links(at, Lane::Bulk);
        Ok(ticket)
    }

    /// Ensures that a lane to the peer is up or being dialled, and starts the timer that detects unresponsive links.
    fn ensure_connected(&mut self, at: usize, lane: Lane, now: Time) -> Result<(), Error> {
        let remote = &self.outbound[at];
        if self.closed {
            return Err(Error::Closed);
        }
        if let (true, Some(peer)) = (remote.down, remote.peer) {
            return Err(Error::NodeDown(peer));
        }
        if remote.is_cut_off(lane) {
            let target = target(remote);
            if remote.paths.is_empty() {
                let source =
                    Arc::new(io::Error::new(io::ErrorKind::AddrNotAvailable, "its address is not known"));
                return Err(Error::Unreachable { target, source });
            }
            self.dial_lane(at, lane, true, now);
            // If a dial fails at once, try the next best path; the last attempt sets a timer.
            let paths = self.outbound[at].paths.len();
            for _ in 0..paths {
                if !self.outbound[at].is_dialling(lane) {
                    self.dial_lane(at, lane, false, now);
                }
            }
        }
        self.start_silence_timer(now);
        Ok(())
    }

    /// Marks all active links of a peer's lane dirty.
    pub(super) fn mark_active_links(&mut self, at: usize, lane: Lane) {
        let remote = &self.outbound[at];
        for link in remote.active_links(lane) {
            self.links.mark_dirty(link);
        }
    }

    /// Polls for the result of a call or transfer.
    pub fn poll_call(&mut self, ticket: CallId, context: &mut Context<'_>) -> Poll<Result<Message, Error>> {
        self.calls.poll(ticket, context)
    }

    /// Cancels a call or transfer whose future was dropped.
    pub fn cancel(&mut self, ticket: CallId) {
        let Some(info) = self.calls.info(ticket).copied() else {
            self.calls.remove(ticket);
            return;
        };
        self.calls.remove(ticket);
        self.withdraw(ticket, &info);
    }

    pub(super) fn withdraw(&mut self, ticket: CallId, info: &CallInfo) {
        let Some(remote) = self.outbound.get_mut(info.remote) else { return };
        if info.kind == CallKind::Transfer {
            // An operation posted to a device can be cancelled only by closing its link.
            let devices = self.links.carried_by(Provider::Verbs);
            let placing = if devices.is_empty() { Vec::new() } else { remote.initiator.placing(ticket) };
            remote.initiator.cancel(ticket);
            placing
                .into_iter()
                .filter(|link| devices.contains(link))
                .for_each(|link| self.links.queue_close(link));
            self.mark_active_links(info.remote, Lane::Bulk);
            return;
        }
        remote.withdraw(ticket);
        // Mark all links dirty: the `Cancel` frame must go on the link that carried the request, which new calls may no longer use.
        for link in &remote.links {
            self.links.mark_lane(*link, Lane::of(info.channel));
        }
    }

    /// Fails a call whose deadline has passed.
    pub(super) fn expire(&mut self, ticket: CallId, info: CallInfo) {
        let Some(remote) = self.outbound.get(info.remote) else {
            let target = CallTarget::Peer(self.identity.local);
            let error = Error::Deadline {
                target,
                service: info.service,
                stage: TimeoutStage::Reply,
                after: info.timeout,
            };
            return self.calls.complete(ticket, Err(error), &mut self.deferred.wakes);
        };
        let (target, lane) = (target(remote), Lane::of(info.channel));
        let sent = info.kind == CallKind::Transfer || remote.caller.sent(ticket);
        let late = |stage| Error::Deadline { target, service: info.service, stage, after: info.timeout };
        let error = match (sent, remote.primary[lane as usize]) {
            (_, None) if !sent => late(TimeoutStage::Connecting),
            (false, _) => Error::Busy(target),
            (true, _) => late(TimeoutStage::Reply),
        };
        self.withdraw(ticket, &info);
        self.calls.complete(ticket, Err(error), &mut self.deferred.wakes);
    }

    /// Completes a peer's calls and transfers that have been answered.
    pub(super) fn complete_calls(&mut self, at: usize) {
        let remote = &mut self.outbound[at];
        let target = target(remote);
        for done in self.completed.drain(..) {
            let outcome = verdict_to_result(target, done.verdict, done.message);
            self.calls.complete(done.ticket, outcome, &mut self.deferred.wakes);
        }
        while let Some(done) = remote.initiator.finished() {
            let outcome = verdict_to_result(target, done.verdict, Message::default());
            self.calls.complete(done.ticket, outcome, &mut self.deferred.wakes);
        }
        remote.refill();
        if remote.route.is_some() {
            self.leave_relay_if_idle(at);
        }
    }
}

/// How errors name this peer.
pub(super) fn target(remote: &OutboundPeer) -> CallTarget {
    match (remote.peer, remote.paths.first().map(|path| &path.address)) {
        (Some(peer), _) => CallTarget::Peer(peer),
        (None, Some(PathAddress::Inet(address))) => CallTarget::Address(*address),
        (None, _) => CallTarget::Address(SocketAddr::from(([0, 0, 0, 0], 0))),
    }
}

/// Converts a reply's status to the caller's result.
pub fn verdict_to_result(
    target: CallTarget,
    verdict: ReplyStatus,
    message: Message,
) -> Result<Message, Error> {
    match verdict {
        ReplyStatus::Answered | ReplyStatus::Unheard => Ok(message),
        ReplyStatus::NoService => Err(Error::Refused { target, why: Refusal::NoService }),
        ReplyStatus::Crashed => Err(Error::Refused { target, why: Refusal::Crashed }),
        ReplyStatus::Denied => Err(Error::Denied { target }),
        ReplyStatus::Revoked => Err(Error::Revoked { target }),
        ReplyStatus::OutOfBounds => Err(Error::OutOfBounds { target }),
    }
}
