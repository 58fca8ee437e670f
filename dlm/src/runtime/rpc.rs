//! Carries batches as RPCs, with return traffic in the reply.
//!
//! ```text
//!  batch from A --call--> B's core --woke a task?--no--> reply: B's pending output for A
//!                                        | yes
//!                                        v
//!                         corked: B's woken tasks run --> reply: all output for A by then
//! ```
//!
//! A holder usually releases on a blocking callback, and a new holder usually releases soon. So B delays its output to A until
//! the tasks that A's batch woke have run. A lock that bounces between two nodes then costs one RPC message each way, not one per
//! protocol message.
//!
//! No task awaits a reply. The call is its own waker, so the thread that receives the reply applies it to the core.
//!
//! Invariant: the task that corks a peer also uncorks it. If it never runs again, the timer does.

use super::{Runtime, RuntimeState};
use crate::error::Error;
use base::{NodeId, Time};
use bytes::Bytes;
use fabric::{Message, Peer, Priority, Reply, service};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// The RPC timeout of one batch. The batch is resent for as long as both incarnations live.
pub(super) const SEND_DEADLINE: Duration = Duration::from_secs(2);
/// How many times a delayed reply yields to the scheduler, so that the woken tasks and the task that drives the endpoint can run.
const YIELDS: u32 = 3;

/// The origin of an update to the core.
#[derive(Clone, Copy, Debug)]
pub enum EventSource {
    /// A local owner or the timer.
    Local,
    /// A peer's request, which awaits a reply.
    Request(NodeId),
    /// A peer's reply.
    Reply(NodeId),
}

/// The reply to a peer's batch.
#[derive(Debug)]
pub enum BatchReply {
    /// Reply with these bytes.
    Now(Bytes),
    /// Build the reply after the woken tasks have run.
    Later,
}

type Call = Pin<Box<dyn Future<Output = Result<Message, fabric::Error>> + Send>>;

/// The RPC of one batch, polled by its own waker.
struct BatchCall {
    shared: Arc<Runtime>,
    node: NodeId,
    call: Mutex<Option<Call>>,
}

impl RuntimeState {
    /// Holds back (corks) the output to the peer that caused this update. Returns false for a local update, or for a peer's reply
    /// when no output is pending; the woken tasks' messages then go out first.
    pub(super) fn cork(&mut self, with: EventSource, now: Time) -> bool {
        let node = match with {
            EventSource::Request(node) => node,
            EventSource::Reply(node) if self.channels.has_output(node) => node,
            EventSource::Reply(_) | EventSource::Local => return false,
        };
        self.channels.cork(now, node);
        true
    }
}

/// Starts the RPC of a batch immediately, on this thread. The reply may carry a batch from the peer.
pub fn send_batch(shared: &Arc<Runtime>, node: NodeId, head: Bytes) {
    let endpoint = shared.endpoint.clone();
    let message = Message { head, bulk: Bytes::new() };
    let call = async move {
        let peer = Peer { node, role: endpoint.local().role };
        endpoint.call(peer, service::LOCKS, Priority::Lock, message, SEND_DEADLINE).await
    };
    let call = Mutex::new(Some(Box::pin(call) as Call));
    Arc::new(BatchCall { shared: shared.clone(), node, call }).poll_call();
}

impl Wake for BatchCall {
    fn wake(self: Arc<Self>) {
        self.poll_call();
    }
}

impl BatchCall {
    fn poll_call(self: Arc<Self>) {
        let waker = Waker::from(self.clone());
        let mut call = self.call.lock();
        let Some(Poll::Ready(called)) =
            call.as_mut().map(|call| call.as_mut().poll(&mut Context::from_waker(&waker)))
        else {
            return;
        };
        *call = None;
        drop(call);
        let node = self.node;
        match called {
            Ok(reply) => {
                if let Err(error) = on_reply(&self.shared, node, reply.head) {
                    tracing::warn!(%error, "the lock manager of node {node} sent a malformed reply");
                }
            }
            // The batch is resent until the node leaves the view.
            Err(error) => tracing::debug!(%error, "a message to the lock manager of node {node} is delayed"),
        }
    }
}

/// Handles a peer's reply, which is often empty.
///
/// # Errors
/// The reply is not a valid batch.
fn on_reply(shared: &Arc<Runtime>, from: NodeId, bytes: Bytes) -> Result<(), Error> {
    if bytes.is_empty() {
        return Ok(());
    }
    let (outcome, reply) =
        shared.update_from(EventSource::Reply(from), |state, now| state.received(now, from, bytes));
    if matches!(reply, BatchReply::Later) {
        let shared = shared.clone();
        let endpoint = shared.endpoint.clone();
        endpoint.spawn(async move {
            yield_to_woken().await;
            shared.update(|state, _| state.channels.uncork(from));
        });
    }
    outcome
}

/// Handles a peer's batch, and replies with the pending output for that peer.
///
/// # Errors
/// The request is not a valid batch.
pub fn on_request(shared: &Arc<Runtime>, from: NodeId, bytes: Bytes) -> Result<Reply, Error> {
    let (outcome, answer) =
        shared.update_from(EventSource::Request(from), |state, now| state.received(now, from, bytes));
    let shared = shared.clone();
    let reply = match answer {
        BatchReply::Now(head) => Reply::Now(Message { head, bulk: Bytes::new() }),
        BatchReply::Later => Reply::later(async move {
            yield_to_woken().await;
            let ((), answer) =
                shared.update_from(EventSource::Request(from), |state, _| state.channels.uncork(from));
            let BatchReply::Now(head) = answer else { return Message::default() };
            Message { head, bulk: Bytes::new() }
        }),
    };
    outcome.map(|()| reply)
}

async fn yield_to_woken() {
    let mut yields = 0;
    poll_fn(|context| {
        yields += 1;
        if yields > YIELDS {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
