//! Sends requests to the queue's leader, or to a given node.

use crate::accounting::ResourcesUsed;
use crate::client::UNAVAILABLE;
use crate::job::Job;
use crate::queue::Queue;
use crate::wire::{NotUpgraded, Operation, Reply, Request, VERSION};
use base::NodeId;
use futures_util::future::join_all;
use membership::View;
use service::{Group, group, numbers};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that hangs delays a detailed listing by this long.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Router(pub Group<Queue>);

/// Sets a request's timestamp and this node's protocol version.
pub fn stamp(request: Request) -> Request {
    Request { time: crate::now(), version: VERSION, ..request }
}

/// True if this incarnation of a node has ended; 0 stands for the present one. Our membership view may be older than that
/// of the node that started a job, so an older incarnation in it is not a loss.
pub fn is_lost(view: &View, node: u32, incarnation: u64) -> bool {
    view.node(NodeId(node)).is_none_or(|node| match incarnation {
        0 => !node.is_alive(),
        _ => node.incarnation > incarnation || node.incarnation == incarnation && !node.is_alive(),
    })
}

impl Router {
    pub fn view(&self) -> Arc<View> {
        self.0.context().view()
    }

    /// Sends a request to `node`; `None` if the node is DOWN or does not reply.
    pub async fn to_node(&self, node: NodeId, request: &Request) -> Option<Reply> {
        self.0.context().call(node, numbers::QUEUE, request, CALL_TIMEOUT).await.ok()
    }

    /// Sends a request to all nodes that are alive, and waits for their replies.
    pub async fn to_live_nodes(&self, request: &Request) {
        let view = self.view();
        join_all(
            view.nodes
                .iter()
                .filter(|node| node.is_alive())
                .map(|node| self.to_node(node.node_id(), request)),
        )
        .await;
    }

    /// Fills in what the running ones of these jobs have used so far, as far as their nodes reply.
    pub async fn measure(&self, jobs: &mut [Job]) {
        let is_running = |job: &Job| job.state().is_active() && job.runs > 0;
        let slots = jobs.iter().filter(|job| is_running(job)).flat_map(|job| &job.slots);
        let (nodes, request) =
            (BTreeSet::from_iter(slots.map(|slot| slot.node)), Request::new(0, Operation::Measure(())));
        let ask = |node: &u32| tokio::time::timeout(MEASURE_TIMEOUT, self.to_node(NodeId(*node), &request));
        let replies = join_all(nodes.iter().map(ask)).await.into_iter().map(|reply| reply.ok().flatten());
        let replies: BTreeMap<u32, Option<Reply>> = nodes.iter().copied().zip(replies).collect();
        for job in jobs.iter_mut().filter(|job| is_running(job)) {
            let shares =
                job.slots.iter().map(|slot| replies[&slot.node].as_ref()?.used.get(&job.number).copied());
            job.used = Some(ResourcesUsed::sum(shares));
            let first = job.slots.first().and_then(|slot| replies[&slot.node].as_ref());
            job.external &= first
                .is_some_and(|own| own.used.contains_key(&job.number) && !own.timed.contains(&job.number));
            let lingers =
                |node: &u32| replies[node].as_ref().is_some_and(|own| own.lingering.contains(&job.number));
            if let Some(node) = job.slots.iter().map(|slot| slot.node).find(lingers) {
                job.message = format!("waiting for killed processes on node {node} to exit");
            }
        }
    }

    /// Has the leader carry a request out, once. The first change creates the queue.
    pub async fn to_leader(&self, request: Request) -> Reply {
        self.0.call(&stamp(request)).await.unwrap_or_else(|error| match error {
            group::Error::Outdated(node) => Reply::refusal(NotUpgraded(format!("node {node}"))),
            cause => Reply::refusal(format!(
                "{UNAVAILABLE} ({cause}); check `ssi jobs` before you repeat a change"
            )),
        })
    }
}
