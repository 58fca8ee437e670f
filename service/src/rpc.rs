//! Calls between the daemons of different nodes, with protobuf requests and replies.

use crate::{Context, Duplicate};
use base::NodeId;
use bytes::Bytes;
use fabric::{Peer, Priority, Reply, ServiceId};
use futures_util::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;

/// Why a call got no reply. Unless the node is DOWN, the request may have been executed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node is DOWN, so nothing was sent.
    #[error("node {0} is DOWN")]
    Down(NodeId),
    /// The call timed out, the link broke, or the node lacks the service.
    #[error("no reply from node {0}: {1}")]
    Fabric(NodeId, #[source] fabric::Error),
    /// The reply is of another type.
    #[error("the reply of node {0} cannot be decoded: {1}")]
    Malformed(NodeId, #[source] prost::DecodeError),
}

impl Context {
    /// Calls service `number` in the same daemon on `node`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn call<R: Message + Default>(
        &self,
        node: NodeId,
        number: ServiceId,
        request: &impl Message,
        timeout: Duration,
    ) -> Result<R, Error> {
        let reply = self.call_raw(node, number, request.encode_to_vec().into(), timeout).await?;
        R::decode(reply).map_err(|error| Error::Malformed(node, error))
    }

    pub(crate) async fn call_raw(
        &self,
        node: NodeId,
        number: ServiceId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        if !self.view().node(node).is_some_and(|node| node.is_alive()) {
            return Err(Error::Down(node));
        }
        let peer = Peer { node, role: self.endpoint.local().role };
        let reply = self.endpoint.call(peer, number, Priority::Meta, message(request), timeout).await;
        Ok(reply.map_err(|error| Error::Fabric(node, error))?.head)
    }

    /// Serves `number` for the daemon's lifetime. The handler gets the caller's node. If a request cannot be decoded, or comes from a node
    /// outside the cluster, the handler gets `Request::default()`, which it must refuse.
    ///
    /// # Errors
    /// The number is in use.
    pub fn serve<Request, Replying>(
        &self,
        number: ServiceId,
        handler: impl Fn(NodeId, Request) -> Replying + Send + Sync + 'static,
    ) -> Result<(), Duplicate>
    where
        Request: Message + Default,
        Replying: Future<Output: Message> + Send + 'static,
    {
        self.serve_raw(number, move |from, request| {
            let reply = handler(from, Request::decode(request).unwrap_or_default());
            Box::pin(async move { reply.await.encode_to_vec().into() })
        })
    }

    pub(crate) fn serve_raw(
        &self,
        number: ServiceId,
        handler: impl Fn(NodeId, Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) -> Result<(), Duplicate> {
        if self.endpoint.is_serving(number) {
            return Err(Duplicate::Number(number.0));
        }
        let views = self.views.clone();
        let checked = move |from: NodeId, request: Bytes| {
            let is_member = views.borrow().node(from).is_some();
            handler(from, if is_member { request } else { Bytes::new() })
        };
        self.endpoint.serve(number, Arc::new(Handler(checked)));
        Ok(())
    }
}

struct Handler<F>(F);

impl<F: Fn(NodeId, Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static> fabric::Service
    for Handler<F>
{
    fn handle(self: Arc<Self>, from: Peer, request: fabric::Message) -> Reply {
        let reply = (self.0)(from.node, request.head);
        Reply::later(async move { message(reply.await) })
    }
}

fn message(head: Bytes) -> fabric::Message {
    fabric::Message { head, ..fabric::Message::default() }
}
