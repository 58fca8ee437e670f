//! The clients' operations on the namespace, and their flushes.

use super::{Leader, LeaderState, LeaderStore};
use crate::mds::coordinator::Coordinator;
use crate::mds::overlay::BatchNumber;
use crate::model::Error;
use crate::namespace::FlushedRows;
use crate::rpc::{
    self, CacheRequest, CacheResponse, ClientId, Flush, MetadataCall, MetadataResponse, NamespaceOp,
};

/// The most bytes of changes that a client holds back before it has to flush.
const CREDIT_MAX: u64 = 1 << 20;
/// With snapshots a removal becomes the larger record of a retained file, and a flush must still fit into a log entry.
const CREDIT_WITH_SNAPSHOTS: u64 = 256 << 10;

/// Who has sent a request, and what its reply has to tell about snapshots.
#[derive(Clone, Copy)]
pub struct Requester<'a> {
    pub client: ClientId,
    pub sender: rpc::SenderInfo,
    /// It is called when the reply is made, because a snapshot may begin while the request waits for a lock.
    pub is_taking_snapshot: &'a (dyn Fn() -> bool + Sync),
}

impl Leader {
    /// An operation of the namespace. Also returns the latest batch that it has seen.
    pub async fn serve(
        &self,
        from: Requester<'_>,
        cache: Option<CacheRequest>,
        call: MetadataCall,
        is_resent: bool,
    ) -> Result<(MetadataResponse, BatchNumber), Error> {
        let spare_bytes = self.spare_bytes();
        let served = self.when_clear(|core, now| {
            // Checked again at the commit: a handle recorded after its node was cleaned up would stay.
            self.peers.admit(from.client.node, from.sender)?;
            cache.iter().try_for_each(|_| core.admit(from.client))?;
            let coordinator = &mut core.coordinator;
            coordinator.namespace.store().take_seen();
            if let Some(operation) = call.operation().filter(|_| is_resent) {
                coordinator.namespace.require_known_outcome(operation)?;
            }
            let mut response = coordinator.serve(now, from.client, cache.as_ref(), &call)?;
            if let Some(MetadataResponse { cache: Some(cache), .. }) = &mut response {
                from.add_credit(coordinator, spare_bytes, cache);
            }
            let seen = coordinator.namespace.store().take_seen().max(core.barrier);
            Ok(response.map(|response| (response, seen)))
        });
        let response = served.await?;
        if let Some(NamespaceOp::Release(handle)) = call.verb() {
            self.with(|core| core.wake_waiters(handle.ino))?;
        } else if let MetadataCall::SetCopies(set) = call {
            self.due.repairs.add(set.ino);
        }
        Ok(response)
    }

    /// Commits a client's changes. It never waits for a lock.
    pub async fn flush(
        &self,
        from: Requester<'_>,
        request: CacheRequest,
        mut flush: Flush,
    ) -> Result<CacheResponse, Error> {
        self.slices.admit().await;
        let (closing, mut rows) = (std::mem::take(&mut flush.closing), FlushedRows::from(flush));
        let as_of = self.commits.applied()?;
        if rows.has_inodes() {
            rows = self.read_applied_soon(|store| rows.compared_with(store)).await?;
        }
        self.meter.count_user(rows.user().filter(|_| request.user.is_none()));
        self.for_cache(from, |core| {
            core.note_closing(from.client.node, &closing);
            let store = core.coordinator.namespace.store();
            rows.refresh(store, |key| store.may_have_changed(key, as_of))?;
            core.coordinator.commit_flush(from.client, &request, &mut rows)
        })
    }

    /// Handles the cache protocol's other requests that never wait for a lock.
    pub async fn manage_cache(
        &self,
        from: Requester<'_>,
        request: CacheRequest,
        call: MetadataCall,
    ) -> Result<CacheResponse, Error> {
        self.peers.admit(from.client.node, from.sender)?;
        match call {
            MetadataCall::Leave(()) => self.release_locks(&[from.client], None).await?,
            MetadataCall::ReleaseAll(()) => self.release_locks(&[from.client], Some(request.number)).await?,
            _ => {}
        }
        self.for_cache(from, |LeaderState { coordinator, .. }| {
            match call {
                MetadataCall::Resume(resume) => return coordinator.resume(from.client, &request, &resume),
                MetadataCall::Leave(()) => coordinator.remove(from.client)?,
                _ => {}
            }
            Ok(CacheResponse::default())
        })
    }

    fn for_cache(
        &self,
        from: Requester<'_>,
        work: impl FnOnce(&mut LeaderState) -> Result<CacheResponse, Error>,
    ) -> Result<CacheResponse, Error> {
        let spare_bytes = self.spare_bytes();
        self.with(|core| {
            self.peers.admit(from.client.node, from.sender)?;
            core.queue.retry_behind(from.client);
            let mut response = work(core)?;
            from.add_credit(&core.coordinator, spare_bytes, &mut response);
            Ok(response)
        })
    }
}

impl Requester<'_> {
    /// Sets how many bytes of changes the client may leave unflushed. Flushes are never refused, so the credit of all
    /// clients together stays far below the free disk space.
    pub(super) fn add_credit(
        self,
        coordinator: &Coordinator<LeaderStore>,
        spare_bytes: u64,
        response: &mut CacheResponse,
    ) {
        response.has_snapshots =
            !coordinator.namespace.index.snapshots.all.is_empty() || (self.is_taking_snapshot)();
        let most = if response.has_snapshots { CREDIT_WITH_SNAPSHOTS } else { CREDIT_MAX };
        response.credit = spare_bytes.div_ceil(8 * coordinator.clients().len().max(1) as u64).min(most);
    }
}
