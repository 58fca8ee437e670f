//! Finds the queue's leader among the cluster's voters.

use crate::wire::{NotUpgraded, Operation, Reply, Request, VERSION};
use base::NodeId;
use fabric::{Endpoint, ServiceId};
use membership::View;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

pub const SERVICE: ServiceId = ServiceId(21);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BUDGET: Duration = Duration::from_secs(10);

pub struct Router {
    endpoint: Endpoint,
    pub views: watch::Receiver<Arc<View>>,
    last_leader: Mutex<Option<NodeId>>,
}

/// Gives a request its time and identity.
pub fn stamp(request: Request) -> Request {
    Request {
        time: crate::now(),
        session: getrandom::u64().expect("the kernel has randomness"),
        version: VERSION,
        ..request
    }
}

impl Router {
    pub fn new(endpoint: Endpoint, views: watch::Receiver<Arc<View>>) -> Router {
        Router { endpoint, views, last_leader: Mutex::default() }
    }

    pub fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    /// `None` if the node is DOWN or does not reply.
    pub async fn to_node(&self, node: NodeId, request: &Request) -> Option<Reply> {
        self.view().node(node).filter(|node| node.is_alive())?;
        launcher::rpc::call(&self.endpoint, node, SERVICE, request, CALL_TIMEOUT).await
    }

    /// Has the leader carry a request out, once. The first change creates the queue.
    pub async fn to_leader(&self, request: Request) -> Reply {
        let (request, start) = (stamp(request), Instant::now());
        let mut cause = "most of the cluster's voters must be UP".to_owned();
        while start.elapsed() < RETRY_BUDGET {
            let (view, last) = (self.view(), *self.last_leader.lock());
            let voters = view.voters.iter().copied().map(NodeId).filter(|node| Some(*node) != last);
            let (mut exists, mut replies) = (last.is_some(), 0);
            for node in last.into_iter().chain(voters) {
                let Some(reply) = self.to_node(node, &request).await else { continue };
                let Some(knows_queue) = reply.knows_queue else {
                    *self.last_leader.lock() = Some(node);
                    return reply;
                };
                if reply.version == 0 && request.operation.as_ref().is_some_and(Operation::is_extended) {
                    return Reply::refusal(NotUpgraded(format!("node {node}")));
                }
                exists |= knows_queue;
                replies += 1;
            }
            if !exists && replies > view.voters.len() / 2 {
                if request.operation.as_ref().is_some_and(|operation| {
                    operation.is_read() && !matches!(operation, Operation::ActiveOn(_))
                }) {
                    return Reply::default();
                }
                if let Some(reply) = self
                    .to_node(NodeId(view.master), &Request::new(request.session, Operation::Found(())))
                    .await
                    && !reply.error.is_empty()
                {
                    cause = reply.error;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Reply::refusal(format!(
            "the batch queue is unavailable ({cause}); check `ssi jobs` before you repeat a change"
        ))
    }
}
