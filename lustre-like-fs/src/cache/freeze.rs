//! Holds back the changes of a node's programs while a snapshot is taken, so that it has one instant of all nodes.

use super::{Backend, Cache};
use crate::model::Error;
use crate::rpc::Freeze;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};
use tokio::time::{sleep, timeout};

/// Without a word from the leader, a freeze ends this long after its timeout. The snapshot then fails.
const HOLD_MAX: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct ChangeGate {
    /// Held for reading by each request that changes something.
    changes: Arc<RwLock<()>>,
    state: Mutex<GateState>,
}

#[derive(Default)]
struct GateState {
    frozen: Option<(u64, OwnedRwLockWriteGuard<()>)>,
    /// The last attempt that has ended, and whether its freeze had held. The leader may send either callback twice.
    ended: (u64, bool),
}

impl ChangeGate {
    /// Waits while the node is frozen. A freeze waits for the guard.
    pub async fn admit_change(&self) -> RwLockReadGuard<'_, ()> {
        self.changes.read().await
    }

    /// EAGAIN unless the node has been frozen for this attempt until now.
    pub(super) fn thaw(&self, attempt: u64) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.ended.0 != attempt {
            state.ended = (attempt, state.frozen.take_if(|(own, _)| *own == attempt).is_some());
        }
        Ok(state.ended.1.then_some(()).ok_or(Errno::AGAIN)?)
    }
}

impl Cache {
    pub(super) async fn freeze(
        self: &Arc<Self>,
        client: &impl Backend,
        Freeze { attempt, timeout_ms }: Freeze,
    ) -> Result<(), Error> {
        let (cache, client, limit) = (self.clone(), client.clone(), Duration::from_millis(timeout_ms));
        {
            let frozen = &mut self.gate.state.lock().frozen;
            // An earlier leader may have left its freeze behind.
            frozen.take_if(|(other, _)| *other != attempt);
            if frozen.is_some() {
                return Ok(());
            }
        }
        let freeze = async {
            let guard = self.gate.changes.clone().write_owned().await;
            // A flush must not be cancelled halfway.
            let sent = service::task::spawn(async move {
                cache.drain_all(&client).await;
                cache.send_changes(true).await
            });
            sent.await.map_err(|_| Error::Stopped)?.map(|()| guard)
        };
        let guard = timeout(limit, freeze).await.map_err(|_| Errno::AGAIN)??;
        let mut state = self.gate.state.lock();
        (state.ended.0 != attempt).then_some(()).ok_or(Errno::AGAIN)?;
        state.frozen = Some((attempt, guard));
        let cache = self.clone();
        service::task::spawn(async move {
            sleep(limit + HOLD_MAX).await;
            cache.gate.state.lock().frozen.take_if(|(own, _)| *own == attempt);
        });
        Ok(())
    }
}
