//! Sends requests to the queue's leader, or to a given node.

use crate::queue::Queue;
use crate::wire::{NotUpgraded, Reply, Request, VERSION};
use base::NodeId;
use membership::View;
use service::{Group, group, numbers};
use std::sync::Arc;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Router(pub Group<Queue>);

/// Sets a request's timestamp and this node's protocol version.
pub fn stamp(request: Request) -> Request {
    Request { time: crate::now(), version: VERSION, ..request }
}

impl Router {
    pub fn view(&self) -> Arc<View> {
        self.0.context().view()
    }

    /// Sends a request to `node`; `None` if the node is DOWN or does not reply.
    pub async fn to_node(&self, node: NodeId, request: &Request) -> Option<Reply> {
        self.0.context().call(node, numbers::QUEUE, request, CALL_TIMEOUT).await.ok()
    }

    /// Has the leader carry a request out, once. The first change creates the queue.
    pub async fn to_leader(&self, request: Request) -> Reply {
        self.0.call(&stamp(request)).await.unwrap_or_else(|error| match error {
            group::Error::Outdated(node) => Reply::refusal(NotUpgraded(format!("node {node}"))),
            cause => Reply::refusal(format!(
                "the batch queue is unavailable ({cause}); check `ssi jobs` before you repeat a change"
            )),
        })
    }
}
