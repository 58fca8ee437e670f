//! Batches under way: said by a call, answered by its reply.
//!
//! ```text
//!  batch of A --call--> core of B --somebody was woken?--no--> reply: what there is to say to A
//!                                        | yes
//!                                        v
//!                         held: B's own users run --> reply: all that there is to say to A now
//! ```
//!
//! Whoever is told that others wait lets go as a rule, and whoever is let in soon lets go, too. So what is said to A waits until those of B's tasks that A has
//! woken have had their turn: a lock that goes to and fro costs one message each way, not one for each word of it.
//!
//! No task waits for a reply: the waker of a call is the batch itself, so that the thread which takes the reply off the wire hands it to the core.
//!
//! Invariant: what is held for a node is let go by whoever holds it, and by the clock if he is never heard of again.

use super::{Shared, State};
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

/// A batch that could not be sent for so long is given up; it is sent again as long as both ends live.
pub(super) const SEND_DEADLINE: Duration = Duration::from_secs(2);
/// So often whoever holds an answer lets others go first: those who were woken, and the one for whom the endpoint is driven.
const YIELDS: u32 = 3;

/// In a turn, who has said something.
#[derive(Clone, Copy, Debug)]
pub enum With {
    /// A user, or the clock.
    Nobody,
    /// A node that waits for a reply.
    Asker(NodeId),
    /// A node that has replied.
    Answerer(NodeId),
}

/// What a node is answered.
#[derive(Debug)]
pub enum Answer {
    /// This.
    Now(Bytes),
    /// What there is to say when others have had their turn.
    Later,
}

type Call = Pin<Box<dyn Future<Output = Result<Message, fabric::Error>> + Send>>;

/// A batch under way.
struct Saying {
    shared: Arc<Shared>,
    node: NodeId,
    call: Mutex<Option<Call>>,
}

impl State {
    /// Holds what is to be said to whoever has said something. False if that is nobody, or one who has replied and to whom there is nothing to say: what
    /// the woken say then is the first that goes.
    pub(super) fn hold(&mut self, with: With, now: Time) -> bool {
        let node = match with {
            With::Asker(node) => node,
            With::Answerer(node) if self.post.has_words(node) => node,
            With::Answerer(_) | With::Nobody => return false,
        };
        self.post.hold(now, node);
        true
    }
}

/// Calls another lock manager, which may have something to say in its reply. The call begins here and now.
pub fn say(shared: &Arc<Shared>, node: NodeId, head: Bytes) {
    let endpoint = shared.endpoint.clone();
    let message = Message { head, bulk: Bytes::new() };
    let call = async move {
        let peer = Peer { node, role: endpoint.local().role };
        endpoint.call(peer, service::LOCKS, Priority::Lock, message, SEND_DEADLINE).await
    };
    let call = Mutex::new(Some(Box::pin(call) as Call));
    Arc::new(Saying { shared: shared.clone(), node, call }).go_on();
}

impl Wake for Saying {
    fn wake(self: Arc<Self>) {
        self.go_on();
    }
}

impl Saying {
    fn go_on(self: Arc<Self>) {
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
                if let Err(error) = answered(&self.shared, node, reply.head) {
                    tracing::warn!(%error, "the lock manager of node {node} sent a malformed reply");
                }
            }
            // It is said again until the node is not in the view any more.
            Err(error) => tracing::debug!(%error, "a message to the lock manager of node {node} is delayed"),
        }
    }
}

/// What another node answers; often nothing.
///
/// # Errors
/// It is no batch.
fn answered(shared: &Arc<Shared>, from: NodeId, bytes: Bytes) -> Result<(), Error> {
    if bytes.is_empty() {
        return Ok(());
    }
    let (outcome, answer) =
        shared.turn_with(With::Answerer(from), |state, now| state.received(now, from, bytes));
    if matches!(answer, Answer::Later) {
        let shared = shared.clone();
        let endpoint = shared.endpoint.clone();
        endpoint.spawn(async move {
            others_first().await;
            shared.turn(|state, _| state.post.let_go(from));
        });
    }
    outcome
}

/// A batch of another node has come, and is answered by what there is to say to it.
///
/// # Errors
/// It is no batch.
pub fn asked(shared: &Arc<Shared>, from: NodeId, bytes: Bytes) -> Result<Reply, Error> {
    let (outcome, answer) =
        shared.turn_with(With::Asker(from), |state, now| state.received(now, from, bytes));
    let shared = shared.clone();
    let reply = match answer {
        Answer::Now(head) => Reply::Now(Message { head, bulk: Bytes::new() }),
        Answer::Later => Reply::later(async move {
            others_first().await;
            let ((), answer) = shared.turn_with(With::Asker(from), |state, _| state.post.let_go(from));
            let Answer::Now(head) = answer else { return Message::default() };
            Message { head, bulk: Bytes::new() }
        }),
    };
    outcome.map(|()| reply)
}

async fn others_first() {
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
