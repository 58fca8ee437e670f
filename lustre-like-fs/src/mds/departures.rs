//! When this node saw other nodes end. A new leader then waits for a dead node's kernel cache no longer than the old one would.

use crate::host::steady_now;
use crate::rpc::ClientId;
use membership::View;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// After this time a departure counts as having just happened, which only makes a new leader wait longer.
const KEPT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct DepartureTimes(Mutex<HashMap<ClientId, Duration>>);

impl DepartureTimes {
    /// When the client's node ended; `None` if this node did not see that.
    pub fn time_of(&self, client: ClientId) -> Option<Duration> {
        self.0.lock().get(&client).copied()
    }

    /// Records departures from the membership views until it is dropped.
    pub async fn follow(self: Arc<Self>, mut views: watch::Receiver<Arc<View>>) {
        let mut before = views.borrow_and_update().clone();
        while views.changed().await.is_ok() {
            let (view, now) = (views.borrow_and_update().clone(), steady_now());
            let lived = before.nodes.iter().filter(|row| row.is_alive());
            let lived = lived.map(|row| ClientId { node: row.node_id(), incarnation: row.incarnation });
            let ended = lived.filter(|client| crate::rpc::has_ended(&view, client.node, client.incarnation));
            let mut times = self.0.lock();
            times.retain(|_, time| now < *time + base::limits::shrinkable(KEPT, Duration::ZERO));
            times.extend(ended.map(|client| (client, now)));
            drop(times);
            before = view;
        }
    }
}
