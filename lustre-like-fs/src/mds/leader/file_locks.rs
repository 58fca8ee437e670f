//! The leader's handling of file lock requests: their order, waiting processes, and whether locks may be delegated.

use super::{Leader, LeaderState, Requester};
use crate::model::{Error, record};
use crate::namespace::{Store, read_all};
use crate::rpc::{CLOSING, CacheRequest, LockAction, LockRequest, MetadataResponse};
use base::NodeId;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// After this time a request that waits for a file lock returns, and its client asks again.
const LOCK_WAIT: Duration = Duration::from_secs(2);

impl LeaderState {
    pub fn wake_waiters(&mut self, ino: u64) -> Result<(), Error> {
        if self.waiters.any_on(ino) {
            self.waiters.wake(ino, &self.coordinator.namespace.change(0, |change| change.locks(ino))?);
        }
        Ok(())
    }

    /// Records that a descriptor of each of these handles has just been closed.
    pub fn note_closing(&mut self, node: NodeId, handles: &[u64]) {
        self.closing.extend(handles.iter().map(|handle| ((node.0, *handle), Instant::now())));
        self.closing.retain(|_, closed| closed.elapsed() < CLOSING);
    }

    /// Updates the waiters after a request has been executed. If it has to wait, the result ends that wait.
    fn finish_lock(
        &mut self,
        node: NodeId,
        request: &LockRequest,
        response: &mut MetadataResponse,
    ) -> Result<Option<oneshot::Receiver<()>>, Error> {
        let (wanted, mut woken) = (request.lock, None);
        match (request.action(), response.conflict) {
            (LockAction::Wait, Some(held)) => woken = Some(self.waiters.add(wanted, held.owner)?),
            (LockAction::Close, _) if !response.held.is_empty() => self.note_closing(node, &[wanted.handle]),
            (_, Some(held)) => {
                let closed = self.closing.get(&(held.owner.node, held.handle));
                response.closing = closed.is_some_and(|closed| closed.elapsed() < CLOSING)
            }
            _ => {}
        }
        self.wake_waiters(wanted.ino).map(|()| woken)
    }
}

impl Leader {
    pub async fn lock(
        &self,
        from: Requester<'_>,
        cache: Option<CacheRequest>,
        request: LockRequest,
    ) -> Result<MetadataResponse, Error> {
        let executed = self.execute_lock(from, cache, request);
        match request.action() {
            LockAction::CancelWait => {
                let _turn = self.lock_requests.lock(request.lock.ino).await;
                self.with(|core| {
                    self.peers.admit(from.client.node, from.sender)?;
                    core.waiters.cancel(&request.lock);
                    core.wake_waiters(request.lock.ino)
                })?
            }
            // The limit includes the recalls, because these may need the channel on which the waits arrive.
            LockAction::Wait => {
                let deadline = Instant::now() + LOCK_WAIT;
                if let Some((_, Some(woken))) = timeout_at(deadline, executed).await.ok().transpose()? {
                    let _ = timeout_at(deadline, woken).await;
                }
            }
            _ => return Ok(executed.await?.0),
        }
        Ok(MetadataResponse::default())
    }

    async fn execute_lock(
        &self,
        from: Requester<'_>,
        cache: Option<CacheRequest>,
        request: LockRequest,
    ) -> Result<(MetadataResponse, Option<oneshot::Receiver<()>>), Error> {
        // A request that has waited for a recall must not take effect after its own repetition, and a later unlock.
        let _turn = self.lock_requests.lock(request.lock.ino).await;
        let spare_bytes = self.spare_bytes();
        self.when_clear(|core, now| {
            self.peers.admit(from.client.node, from.sender)?;
            // What follows may grant a delegation between its reads, and so cannot start again.
            let store = core.coordinator.namespace.store();
            read_all(
                [record::locks_key(request.lock.ino), record::COUNTERS.into()].map(|key| store.read(&key)),
            )?;
            store.release();
            cache.iter().try_for_each(|_| core.admit(from.client))?;
            core.wake_waiters(request.lock.ino)?;
            // Only the leader wakes waiters and detects their deadlocks, so it has to see every change of their file's
            // locks.
            let may_delegate = !core.waiters.any_on(request.lock.ino) && self.all_know_delegations(core);
            let Some(mut response) =
                core.coordinator.lock(now, from.client, cache.as_ref(), &request, may_delegate)?
            else {
                return Ok(None);
            };
            response
                .cache
                .iter_mut()
                .for_each(|cache| from.add_credit(&core.coordinator, spare_bytes, cache));
            let woken = core.finish_lock(from.client.node, &request, &mut response)?;
            Ok(Some((response, woken)))
        })
        .await
    }

    /// Any node may become the leader, and one of an older release would grant file locks without a recall.
    fn all_know_delegations(&self, core: &LeaderState) -> bool {
        let namespace = &core.coordinator.namespace;
        self.peers.view().nodes.iter().all(|row| namespace.node(row.node_id()).knows_delegations)
    }

    /// For a node of an older release that has registered, and so may become the leader.
    pub fn recall_file_locks(&self) -> Result<(), Error> {
        self.with(|core| {
            core.coordinator.recall_file_locks(crate::host::now());
            self.send_callbacks(core);
            Ok(())
        })
    }
}
