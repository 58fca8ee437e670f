//! Keeps the copies of an object the same. Its primary orders each change, applies it to all current copies, and has those
//! that missed it marked stale before the client hears of success.

use super::ObjectError;
use super::direct::{self, Caching};
use super::object::ChangeOrder;
use super::placement::{CachedPlacement, PlacementCache, PlacementEntry};
use super::store::{OpenObject, SpaceClaim, Store};
use super::streams::{Direction, StreamTable};
use crate::model::{BLOCK, Extent, FILE_BYTES_MAX, ObjectId, ObjectRef, StoreNumber, sync_tag};
use crate::peers::{Peers, Pools, WritePayload, aligned_range};
use crate::rpc::{
    self, AllocateMode, MISDIRECTED, ObjectCall, ObjectRequest, ObjectResponse, Placement, PlacementRequest,
    RepairBasis, Summarize,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;

pub const WHOLE: Range<u64> = 0..u64::MAX;

type CopyReply = (StoreNumber, Result<ObjectResponse, ObjectError>);

pub struct ObjectReplicator {
    pub store: Arc<Store>,
    pub peers: Peers,
    pub placements: PlacementCache,
    /// The object server's buffer pools.
    pub buffers: Pools,
    pub streams: Mutex<StreamTable>,
    pub fence: super::fence::SnapshotFence,
    pub new_lives: super::lives::NewLives,
}

impl ObjectReplicator {
    /// Fails unless this server's copy is current.
    pub async fn require_current(&self, object: ObjectRef) -> Result<Arc<Placement>, ObjectError> {
        let (entry, local) = (self.placements.entry(object.into()), self.peers.local_store());
        let known = entry.placement(&self.peers, object.into(), |placement| placement.has(local)).await?;
        self.peers.lease().await;
        if known.placement.has(local) { Ok(known.placement) } else { Err(MISDIRECTED.into()) }
    }

    /// Fails unless this server is the primary. It takes over from those that are out of service, if its copy opens.
    pub async fn require_primary(
        &self,
        entry: &PlacementEntry,
        object: ObjectRef,
    ) -> Result<CachedPlacement, ObjectError> {
        let is_primary = |placement: &Placement| placement.primary() == Some(self.peers.local_store());
        let will_do =
            |placement: &Placement| is_primary(placement) && self.fence.primary.is_current(placement.epoch);
        let mut known = entry.placement(&self.peers, object.into(), will_do).await?;
        if !is_primary(&known.placement) && known.placement.has(self.peers.local_store()) {
            self.store.get(known.placement.reference(object)).await?;
            known = entry
                .placement(&self.peers, PlacementRequest { takes_over: true, ..object.into() }, will_do)
                .await?;
        }
        self.peers.lease().await;
        if is_primary(&known.placement) { Ok(known) } else { Err(MISDIRECTED.into()) }
    }

    /// Tells the leader of a change or sync that a stale copy is about to miss. Returns the placement for it.
    async fn announce(
        &self,
        entry: &PlacementEntry,
        request: &ObjectRequest,
    ) -> Result<CachedPlacement, ObjectError> {
        let mut notice = PlacementRequest::from(request.object);
        if request.call == Some(ObjectCall::Sync(())) {
            let own = self.store.get(request.object).await.ok().flatten();
            notice.will_sync = Some(own.map_or(u64::MAX, |own| own.stamp().sequence));
        } else {
            (notice.will_change, notice.will_empty) = (true, request.empties());
        }
        let known = entry
            .placement(&self.peers, notice, |placement| !placement.is_watched(request.empties()))
            .await?;
        if known.placement.primary() == Some(self.peers.local_store()) {
            Ok(known)
        } else {
            Err(MISDIRECTED.into())
        }
    }

    /// Applies a change or a sync to all copies, as their primary.
    pub async fn change(
        &self,
        mut request: ObjectRequest,
        mut payload: WritePayload,
    ) -> Result<ObjectResponse, ObjectError> {
        let (object, entry, local) =
            (request.object, self.placements.entry(request.object.into()), self.peers.local_store());
        let (range, needs_space) = affected(&request, &payload)?;
        let _lock = entry.lock(range.clone()).await;
        let mut known = self.require_primary(&entry, object).await?;
        if known.placement.is_watched(request.empties()) {
            // A change that is bound to fail must not cost the stale copy, which may be the only one that opens.
            if known.placement.current.len() == 1 && !request.empties() {
                self.store.get(known.placement.reference(object)).await?;
            }
            known = Box::pin(self.announce(&entry, &request)).await?;
        }
        if let Some(rpc::Appender { node, sender }) = request.appender {
            self.peers.admit(base::NodeId(node), sender).map_err(|_| rpc::APPENDER_ENDED)?;
        }
        let placement = &*known.placement;
        let mut _admitted = None;
        if request.overwritten(0).is_some() {
            _admitted = Some(self.fence.primary.admit(placement.epoch).await.ok_or(MISDIRECTED)?);
            (request.epoch.unwrap_or(0) >= placement.snapshot).then_some(()).ok_or(rpc::SHARED)?;
            request.epoch = Some(placement.epoch);
        }
        let own = match needs_space {
            true => self.store.get_or_create(placement.reference(object)).await.ok(),
            false => self.store.get(placement.reference(object)).await.ok().flatten(),
        };
        let latest = own.map_or(0, |own| own.stamp().sequence);
        if !matches!(request.call, Some(ObjectCall::Sync(()) | ObjectCall::RecordAppends(_))) {
            request.time = entry.next_time(request.time);
            request.sequence = entry.next_sequence(latest);
        }
        let syncs = request.syncs || request.call == Some(ObjectCall::Sync(()));
        request.lives = placement.lives;
        request.sync_tag =
            if syncs && placement.lives.is_some() { sync_tag(request.sequence.max(latest)) } else { 0 };
        let others: Vec<StoreNumber> = placement.stores().skip(1).collect();
        #[cfg(test)]
        let others =
            if crate::sim::has(crate::sim::CanaryBug::AcknowledgesEarly) { Vec::new() } else { others };
        match others.first() {
            Some(next) => self.peers.prepare(next.node(), range.start, &mut payload, &self.buffers).await,
            None => payload = payload.without_ciphertext(),
        }
        let (request, payload) = (&request, &payload);
        let on = |(holder, claim)| async move {
            // The target of a rebuild may have nothing yet.
            let object = ObjectRef {
                must_exist: object.must_exist && placement.has(holder),
                ..placement.reference(object)
            };
            let request = ObjectRequest { object, ..request.clone() };
            match claim {
                None => (holder, self.apply_on(holder, request, payload).await),
                claim => (holder, Box::pin(self.apply(request, payload, claim)).await),
            }
        };
        let (mut outcomes, mut own_claim) = (Vec::<CopyReply>::new(), None);
        // A full disk should refuse a write, and not cost a copy. So this copy changes only after the others, unless
        // the space is granted, as for a write that was buffered or comes with a sync: then all disks work at once.
        let is_granted =
            request.syncs && !request.may_lack_room || request.grant.is_some_and(|grant| grant.is_buffered);
        if needs_space && !is_granted && !others.is_empty() {
            let claim = match self.store.get_or_create(placement.reference(object)).await {
                Ok(open) => self.store.claim(&open, range, false).await,
                Err(fault) => Err(fault),
            };
            if let Err(ObjectError::System(Errno::NOSPC)) = claim {
                return Err(Errno::NOSPC.into());
            }
            own_claim = claim.ok();
            outcomes = join_all(others.iter().map(|holder| on((*holder, None)))).await;
            if outcomes.iter().all(|(_, result)| *result == Err(Errno::NOSPC.into())) {
                return Err(Errno::NOSPC.into());
            }
        }
        let rest = others.iter().copied().skip(outcomes.len()).chain([local]).chain(known.placement.target());
        outcomes
            .extend(join_all(rest.map(|holder| on((holder, own_claim.take_if(|_| holder == local))))).await);
        let response = Box::pin(self.conclude(object, &known.placement, outcomes)).await?;
        // Fail if the placement has changed: a new copy may have missed the change, or another primary may have ordered it
        // differently.
        entry.is_valid(&known).then_some(()).ok_or(MISDIRECTED)?;
        let sequence = if request.syncs { request.sequence } else { 0 };
        Ok(ObjectResponse { verifiers: placement.verifiers(object), sequence, ..response })
    }

    /// Applies a change from the primary to this copy. A former primary's late change must not overwrite its
    /// successor's, and neither must one that was meant for an earlier life of this copy.
    pub async fn follow(
        &self,
        from: StoreNumber,
        mut request: ObjectRequest,
        payload: WritePayload,
    ) -> Result<ObjectResponse, ObjectError> {
        let (object, entry, local) =
            (request.object, self.placements.entry(request.object.into()), self.peers.local_store());
        let is_follower = |placement: &Placement| {
            let has_role = match request.basis.as_ref().map(|basis| basis.rebuild) {
                Some(Some(rebuild)) => placement.rebuild == Some(rebuild),
                Some(None) => placement.has(local),
                None => placement.has(local) || placement.target() == Some(local),
            };
            let is_present = request.lives.is_none_or(|lives| placement.is_present_life(local, lives));
            #[cfg(test)]
            let is_present = is_present || crate::sim::has(crate::sim::CanaryBug::ObeysLateOrder);
            placement.primary() == Some(from) && has_role && is_present
        };
        let will_do = |placement: &Placement| is_follower(placement) && placement.lives >= request.lives;
        let known = entry.placement(&self.peers, object.into(), will_do).await?;
        is_follower(&known.placement).then_some(()).ok_or(MISDIRECTED)?;
        request.object = if known.placement.has(local) {
            known.placement.reference(object)
        } else {
            ObjectId::from(object).into()
        };
        let _lock = entry.lock_under(&known, affected(&request, &payload)?.0).await?;
        if let Some(basis) = &request.basis {
            let end = request.overwritten(payload.len() as u64).map_or(0, |range| range.end);
            Box::pin(self.require_basis(object.into(), basis, end)).await?;
        }
        let _admitted = match request.epoch {
            Some(epoch) => Some(self.fence.follower.admit(epoch).await.ok_or(MISDIRECTED)?),
            None => None,
        };
        self.new_lives.note(object.into(), &known.placement, local);
        self.apply(request, &payload, None).await
    }

    /// Fails unless the copy is still as a repair has found it. The repair writes up to `end`.
    async fn require_basis(
        &self,
        object: ObjectId,
        basis: &RepairBasis,
        end: u64,
    ) -> Result<(), ObjectError> {
        // A copy that does not open has taken no change.
        let Ok(Some(own)) = self.store.get(object.into()).await else { return Ok(()) };
        let is_unchanged = own.stamp().sequence <= basis.sequence;
        // A rebuild writes much, and is spared the second reading unless programs write too.
        let holds = match basis.blocks.as_ref().filter(|_| !is_unchanged || basis.rebuild.is_none()) {
            Some(Summarize { extent, digest }) => {
                (extent.length <= rpc::TRANSFER_BYTES_MAX as u64).then_some(()).ok_or(Errno::INVAL)?;
                let now = own.summarize(range_of(*extent)?).await?;
                now.digest_of(0..(extent.length / BLOCK) as usize) == *digest
                    && (is_unchanged || now.length >= Some(end))
            }
            None => is_unchanged,
        };
        Ok(holds.then_some(()).ok_or(rpc::OVERTAKEN)?)
    }

    /// If only some copies have the change, the others become stale, and the client has to send it again.
    async fn conclude(
        &self,
        object: ObjectRef,
        placement: &Placement,
        outcomes: Vec<CopyReply>,
    ) -> Result<ObjectResponse, ObjectError> {
        let (mut responses, mut failures) = (Vec::new(), Vec::new());
        for (holder, result) in outcomes {
            match result {
                Ok(response) => responses.push(response),
                Err(fault) => failures.push((holder, fault)),
            }
        }
        let own = failures.iter().find(|(holder, _)| *holder == self.peers.local_store());
        let Some((_, fault)) = own.or(failures.first()) else {
            let has_room = responses.iter().all(|response| response.has_room);
            let is_synced = responses.iter().all(|response| response.is_synced);
            return Ok(ObjectResponse { has_room, is_synced, ..responses.pop().unwrap_or_default() });
        };
        if responses.is_empty() {
            return Err(fault.clone());
        }
        for (holder, fault) in failures.iter().filter(|(holder, _)| self.peers.is_alive(holder.node())) {
            tracing::warn!(object.ino, object.stripe, %holder, %fault, "a copy has missed a change");
        }
        let failed: Vec<StoreNumber> = failures.iter().map(|(holder, _)| *holder).collect();
        let is_left =
            self.mark_stale(object, &failed).await? || !failed.iter().any(|holder| placement.has(*holder));
        Err(if is_left { MISDIRECTED.into() } else { fault.clone() })
    }

    /// Has the copies on `holders` marked stale. False if one of them is still current.
    pub async fn mark_stale(&self, object: ObjectRef, holders: &[StoreNumber]) -> Result<bool, ObjectError> {
        let failed = holders.iter().map(|holder| holder.0).collect();
        let placement =
            self.peers.placement(PlacementRequest { object, failed, ..PlacementRequest::default() }).await?;
        Ok(!placement.has(self.peers.local_store()) || !holders.iter().any(|holder| placement.has(*holder)))
    }

    /// Applies a change to the copy on `holder` alone.
    pub async fn apply_on(
        &self,
        holder: StoreNumber,
        request: ObjectRequest,
        payload: &WritePayload,
    ) -> Result<ObjectResponse, ObjectError> {
        if holder == self.peers.local_store() {
            return self.apply(request, payload, None).await;
        }
        let request = ObjectRequest { is_direct: true, ..request };
        checked(Box::pin(self.peers.send_payload(holder, request, payload.clone(), &self.buffers)).await?.0)
    }

    /// Whether a transfer goes through the page cache.
    pub fn caching(&self, object: ObjectRef, direction: Direction, range: &Range<u64>) -> Caching {
        let bypasses =
            self.store.suits_direct_io && self.streams.lock().may_bypass(object.into(), direction, range);
        if bypasses { Caching::Bypass } else { Caching::Keep }
    }

    /// Applies a change to this server's copy alone. Without a `claim` on its space, it makes one.
    async fn apply(
        &self,
        request: ObjectRequest,
        payload: &WritePayload,
        claim: Option<SpaceClaim<'_>>,
    ) -> Result<ObjectResponse, ObjectError> {
        let is_current = request.basis.as_ref().is_some_and(|basis| basis.rebuild.is_none());
        let ObjectRequest {
            object, checksums, time, sequence, grant, is_repair, syncs, sync_tag, call, ..
        } = request;
        let (store, grant, mut response) =
            (&*self.store, grant.unwrap_or_default(), ObjectResponse::default());
        match call.ok_or(Errno::NOSYS)? {
            ObjectCall::Sync(()) => Box::pin(store.sync_changes(object, sync_tag)).await?,
            ObjectCall::Write(offset) => {
                response.length = payload.len() as u64;
                let range = range_of(Extent { offset, length: response.length })?;
                let _changing = store.superblock.begin_change().await?;
                let open = store.get_or_create(object).await?;
                let claim = match claim {
                    Some(claim) => claim,
                    None => store.claim(&open, range.clone(), grant.is_buffered).await?,
                };
                let (mut bytes, mut caching) = (payload.bytes(), Caching::Keep);
                // Only a write for which no program waits may wait for the disk.
                if grant.is_buffered && self.caching(object, Direction::Write, &range) == Caching::Bypass {
                    if !direct::is_aligned(offset, &bytes)
                        && let Some(buffer) =
                            self.buffers.plain.borrow(aligned_range(offset, bytes.len()).end)
                    {
                        bytes = payload.copied_into(buffer, offset).bytes();
                    }
                    caching = Caching::Bypass.if_aligned(offset, &bytes);
                }
                match is_repair {
                    true => Box::pin(open.restore(offset, bytes, checksums, time, is_current)).await?,
                    false => {
                        open.write(offset, bytes, checksums, ChangeOrder { time, sequence }, caching).await?
                    }
                }
                response.has_room = claim.renew(grant);
                let advice = self.streams.lock().record(object.into(), Direction::Write, range);
                open.advise(advice, caching).await?;
                if syncs {
                    Box::pin(store.sync_changes(object, sync_tag)).await?;
                    response.is_synced = true;
                }
            }
            // Nothing changes, so nothing can be lost. A client would take the object's later removal for a loss.
            ObjectCall::Truncate(0) if matches!(store.get(object).await, Ok(None)) => {
                response.is_synced = true
            }
            call => Box::pin(self.apply_rare(object, call, ChangeOrder { time, sequence }, claim)).await?,
        }
        Ok(response)
    }

    async fn apply_rare(
        &self,
        object: ObjectRef,
        call: ObjectCall,
        mark: ChangeOrder,
        claim: Option<SpaceClaim<'_>>,
    ) -> Result<(), ObjectError> {
        let store = &*self.store;
        let _changing = store.superblock.begin_change().await?;
        let changed = match call {
            ObjectCall::RecordAppends(history) => {
                return save_history(store, &*store.get_or_create(object).await?, history).await;
            }
            // A rebuild empties its target. That counts as current from then on, whatever a power cut brings back.
            ObjectCall::Destroy(_) => {
                self.destroy_locked(object).await?;
                return store.sync_removals(&[object]).await;
            }
            ObjectCall::Release(list) => {
                let open = store.get(object).await?.ok_or(ObjectError::Missing)?;
                for extent in list.extents {
                    open.release_zeros(range_of(extent)?).await?;
                }
                open
            }
            ObjectCall::Prepare(length) => return store.salvage(object.into()).await?.resize(length).await,
            ObjectCall::MarkLost(lost) => {
                return store.mark_lost(object, lost.first_block, &lost.checksums).await;
            }
            ObjectCall::Allocate(allocate) => {
                let mode = AllocateMode::try_from(allocate.mode).map_err(|_| Errno::OPNOTSUPP)?;
                let (open, range) = (store.get_or_create(object).await?, range_of(allocate.extent)?);
                store.allocate(&open, mode, range.clone(), claim).await?;
                if allocate.keeps_space {
                    match open.allocate(AllocateMode::KeepSize, range).await {
                        // This copy has the same bytes as the others, and the client allocates the range again.
                        Err(ObjectError::System(Errno::NOSPC)) => {}
                        allocated => allocated?,
                    }
                }
                open
            }
            ObjectCall::Truncate(length) => {
                if length == 0 {
                    self.streams.lock().forget(object.into());
                }
                let open = match store.get(object).await {
                    Ok(Some(open)) => open,
                    Ok(None) if length == 0 => return Ok(()),
                    Ok(None) => store.get_or_create(object).await?,
                    // Truncating a lost object to 0 needs none of its data, so recreate it; the file can then be written again.
                    Err(ObjectError::Missing | ObjectError::BadHeader | ObjectError::Outdated)
                        if length == 0 =>
                    {
                        store.destroy(object).await?;
                        let open = store.get_or_create(ObjectId::from(object).into()).await?;
                        store.confirm(std::slice::from_ref(&open), object.version).await.map(|()| open)?
                    }
                    Err(fault) => return Err(fault),
                };
                save_history(store, &open, Vec::new()).await?;
                open.truncate(length).await.map(|()| open)?
            }
            _ => return Err(Errno::NOSYS.into()),
        };
        // The end of a rebuild repeats the number of the latest change, which is no news to a copy that had it.
        let sequence = if mark.sequence == changed.stamp().sequence { 0 } else { mark.sequence };
        changed.mark(ChangeOrder { sequence, ..mark }).await;
        Ok(())
    }
}

/// The bytes that a change has to lock, and whether it fills them.
fn affected(request: &ObjectRequest, payload: &WritePayload) -> Result<(Range<u64>, bool), Errno> {
    Ok(match request.call {
        Some(ObjectCall::Write(offset)) => (range_of(Extent { offset, length: payload.len() as u64 })?, true),
        Some(ObjectCall::Allocate(allocate)) => {
            (range_of(allocate.extent)?, allocate.mode() != AllocateMode::PunchHole)
        }
        Some(ObjectCall::Sync(())) => (0..0, false),
        _ => (WHOLE, false),
    })
}

/// Turns an error in another server's response into a local fault.
pub fn checked(response: ObjectResponse) -> Result<ObjectResponse, ObjectError> {
    match response.errno {
        0 => Ok(response),
        code if response.cause.is_empty() => Err(rpc::errno_of(code).into()),
        _ if response.is_out_of_service => Err(ObjectError::OutOfService(response.cause)),
        _ => Err(ObjectError::Other(response.cause)),
    }
}

pub fn range_of(Extent { offset, length }: Extent) -> Result<Range<u64>, Errno> {
    Ok(offset..offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)?)
}

pub async fn load_history(store: &Store, first: &OpenObject) -> Result<Vec<u8>, ObjectError> {
    let file = first.data.clone();
    store.disk.run(move || Ok(file.attribute()?)).await
}

/// On a filesystem without extended attributes nothing is saved, and a resent append fails.
pub async fn save_history(store: &Store, first: &OpenObject, value: Vec<u8>) -> Result<(), ObjectError> {
    let file = first.data.clone();
    store.disk.run(move || Ok(file.set_attribute(&value)?)).await
}
