//! A primary's part in rebuilding a stale copy, in place. The copy gets every change, while it is reconciled with the others
//! piece by piece under the range lock. So the object stays in use, and the work ends however busy it is.

use super::ObjectError;
use super::copies::{ObjectReplicator, WHOLE, load_history};
use super::placement::{CachedPlacement, PlacementEntry};
use super::reconcile::{PIECE_BYTES, ReconcileTask};
use crate::model::{Extent, ObjectId, ObjectRef, StoreNumber};
use crate::rpc::{
    MISDIRECTED, ObjectCall, ObjectList, ObjectRequest, ObjectResponse, RebuildAttempt, RebuildStep,
};
use bytes::Bytes;
use rustix::io::Errno;

const PIECES_PER_STEP: usize = 4;

impl ObjectReplicator {
    /// The response has the bytes that were compared, and the damage that the current copies have.
    pub async fn rebuild(&self, object: ObjectRef, step: RebuildStep) -> Result<ObjectResponse, ObjectError> {
        let (entry, target) = (self.placements.entry(object.into()), StoreNumber(step.rebuild.target));
        let mut response = ObjectResponse { offset: step.offset, ..ObjectResponse::default() };
        if step.offset.is_none() {
            let _lock = entry.lock(WHOLE).await;
            let known = self.require_rebuild(&entry, object, step.rebuild).await?;
            response.offset = self.prepare(known.placement.reference(object), target).await?.then_some(0);
            if response.offset.is_none() {
                return Ok(response);
            }
        }
        for _ in 0..PIECES_PER_STEP {
            let Some(offset) = response.offset else { break };
            let _lock = entry.lock(offset..offset + PIECE_BYTES).await;
            let placement = &self.require_rebuild(&entry, object, step.rebuild).await?.placement;
            let extent = Extent { offset, length: PIECE_BYTES };
            let task = ReconcileTask {
                object,
                placement,
                extent,
                repairs: true,
                primary_wins: false,
                target: Some(target),
            };
            let outcome = self.reconcile(&task).await?;
            let failure = outcome.broken.first().map(|(_, fault)| fault.clone());
            (response.offset, response.length) = (outcome.next, response.length + outcome.compared);
            self.conclude_piece(&task, outcome, &mut response.damage).await?;
            failure.map_or(Ok(()), Err)?;
        }
        if response.offset.is_none() {
            self.finish(&entry, object, step).await?;
        }
        Ok(response)
    }

    /// Gives the target the length of this copy. False if the object was never written, and the target has nothing now.
    async fn prepare(&self, object: ObjectRef, target: StoreNumber) -> Result<bool, ObjectError> {
        let (copy, source) = (ObjectRef::from(ObjectId::from(object)), self.store.get(object).await?);
        let theirs = self.peers.store(target, ObjectCall::Stat(ObjectList::of([copy]))).await?.stamps.pop();
        if theirs
            .is_some_and(|theirs| theirs.version > source.as_ref().map_or(0, |source| source.stamp().version))
        {
            return Err(ObjectError::Other(format!(
                "the copy on node {target} is newer than the current one, so it is kept"
            )));
        }
        let destroy = || self.peers.store(target, ObjectCall::Destroy(ObjectList::of([copy])));
        let Some(source) = source else { return Ok(destroy().await.map(|_| false)?) };
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::EmptiesTarget) {
            destroy().await?;
        }
        let (length, nothing) = (source.length().await, Bytes::new().into());
        let send = |call| self.apply_on(target, ObjectRequest::new(copy, call), &nothing);
        match send(ObjectCall::Prepare(length)).await {
            // The target runs format 2, which lacks this call.
            Err(ObjectError::System(Errno::NOSYS)) => {
                destroy().await?;
                send(ObjectCall::Truncate(length)).await.map(|_| true)
            }
            prepared => prepared.map(|_| true),
        }
    }

    /// Sends the target the object's length, mtime, sequence number, append history and allocation, and syncs it.
    async fn finish(
        &self,
        entry: &PlacementEntry,
        object: ObjectRef,
        RebuildStep { rebuild, requires_space, .. }: RebuildStep,
    ) -> Result<(), ObjectError> {
        let (nothing, lock) = (Bytes::new().into(), entry.lock(WHOLE).await);
        let known = self.require_rebuild(entry, object, rebuild).await?;
        let source = self.store.get(known.placement.reference(object)).await?.ok_or(ObjectError::Missing)?;
        let (stat, copy) = (source.stat(object.stripe).await?, ObjectRef::from(ObjectId::from(object)));
        let send = |request| self.apply_on(StoreNumber(rebuild.target), request, &nothing);
        let truncate = ObjectRequest::new(copy, ObjectCall::Truncate(stat.length));
        send(ObjectRequest { time: stat.mtime, sequence: source.stamp().sequence, ..truncate }).await?;
        let history = load_history(&self.store, &source).await?;
        // The truncation has cleared the target's.
        if !history.is_empty() {
            send(ObjectRequest::new(copy, ObjectCall::RecordAppends(history))).await?;
        }
        drop(lock);
        send(ObjectRequest::new(copy, ObjectCall::Sync(()))).await?;
        match Box::pin(self.copy_allocation(entry, object, rebuild, &source)).await {
            Err(ObjectError::System(cause))
                if cause == Errno::OPNOTSUPP || (cause == Errno::NOSPC && !requires_space) =>
            {
                let store = StoreNumber(rebuild.target);
                tracing::warn!(object.ino, object.stripe, %store, %cause, "a new copy lacks its file's reserved space");
                Ok(())
            }
            copied => copied,
        }
    }

    pub(super) async fn require_rebuild(
        &self,
        entry: &PlacementEntry,
        object: ObjectRef,
        rebuild: RebuildAttempt,
    ) -> Result<CachedPlacement, ObjectError> {
        let known = self.require_primary(entry, object).await?;
        if known.placement.rebuild == Some(rebuild) { Ok(known) } else { Err(MISDIRECTED.into()) }
    }
}
