//! The MEMBERSHIP fabric service: passes peers' requests to the core, and forwards join requests to the master.

use crate::core::Event;
use crate::shell::{Input, Shared};
use crate::table::Feed;
use crate::talk::{Answer, Ask, Change, Request, Say};
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, NEWCOMER, Peer, Priority, Reply, Role, Service, service};
use prost::Message as _;
use replog::Envelope;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a long poll for a newer view waits before it returns an empty update.
pub const NEWER_WAIT: Duration = Duration::from_secs(4);
/// The timeout of a change that is forwarded to the master.
const FORWARD_DEADLINE: Duration = Duration::from_secs(2);

/// A one-way message that cannot be sent within this time is obsolete, and is dropped.
const SEND_DEADLINE: Duration = Duration::from_millis(500);
/// The log id of the cluster table's Raft group.
const LOG: u64 = 0;

/// The handler of the MEMBERSHIP service.
pub(crate) struct Desk {
    shared: Arc<Shared>,
}

impl Desk {
    pub(crate) fn new(shared: Arc<Shared>) -> Desk {
        Desk { shared }
    }

    async fn answer(&self, from: NodeId, request: Request) -> Answer {
        if from == NEWCOMER {
            return crate::admission::answer(&self.shared, request).await;
        }
        if let Some(Ask::Newer(newer)) = &request.ask {
            return Say::News(self.news(newer.than).await).answer();
        }
        let change = match &request.ask {
            Some(Ask::Change(change)) if !change.forwarded => Some(change.clone()),
            _ => None,
        };
        let answer = self.shared.ask_core(from, request).await;
        match (change, &answer.say) {
            // Forward only for a machine that is not a node yet, and so cannot reach the master itself.
            (Some(change), Some(Say::NotMaster(master))) if *master != 0 && from.0 == 0 => {
                let ask = Ask::Change(Change { forwarded: true, ..change });
                self.shared.ask_peer(NodeId(*master), ask).await.unwrap_or(answer)
            }
            _ => answer,
        }
    }

    /// Waits for transitions after `epoch`. Returns an empty update on timeout.
    async fn news(&self, epoch: u64) -> Feed {
        let mut views = self.shared.history.watch();
        // A timeout is not an error.
        let _ = tokio::time::timeout(NEWER_WAIT, views.wait_for(|view| view.epoch > epoch)).await;
        self.shared.history.feed(epoch)
    }

    /// Passes a Raft message to the core.
    fn take_log(&self, from: Peer, bytes: Bytes) {
        match replog::wire::decode(bytes) {
            Ok((LOG, envelope)) if envelope.from.node == from.node && from.role == Role::Control => {
                // A full inbox drops the message, like a lossy link.
                let _ = self.shared.inbox.try_send(Input::Event(Event::Log(envelope)));
            }
            Ok((_, envelope)) => tracing::warn!("{from} claims to be {}", envelope.from),
            Err(error) => tracing::warn!("a message of {from}: {error}"),
        }
    }
}

impl Service for Desk {
    fn handle(self: Arc<Self>, from: Peer, message: Message) -> Reply {
        let mut decoded = Request::decode(message.head);
        if let Ok(Request { ask: Some(Ask::Log(bytes)), .. }) = &mut decoded
            && from.node != NEWCOMER
        {
            // Queue Raft messages synchronously, to keep their order.
            self.take_log(from, std::mem::take(bytes));
            return Reply::Now(Message {
                head: Say::Nothing(()).answer().encode_to_vec().into(),
                bulk: Bytes::new(),
            });
        }
        Reply::later(async move {
            let answer = match decoded {
                Ok(request) => self.answer(from.node, request).await,
                Err(error) => Say::Refused(format!("malformed request from {from}: {error}")).answer(),
            };
            Message { head: Bytes::from(answer.encode_to_vec()), bulk: Bytes::new() }
        })
    }
}

impl Shared {
    /// Sends a request to this node's core, and waits for the reply.
    pub(crate) async fn ask_core(&self, from: NodeId, request: Request) -> Answer {
        let (reply, answer) = oneshot::channel();
        if self.inbox.try_send(Input::Request { from, request, reply }).is_err() {
            return Say::Refused("this node's membership is overloaded or has ended".into()).answer();
        }
        answer.await.unwrap_or_else(|_| Say::Refused("this node's membership has ended".into()).answer())
    }

    /// Sends a request to another node's core; `None` if it cannot be reached.
    pub(crate) async fn ask_peer(&self, node: NodeId, ask: Ask) -> Option<Answer> {
        let request = self.request(ask);
        let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
        let peer = Peer { node, role: Role::Control };
        let call =
            self.endpoint.call(peer, service::MEMBERSHIP, Priority::Control, message, FORWARD_DEADLINE);
        Answer::decode(call.await.ok()?.head).ok()
    }

    /// Builds a request from this node.
    pub(crate) fn request(&self, ask: Ask) -> Request {
        let epoch = self.history.view().epoch;
        Request { sender: self.local.id, incarnation: self.local.incarnation, epoch, ask: Some(ask) }
    }

    /// Sends a Raft message. It may be lost; Raft retransmits what it needs.
    pub(crate) fn send_log(&self, envelope: &Envelope) {
        self.tell(envelope.to.node, &self.request(Ask::Log(replog::wire::encode(LOG, envelope).into())));
    }

    /// Sends a one-way message, which may be lost. All messages to one node stay in order, because a Raft heartbeat that overtook
    /// entries would look like a gap.
    pub(crate) fn tell(&self, node: NodeId, request: &Request) {
        let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
        let peer = Peer { node, role: Role::Control };
        let sent = self.endpoint.send(peer, service::MEMBERSHIP, Priority::Control, message, SEND_DEADLINE);
        if let Err(error) = sent {
            tracing::trace!("a message to {peer} is lost: {error}");
        }
    }
}
