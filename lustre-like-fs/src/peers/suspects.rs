//! Object servers that this node cannot reach although their nodes are UP.
//!
//! A slow disk is no reason: the test is a large message that the server answers from memory. The metadata server decides
//! which end is at fault.

use super::Peers;
use crate::model::Error;
use crate::rpc::{MetadataCall, ObjectCall, ObjectRequest};
use base::NodeId;
use bytes::Bytes;
use fabric::Priority;
use futures_util::future::{BoxFuture, select_ok};
use membership::NodeState;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The test message, large enough to take several packets on any network.
static PING: [u8; 128 << 10] = [0; 128 << 10];
/// The minimum time for which a disk or network path must stall before it counts as failed, however short the failure timeout is.
const HANG_LIMIT_MIN: Duration = Duration::from_secs(10);
const PING_PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct SuspectedServers {
    /// The nodes to which a task is testing the path.
    tested: Mutex<BTreeSet<NodeId>>,
    unreachable: watch::Sender<BTreeSet<NodeId>>,
}

impl Peers {
    /// How long a disk or network path may stall. It is below the failure timeout, to leave time for the failover.
    pub fn hang_limit(&self) -> Duration {
        (Duration::from_millis(self.view().timeouts().failure_ms.into()) * 4 / 5).max(HANG_LIMIT_MIN)
    }

    /// To be raced against a request to the object server of `node`. Returns when that is not worth waiting for.
    pub async fn give_up_on(&self, node: NodeId) -> Error {
        let started = Instant::now();
        while !self.has_given_up_on(node) {
            sleep(self.hang_limit() / 4).await;
            Box::pin(self.suspect(node)).await;
        }
        let peer = fabric::Peer { node, role: fabric::Role::Data };
        let (target, service, stage) =
            (fabric::CallTarget::Peer(peer), fabric::service::OBJECTS, fabric::TimeoutStage::Reply);
        let source = fabric::Error::Deadline { target, service, stage, after: started.elapsed() };
        Error::Unreachable { node, service: "object server", source }
    }

    pub fn has_given_up_on(&self, node: NodeId) -> bool {
        self.suspects.unreachable.borrow().contains(&node)
    }

    /// Has the path to `node` tested, and returns when a test has ended.
    async fn suspect(&self, node: NodeId) {
        let mut results = self.suspects.unreachable.subscribe();
        if self.suspects.tested.lock().insert(node) {
            self.transport.spawn(self.clone().test_path(node));
        }
        let _ = results
            .wait_for(|unreachable| {
                unreachable.contains(&node) || !self.suspects.tested.lock().contains(&node)
            })
            .await;
    }

    fn test_path(self, node: NodeId) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while !self.ping(node, self.hang_limit() / 2).await && self.is_alive(node) {
                // A metadata server of format 2 cannot act on an accusation, so then the requests go on waiting.
                if self.is_still_unreachable(node).await
                    && timeout(self.hang_limit(), self.metadata(MetadataCall::Accuse(node.0)))
                        .await
                        .is_ok_and(|reply| reply.is_ok())
                    && self.suspects.unreachable.send_if_modified(|unreachable| unreachable.insert(node))
                {
                    tracing::warn!(%node, "its object server does not answer large messages; other copies are used");
                }
            }
            self.suspects.tested.lock().remove(&node);
            self.suspects.unreachable.send_modify(|unreachable| _ = unreachable.remove(&node));
        })
    }

    /// Whether only the path to `node` is broken: the node is UP and this one reaches the metadata server, but a ping fails.
    async fn is_still_unreachable(&self, node: NodeId) -> bool {
        let is_up = || self.view().node(node).is_some_and(|row| row.state() == NodeState::Up);
        is_up()
            && self.metadata(MetadataCall::Servers(())).await.is_ok()
            && !self.ping(node, self.hang_limit() / 4).await
            && is_up()
    }

    /// Whether a large message gets to the object server and back in time, on any channel: waiting requests may have filled one.
    pub async fn ping(&self, node: NodeId, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let on = |priority| {
            Box::pin(async move {
                let request = ObjectRequest::new(Default::default(), ObjectCall::Identify(()));
                loop {
                    let left = deadline.saturating_duration_since(Instant::now());
                    match self
                        .object_once(node, request.clone(), Bytes::from_static(&PING), priority, left)
                        .await
                    {
                        Ok(()) => return Ok(()),
                        Err(error) if left.is_zero() || !self.is_alive(node) => return Err(error),
                        Err(_) => sleep_until(deadline.min(Instant::now() + PING_PAUSE)).await,
                    }
                }
            })
        };
        select_ok([on(Priority::Meta), on(Priority::Data)]).await.is_ok()
    }
}
