//! A primary's part in rebuilding a stale copy, in place. The copy gets every change, while it is reconciled with the others
//! piece by piece under the range lock. So the object stays in use, and the work ends however busy it is.

use super::ObjectError;
use super::copies::{ObjectReplicator, WHOLE, load_history};
use super::placement::{CachedPlacement, PlacementEntry};
use super::reconcile::{PIECE_BYTES, ReconcileTask};
use crate::model::{Extent, ObjectId, ObjectRef, StoreNumber};
use crate::rpc::{
    MISDIRECTED, OVERTAKEN, ObjectCall, ObjectList, ObjectRequest, ObjectResponse, RebuildAttempt,
    RebuildStep, VersionStamp,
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
            response.offset =
                self.prepare(known.placement.reference(object), step.rebuild).await?.then_some(0);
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
            response.omits_copy |= outcome.omits_copy;
            self.conclude_piece(&task, outcome, &mut response.damage).await?;
            failure.map_or(Ok(()), Err)?;
        }
        if response.offset.is_none() {
            self.finish(&entry, object, step).await?;
        }
        Ok(response)
    }

    /// Gives the target the length of this copy. False if the object was never written, and the target has nothing now.
    async fn prepare(&self, object: ObjectRef, rebuild: RebuildAttempt) -> Result<bool, ObjectError> {
        let (target, source) = (StoreNumber(rebuild.target), self.store.get(object).await?);
        let theirs = self.stamp_of_target(object, rebuild).await?;
        if theirs.version > source.as_ref().map_or(0, |source| source.stamp().version) {
            return Err(ObjectError::Other(format!(
                "the copy on node {target} is newer than the current one, so it is kept"
            )));
        }
        let nothing = Bytes::new().into();
        let send =
            |call| self.apply_on(target, rebuild.order(object.into(), theirs.sequence, call), &nothing);
        let destroy = || send(ObjectCall::Destroy(ObjectList::of([ObjectId::from(object).into()])));
        let Some(source) = source else { return destroy().await.map(|_| false) };
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::EmptiesTarget) {
            destroy().await?;
        }
        let length = source.length().await;
        match send(ObjectCall::Prepare(length)).await {
            // The target runs format 2, which lacks this call.
            Err(ObjectError::System(Errno::NOSYS)) => {
                destroy().await?;
                send(ObjectCall::Truncate(length)).await.map(|_| true)
            }
            prepared => prepared.map(|_| true),
        }
    }

    async fn stamp_of_target(
        &self,
        object: ObjectRef,
        rebuild: RebuildAttempt,
    ) -> Result<VersionStamp, ObjectError> {
        let stat = ObjectCall::Stat(ObjectList::of([ObjectId::from(object).into()]));
        Ok(self.peers.store(StoreNumber(rebuild.target), stat).await?.stamps.pop().unwrap_or_default())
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
        let (own, time) = (source.stamp(), stat.mtime);
        let truncate = |theirs| {
            let order = rebuild.order(object.into(), theirs, ObjectCall::Truncate(stat.length));
            send(ObjectRequest { time, sequence: own.sequence, ..order })
        };
        let mut theirs = own.sequence;
        match truncate(theirs).await {
            // The target has the number of a change that was never acknowledged.
            Err(ObjectError::System(OVERTAKEN)) => {
                theirs = self.stamp_of_target(object, rebuild).await?.sequence;
                truncate(theirs).await?
            }
            truncated => truncated?,
        };
        let history = load_history(&self.store, &source).await?;
        // The truncation has cleared the target's.
        if !history.is_empty() {
            send(rebuild.order(object.into(), theirs, ObjectCall::RecordAppends(history))).await?;
        }
        drop(lock);
        send(ObjectRequest {
            sync_tag: source.stamp().sync_tag,
            ..ObjectRequest::new(copy, ObjectCall::Sync(()))
        })
        .await?;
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
