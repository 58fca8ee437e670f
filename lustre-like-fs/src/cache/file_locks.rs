//! Runs file lock requests under a delegation, and asks the server where there is none.

use super::state::{CacheAttempt, CacheState};
use super::{Cache, DELEGATIONS_MAX, InstalledReply, checked, now};
use crate::model::Error;
use crate::rpc::{CacheRequest, LockAction, LockRequest, MetadataCall, MetadataResponse};
use std::sync::atomic::Ordering::Relaxed;

impl Cache {
    /// Executes a request other than `Wait` and `CancelWait`. The caller sends one at a time for each file.
    pub async fn lock_file(&self, request: LockRequest) -> Result<MetadataResponse, Error> {
        let (handle, action) = (request.lock.handle, request.action());
        // This comes first, because a recall may flush the remaining locks as soon as the request has been executed.
        if action == LockAction::Close {
            self.state().closing.insert(now().steady, handle);
        }
        let mut response = self.execute_lock(request).await?;
        let closing = &mut self.state().closing;
        if !response.held.iter().any(|held| held.handle == handle) {
            closing.remove(handle);
        }
        if let Some(held) = response.conflict.filter(|held| held.owner.node == request.lock.owner.node) {
            response.closing |= closing.at(now().steady).any(|handle| handle == held.handle);
        }
        Ok(response)
    }

    async fn execute_lock(&self, request: LockRequest) -> Result<MetadataResponse, Error> {
        self.predecessor.resumed.wait().await;
        let (call, mut delegations) = (MetadataCall::Lock(request), 0);
        loop {
            if let Some(result) = self.lock_here(&request).await {
                self.counters.hits.fetch_add(1, Relaxed);
                return result;
            }
            self.counters.misses.fetch_add(1, Relaxed);
            // A request without the cache's part does not make a node that is stopping a client again.
            if self.is_leaving.load(Relaxed) {
                return Box::pin(self.peers.metadata(call)).await;
            }
            let execute =
                delegations >= DELEGATIONS_MAX || !self.state().has_room_for_file_locks(request.lock.ino);
            let finish = |state: &mut CacheState, InstalledReply { response, delegated, .. }| match delegated
            {
                true => state.lock_file(now(), &request).result(),
                false => Some(checked(response)),
            };
            let wishes = CacheRequest { execute, ..CacheRequest::default() };
            match Box::pin(self.exchange_with(&call, wishes, finish)).await? {
                Some(result) => return result,
                None => delegations += 1,
            }
        }
    }

    /// `None` if the server is needed.
    async fn lock_here(&self, request: &LockRequest) -> Option<Result<MetadataResponse, Error>> {
        loop {
            self.peers.lease().await;
            let changed = self.changed.notified();
            let attempt = self.state().lock_file(now(), request);
            match attempt {
                CacheAttempt::Blocked => changed.await,
                attempt => return attempt.result(),
            }
        }
    }
}

impl CacheAttempt {
    fn result(self) -> Option<Result<MetadataResponse, Error>> {
        if let CacheAttempt::Done(result) = self { Some(result.map(|response| *response)) } else { None }
    }
}
