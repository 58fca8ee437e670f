//! The service table: starts requests in order, and contains the panics of handlers.

use crate::frame::ReplyStatus;
use crate::{Message, NEWCOMER, Peer, Reply, Service, ServiceId, service::MEMBERSHIP};
use base::limits::{BULK_BYTES_MAX, HEAD_BYTES_MAX};
use futures_util::FutureExt;
use parking_lot::RwLock;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// A request's status and reply.
pub type RequestOutcome = (ReplyStatus, Message);

/// A request that was started.
pub enum StartedRequest {
    /// The handler replied at once.
    Done(RequestOutcome),
    /// The handler is still running.
    Running(Pin<Box<dyn Future<Output = RequestOutcome> + Send>>),
}

/// The services that an endpoint offers.
#[derive(Default)]
pub struct Services {
    /// There are few services, so a linear search is faster than a hash table.
    handlers: RwLock<Vec<(ServiceId, Arc<dyn Service>)>>,
}

impl Services {
    /// Registers `handler` as `service`, replacing any earlier one.
    pub fn register(&self, service: ServiceId, handler: Arc<dyn Service>) {
        let mut offered = self.handlers.write();
        let former = match offered.iter_mut().find(|(number, _)| *number == service) {
            Some((_, former)) => Some(std::mem::replace(former, handler)),
            None => {
                offered.push((service, handler));
                None
            }
        };
        // Handlers are dropped outside the lock, because a handler may own the endpoint.
        drop(offered);
        drop(former);
    }

    pub fn contains(&self, service: ServiceId) -> bool {
        self.find(service).handler.is_some()
    }

    /// Removes all services.
    pub fn clear(&self) {
        let all = std::mem::take(&mut *self.handlers.write());
        // Handlers are dropped outside the lock, because a handler may own the endpoint.
        drop(all);
    }

    /// Looks a service up once for a batch of requests.
    pub fn find(&self, service: ServiceId) -> ServiceLookup {
        let offered = self.handlers.read();
        let handler = offered.iter().find(|(number, _)| *number == service).map(|(_, it)| it.clone());
        ServiceLookup { service, handler }
    }
}

/// The result of a service lookup; the handler may be missing.
pub struct ServiceLookup {
    service: ServiceId,
    handler: Option<Arc<dyn Service>>,
}

impl ServiceLookup {
    /// Ends the batch: see [`Service::all_started`].
    pub fn all_started(self) {
        let ServiceLookup { service, handler: Some(handler) } = self else { return };
        if catch_unwind(AssertUnwindSafe(|| handler.all_started())).is_err() {
            tracing::error!(service = service.0, "a service panicked after a batch of requests");
        }
    }

    /// Starts a batch of one request.
    pub fn start_alone(self, from: Peer, request: Message) -> StartedRequest {
        let started = self.start(from, request);
        self.all_started();
        started
    }

    /// Starts a request: calls the handler and polls its future once, so that requests start in the order of these calls. If it
    /// is still pending, the caller must keep polling it.
    pub fn start(&self, from: Peer, request: Message) -> StartedRequest {
        let service = self.service;
        let allowed = from.node != NEWCOMER || service == MEMBERSHIP;
        let Some(handler) = self.handler.clone().filter(|_| allowed) else {
            return StartedRequest::Done((ReplyStatus::NoService, Message::default()));
        };
        let work = match catch_unwind(AssertUnwindSafe(|| handler.handle(from, request))) {
            Ok(Reply::Now(reply)) => return StartedRequest::Done(checked(service, from, reply)),
            Ok(Reply::Later(work)) => work,
            Err(_) => return StartedRequest::Done(crashed(service, from)),
        };
        let mut running = Box::pin(AssertUnwindSafe(work).catch_unwind().map(move |reply| match reply {
            Ok(reply) => checked(service, from, reply),
            Err(_) => crashed(service, from),
        }));
        // A no-op waker is enough: if the future is pending, the next poll registers a real one.
        match running.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => StartedRequest::Done(outcome),
            Poll::Pending => StartedRequest::Running(running),
        }
    }
}

fn checked(service: ServiceId, from: Peer, reply: Message) -> RequestOutcome {
    if reply.head.len() <= HEAD_BYTES_MAX && reply.bulk.len() <= BULK_BYTES_MAX {
        return (ReplyStatus::Answered, reply);
    }
    tracing::error!(service = service.0, %from, "a service's reply exceeds the message size limit");
    (ReplyStatus::Crashed, Message::default())
}

fn crashed(service: ServiceId, from: Peer) -> RequestOutcome {
    tracing::error!(service = service.0, %from, "a service panicked on a request");
    (ReplyStatus::Crashed, Message::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;
    use crate::service::*;
    use base::NodeId;

    struct EchoService;

    impl Service for EchoService {
        fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
            Reply::Now(request)
        }
    }

    #[test]
    fn a_newcomer_is_served_by_membership_only() {
        let services = Services::default();
        let all = [TREE, MEMBERSHIP, PROCESSES, LOAD, METADATA, OBJECTS, ADMIN, REPLOG, LOCKS];
        all.iter().for_each(|service| services.register(*service, Arc::new(EchoService)));
        let verdict =
            |node, role, service| match services.find(service).start(Peer { node, role }, Message::default())
            {
                StartedRequest::Done((verdict, _)) => verdict,
                StartedRequest::Running(_) => panic!("it answers at once"),
            };
        for service in all {
            for role in [Role::Control, Role::Data] {
                let served = verdict(NEWCOMER, role, service) == ReplyStatus::Answered;
                assert_eq!(served, service == MEMBERSHIP, "{service:?}");
                assert_eq!(verdict(NodeId(1), role, service), ReplyStatus::Answered);
            }
        }
    }
}
