//! Lets the leader wait for the requests that it is executing for a node. They outlive the daemon that has sent them.

use base::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

#[derive(Default)]
pub struct RunningRequests(Mutex<BTreeMap<NodeId, watch::Sender<()>>>);

/// To be held until its request has been executed.
pub struct RunningRequest {
    _held: watch::Receiver<()>,
}

impl RunningRequests {
    pub fn begin(&self, node: NodeId) -> RunningRequest {
        RunningRequest { _held: self.0.lock().entry(node).or_default().subscribe() }
    }

    /// Returns when the node's requests have ended that have begun since the last such call.
    pub async fn await_earlier(&self, node: NodeId) {
        let earlier = self.0.lock().remove(&node);
        if let Some(earlier) = earlier {
            earlier.closed().await;
        }
    }
}
