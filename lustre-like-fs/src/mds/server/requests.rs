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

    /// Returns when the node's requests have ended that have begun before this call.
    pub async fn await_earlier(&self, node: NodeId) {
        // A later call, such as the repetition of one that has timed out, waits for this one.
        let (later, _held) = watch::channel(());
        let earlier = self.0.lock().insert(node, later);
        if let Some(earlier) = earlier {
            earlier.closed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    #[test]
    fn a_repeated_wait_lasts_as_long_as_the_first() {
        let (requests, node) = (RunningRequests::default(), NodeId(1));
        let early = requests.begin(node);
        let (mut first, mut second) =
            (pin!(requests.await_earlier(node)), pin!(requests.await_earlier(node)));
        let mut have_ended = || [&mut first, &mut second].map(|wait| wait.now_or_never().is_some());
        assert_eq!(have_ended(), [false, false]);
        let _late = requests.begin(node);
        drop(early);
        assert_eq!(have_ended(), [true, true]);
    }
}
