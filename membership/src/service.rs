//! The MEMBERSHIP fabric service: passes peers' requests to the core, and forwards join requests to the master.

use crate::core::Event;
use crate::rpc::{ChangeRequest, ReplyBody, Request, RequestBody, RpcReply};
use crate::runtime::{Input, RuntimeState};
use crate::table::TableUpdate;
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, NEWCOMER, Peer, Priority, Reply, Role, Service, service};
use prost::Message as _;
use replog::Envelope;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a long poll for a newer view waits before it returns an empty update.
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of a change that is forwarded to the master.
pub(crate) const FORWARD_DEADLINE: Duration = Duration::from_secs(2);

/// A one-way message that cannot be sent within this time is obsolete, and is dropped.
const SEND_DEADLINE: Duration = Duration::from_millis(500);
/// The log id of the cluster table's Raft group.
const LOG: u64 = 0;

/// The handler of the MEMBERSHIP service.
pub(crate) struct RequestHandler {
    shared: Arc<RuntimeState>,
}

impl RequestHandler {
    pub(crate) fn new(shared: Arc<RuntimeState>) -> RequestHandler {
        RequestHandler { shared }
    }

    async fn handle_request(&self, from: NodeId, request: Request) -> RpcReply {
        if from == NEWCOMER {
            return crate::admission::handle_request(&self.shared, request).await;
        }
        if let Some(RequestBody::Newer(newer)) = &request.ask {
            return ReplyBody::News(self.wait_for_update(newer.than).await).answer();
        }
        let change = match &request.ask {
            Some(RequestBody::Change(change)) if !change.forwarded => Some(change.clone()),
            _ => None,
        };
        let reply = self.shared.call_core(from, request).await;
        match (change, &reply.say) {
            // Forward only for a machine that is not a node yet, and so cannot reach the master itself.
            (Some(change), Some(ReplyBody::NotMaster(master))) if *master != 0 && from.0 == 0 => {
                let body = RequestBody::Change(ChangeRequest { forwarded: true, ..change });
                self.shared.call_peer(NodeId(*master), body, FORWARD_DEADLINE).await.unwrap_or(reply)
            }
            _ => reply,
        }
    }

    /// Waits for transitions after `epoch`. Returns an empty update on timeout.
    async fn wait_for_update(&self, epoch: u64) -> TableUpdate {
        let mut views = self.shared.history.watch();
        // A timeout is not an error.
        let _ = tokio::time::timeout(LONG_POLL_TIMEOUT, views.wait_for(|view| view.epoch > epoch)).await;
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

impl Service for RequestHandler {
    fn handle(self: Arc<Self>, from: Peer, message: Message) -> Reply {
        let mut decoded = Request::decode(message.head);
        if let Ok(Request { ask: Some(RequestBody::Log(bytes)), .. }) = &mut decoded
            && from.node != NEWCOMER
        {
            // Queue Raft messages synchronously, to keep their order.
            self.take_log(from, std::mem::take(bytes));
            return Reply::Now(Message {
                head: ReplyBody::Nothing(()).answer().encode_to_vec().into(),
                bulk: Bytes::new(),
            });
        }
        Reply::later(async move {
            let reply = match decoded {
                Ok(request) => self.handle_request(from.node, request).await,
                Err(error) => ReplyBody::Refused(format!("malformed request from {from}: {error}")).answer(),
            };
            Message { head: Bytes::from(reply.encode_to_vec()), bulk: Bytes::new() }
        })
    }
}

impl RuntimeState {
    /// Sends a request to this node's core, and waits for the reply.
    pub(crate) async fn call_core(&self, from: NodeId, request: Request) -> RpcReply {
        let (reply, answer) = oneshot::channel();
        if self.inbox.try_send(Input::Request { from, request, reply }).is_err() {
            return ReplyBody::Refused("this node's membership is overloaded or has ended".into()).answer();
        }
        answer
            .await
            .unwrap_or_else(|_| ReplyBody::Refused("this node's membership has ended".into()).answer())
    }

    /// Sends a request to another node's core; `None` if it cannot be reached.
    pub(crate) async fn call_peer(
        &self,
        node: NodeId,
        body: RequestBody,
        timeout: Duration,
    ) -> Option<RpcReply> {
        let request = self.request(body);
        let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
        let peer = Peer { node, role: Role::Control };
        let call = self.endpoint.call(peer, service::MEMBERSHIP, Priority::Control, message, timeout);
        RpcReply::decode(call.await.ok()?.head).ok()
    }

    /// Builds a request from this node.
    pub(crate) fn request(&self, body: RequestBody) -> Request {
        let epoch = self.history.view().epoch;
        Request { sender: self.local.id, incarnation: self.local.incarnation, epoch, ask: Some(body) }
    }

    /// Sends a Raft message. It may be lost; Raft retransmits what it needs.
    pub(crate) fn send_log(&self, envelope: &Envelope) {
        self.send_one_way(
            envelope.to.node,
            &self.request(RequestBody::Log(replog::wire::encode(LOG, envelope).into())),
        );
    }

    /// Sends a one-way message, which may be lost. All messages to one node stay in order, because a Raft heartbeat that overtook
    /// entries would look like a gap.
    pub(crate) fn send_one_way(&self, node: NodeId, request: &Request) {
        let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
        let peer = Peer { node, role: Role::Control };
        let sent = self.endpoint.send(peer, service::MEMBERSHIP, Priority::Control, message, SEND_DEADLINE);
        if let Err(error) = sent {
            tracing::trace!("a message to {peer} is lost: {error}");
        }
    }
}
