//! The future of a call in flight, and calls of an endpoint to itself.

use super::shared::EndpointState;
use crate::engine::verdict_to_result;
use crate::engine::{Engine, Request};
use crate::services::StartedRequest;
use crate::session::CallId;
use crate::{CallTarget, Error, Message, Peer, Priority, Provider, ServiceId};
use base::limits::{BULK_BYTES_MAX, HEAD_BYTES_MAX};
use base::time::Time;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// Builds a request, checking its size limits.
///
/// # Errors
/// [`Error::TooLong`].
pub fn request(
    service: ServiceId,
    channel: Priority,
    message: Message,
    timeout: Duration,
    one_way: bool,
) -> Result<Request, Error> {
    let part = |part, bytes, max| if bytes > max { Err(Error::TooLong { part, bytes, max }) } else { Ok(()) };
    part("head", message.head.len(), HEAD_BYTES_MAX)?;
    part("bulk", message.bulk.len(), BULK_BYTES_MAX)?;
    Ok(Request { service, channel, message, timeout, one_way })
}

/// A call or transfer in flight. Dropping it before completion cancels it.
pub struct CallFuture<'a> {
    shared: &'a Arc<EndpointState>,
    ticket: Option<CallId>,
}

impl<'a> CallFuture<'a> {
    /// Starts the call or transfer by running `begin` on the engine.
    ///
    /// # Errors
    /// The engine rejected it; nothing was sent.
    pub fn begin(
        shared: &'a Arc<EndpointState>,
        begin: impl FnOnce(&mut Engine, Time) -> Result<CallId, Error>,
    ) -> Result<CallFuture<'a>, Error> {
        shared.with(begin).map(|ticket| CallFuture { shared, ticket: Some(ticket) })
    }
}

impl Future for CallFuture<'_> {
    type Output = Result<Message, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(ticket) = self.ticket else { return Poll::Ready(Err(Error::Closed)) };
        let outcome = self.shared.poll_call(ticket, context);
        if outcome.is_ready() {
            self.ticket = None;
        }
        outcome
    }
}

impl Drop for CallFuture<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.shared.with(|engine, _| engine.cancel(ticket));
        }
    }
}

/// A temporary outbound peer that is known only by its address. Dropping it closes its links.
pub struct AnonymousPeer<'a> {
    shared: &'a Arc<EndpointState>,
    index: usize,
}

impl<'a> AnonymousPeer<'a> {
    pub fn new(shared: &'a Arc<EndpointState>, address: SocketAddr) -> AnonymousPeer<'a> {
        let index = shared.with(|engine, _| engine.add_anonymous(address));
        AnonymousPeer { shared, index }
    }

    /// A temporary peer that uses only this path; `None` if the path goes through a relay.
    pub fn on_path(
        shared: &'a Arc<EndpointState>,
        provider: Provider,
        place: &str,
    ) -> Option<AnonymousPeer<'a>> {
        shared
            .with(|engine, _| engine.add_probe(provider, place))
            .map(|index| AnonymousPeer { shared, index })
    }

    /// The peer's index among the engine's outbound peers.
    pub fn index(&self) -> usize {
        self.index
    }
}

impl Drop for AnonymousPeer<'_> {
    fn drop(&mut self) {
        self.shared.with(|engine, _| engine.remove_anonymous(self.index));
    }
}

/// Calls a peer, or this endpoint itself.
///
/// # Errors
/// As [`crate::Endpoint::call`].
pub async fn call(
    shared: &Arc<EndpointState>,
    peer: Peer,
    service: ServiceId,
    priority: Priority,
    message: Message,
    deadline: Duration,
) -> Result<Message, Error> {
    let request = request(service, priority, message, deadline, false)?;
    if peer == shared.local {
        return call_local(shared, peer, request).await;
    }
    CallFuture::begin(shared, |engine, now| engine.call(peer, request, now))?.await
}

/// Calls a local service on behalf of the peer `from`.
///
/// # Errors
/// As [`crate::Endpoint::call`].
pub async fn call_as(
    shared: &Arc<EndpointState>,
    from: Peer,
    service: ServiceId,
    message: Message,
    deadline: Duration,
) -> Result<Message, Error> {
    call_local(shared, from, request(service, Priority::Data, message, deadline, false)?).await
}

/// Calls a local service without a link. As on a remote node, the handler runs to completion even if the caller cancels.
async fn call_local(shared: &Arc<EndpointState>, from: Peer, request: Request) -> Result<Message, Error> {
    if shared.is_closed() {
        return Err(Error::Closed);
    }
    let target = CallTarget::Peer(shared.local);
    let (verdict, message) = match shared.services.find(request.service).start_alone(from, request.message) {
        StartedRequest::Done(outcome) => outcome,
        StartedRequest::Running(running) => {
            let calling = CallFuture::begin(shared, |engine, now| {
                Ok(engine.begin_local_call(request.service, request.timeout, now))
            })?;
            let (ticket, there) = (calling.ticket, shared.clone());
            shared.spawn(async move {
                let (verdict, message) = running.await;
                there.with(|engine, _| {
                    engine.complete_local_call(ticket, verdict_to_result(target, verdict, message))
                });
            });
            return calling.await;
        }
    };
    verdict_to_result(target, verdict, message)
}

/// Sends a one-way request to a local service.
pub fn send_local(shared: &Arc<EndpointState>, request: Request) {
    if let StartedRequest::Running(running) =
        shared.services.find(request.service).start_alone(shared.local, request.message)
    {
        shared.spawn(async move { drop(running.await) });
    }
}
