//! Keeps the copies of an object the same. Its primary orders each change, applies it to all current copies, and has those
//! that missed it marked stale before the client hears of success.

use super::placement::{Entry, Known, Placements};
use super::store::Store;
use super::{Fault, append};
use crate::buffers::{Payload, Pool};
use crate::layout::FILE_BYTES_MAX;
use crate::peers::Peers;
use crate::rpc::{
    self, AllocateMode, Extent, MISDIRECTED, ObjectCall, ObjectRef, ObjectRequest, ObjectResponse, Placement,
    PlacementRequest,
};
use base::NodeId;
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;

/// With less space than this, clients wait for their writes, so that `write` itself reports ENOSPC.
const ROOM_BYTES: u64 = 1 << 30;
pub const WHOLE: Range<u64> = 0..u64::MAX;

type Outcome = (NodeId, Result<ObjectResponse, Fault>);

pub struct Copies {
    pub store: Arc<Store>,
    pub peers: Peers,
    pub placements: Placements,
    /// Those of the server.
    pub buffers: Arc<Pool>,
    /// The canary of the fault tests: changes are acknowledged before the other copies have them.
    #[cfg(test)]
    pub acknowledges_early: std::sync::atomic::AtomicBool,
}

impl Copies {
    /// Fails unless this server's copy is current.
    pub async fn require_current(&self, object: ObjectRef) -> Result<Arc<Placement>, Fault> {
        let known =
            self.placements.entry(object.into()).placement(&self.peers, object, false, |_| true).await?;
        self.peers.lease().await;
        if known.placement.has(self.peers.local()) { Ok(known.placement) } else { Err(MISDIRECTED.into()) }
    }

    /// Fails unless this server is the primary. It takes over from those that are out of service, if its copy opens.
    pub async fn require_primary(&self, entry: &Entry, object: ObjectRef) -> Result<Known, Fault> {
        let is_primary = |placement: &Placement| placement.primary() == Some(self.peers.local());
        let mut known = entry.placement(&self.peers, object, false, is_primary).await?;
        if !is_primary(&known.placement) && known.placement.has(self.peers.local()) {
            self.store.get(object).await?;
            known = entry.placement(&self.peers, object, true, is_primary).await?;
        }
        self.peers.lease().await;
        if is_primary(&known.placement) { Ok(known) } else { Err(MISDIRECTED.into()) }
    }

    /// A change or a sync of all copies, as their primary.
    pub async fn change(
        &self,
        mut request: ObjectRequest,
        mut payload: Payload,
    ) -> Result<ObjectResponse, Fault> {
        let (object, entry, local) =
            (request.object, self.placements.entry(request.object.into()), self.peers.local());
        let (range, needs_space) = affected(&request, &payload)?;
        let _lock = entry.lock(range.clone()).await;
        let known = self.require_primary(&entry, object).await?;
        let is_sync = request.call == Some(ObjectCall::Sync(()));
        if !is_sync {
            request.time = entry.next_time(request.time);
        }
        let others: Vec<NodeId> = known.placement.nodes().skip(1).collect();
        #[cfg(test)]
        let others = if self.acknowledges_early.load(std::sync::atomic::Ordering::Relaxed) {
            Vec::new()
        } else {
            others
        };
        if !others.is_empty() && !payload.is_registered() {
            payload = self.buffers.share(payload.bytes);
        }
        let (request, payload, placement) = (&request, &payload, &*known.placement);
        let on = |node| async move {
            // The target of a rebuild may have nothing yet.
            let must_exist = object.must_exist && placement.has(node);
            let request = ObjectRequest { object: ObjectRef { must_exist, ..object }, ..request.clone() };
            (node, self.apply_on(node, request, payload).await)
        };
        let mut outcomes: Vec<Outcome> = Vec::new();
        // A full disk should refuse a write, and not cost a copy. So this copy changes only after the others.
        if needs_space && !others.is_empty() {
            if let Ok(open) = self.store.get_or_create(object).await
                && let Err(full @ Fault::System(Errno::NOSPC)) = open.check_space(range).await
            {
                return Err(full);
            }
            outcomes = join_all(others.iter().copied().map(on)).await;
            if outcomes.iter().all(|(_, result)| *result == Err(Errno::NOSPC.into())) {
                return Err(Errno::NOSPC.into());
            }
        }
        let rest = others.iter().copied().skip(outcomes.len()).chain([local]).chain(known.placement.target());
        outcomes.extend(join_all(rest.map(on)).await);
        let response = Box::pin(self.conclude(object, &known.placement, outcomes)).await?;
        // A new copy may have missed it, or another primary may have ordered it differently.
        if entry.is_valid(&known) { Ok(response) } else { Err(MISDIRECTED.into()) }
    }

    /// If only some copies have the change, the others become stale, and the client has to send it again.
    async fn conclude(
        &self,
        object: ObjectRef,
        placement: &Placement,
        outcomes: Vec<Outcome>,
    ) -> Result<ObjectResponse, Fault> {
        let (mut responses, mut failures) = (Vec::new(), Vec::new());
        for (node, result) in outcomes {
            match result {
                Ok(response) => responses.push(response),
                Err(fault) => failures.push((node, fault)),
            }
        }
        let own = failures.iter().find(|(node, _)| *node == self.peers.local());
        let Some((_, fault)) = own.or(failures.first()) else {
            let has_room = responses.iter().all(|response| response.has_room);
            return Ok(ObjectResponse { has_room, ..responses.pop().unwrap_or_default() });
        };
        if responses.is_empty() {
            return Err(fault.clone());
        }
        for (node, fault) in failures.iter().filter(|(node, _)| self.peers.is_alive(*node)) {
            tracing::warn!(object.ino, object.stripe, %node, %fault, "a copy has missed a change");
        }
        let failed: Vec<NodeId> = failures.iter().map(|(node, _)| *node).collect();
        let is_left =
            self.mark_stale(object, &failed).await? || !failed.iter().any(|node| placement.has(*node));
        Err(if is_left { MISDIRECTED.into() } else { fault.clone() })
    }

    /// False if one of them is still current.
    pub async fn mark_stale(&self, object: ObjectRef, nodes: &[NodeId]) -> Result<bool, Fault> {
        let failed = nodes.iter().map(|node| node.0).collect();
        let placement = self.peers.placement(PlacementRequest { object, failed, takes_over: false }).await?;
        Ok(!placement.has(self.peers.local()) || !nodes.iter().any(|node| placement.has(*node)))
    }

    /// A change of the copy on `node` alone.
    pub async fn apply_on(
        &self,
        node: NodeId,
        request: ObjectRequest,
        payload: &Payload,
    ) -> Result<ObjectResponse, Fault> {
        if node == self.peers.local() {
            return self.apply(request, payload.bytes.clone()).await;
        }
        let exposure = payload.expose();
        let mut buffer = exposure.grant(node, 0..payload.bytes.len());
        loop {
            let bulk = if buffer.is_some() { Bytes::new() } else { payload.bytes.clone() };
            let request = ObjectRequest { buffer: buffer.take(), is_direct: true, ..request.clone() };
            let (response, _) = Box::pin(self.peers.object(node, request, bulk, &exposure)).await?;
            if !response.transfer_failed {
                return checked(response);
            }
        }
    }

    /// A change of this server's copy alone.
    pub async fn apply(&self, request: ObjectRequest, bytes: Bytes) -> Result<ObjectResponse, Fault> {
        let ObjectRequest { object, checksums, time, call, .. } = request;
        let (store, mut response) = (&*self.store, ObjectResponse::default());
        match call.ok_or(Errno::NOSYS)? {
            ObjectCall::Write(offset) => {
                response.length = bytes.len() as u64;
                range_of(Extent { offset, length: response.length })?;
                let usable = store.get_or_create(object).await?.write(offset, bytes, checksums, time).await?;
                response.has_room = usable >= ROOM_BYTES;
            }
            call => Box::pin(self.apply_rare(object, call, time)).await?,
        }
        Ok(response)
    }

    async fn apply_rare(&self, object: ObjectRef, call: ObjectCall, time: i64) -> Result<(), Fault> {
        let store = &*self.store;
        let changed = match call {
            ObjectCall::Sync(()) => return store.sync(store.get(object).await?.as_slice(), |_| false).await,
            ObjectCall::RecordAppends(history) => {
                return append::save_history(store, &*store.get_or_create(object).await?, history).await;
            }
            ObjectCall::Allocate(allocate) => {
                let mode = AllocateMode::try_from(allocate.mode).map_err(|_| Errno::OPNOTSUPP)?;
                let open = store.get_or_create(object).await?;
                open.allocate(mode, range_of(allocate.extent)?).await.map(|()| open)?
            }
            ObjectCall::Truncate(length) => {
                let open = match store.get(object).await {
                    Ok(Some(open)) => open,
                    Ok(None) if length == 0 => return Ok(()),
                    Ok(None) => store.get_or_create(object).await?,
                    // Nothing of a lost object is wanted, so the file can be written again.
                    Err(Fault::Missing | Fault::BadHeader) if length == 0 => {
                        store.destroy(object).await?;
                        store.get_or_create(ObjectRef { must_exist: false, ..object }).await?
                    }
                    Err(fault) => return Err(fault),
                };
                append::save_history(store, &open, Vec::new()).await?;
                open.truncate(length).await.map(|()| open)?
            }
            _ => return Err(Errno::NOSYS.into()),
        };
        changed.set_time(time).await;
        Ok(())
    }
}

/// The bytes that a change has to lock, and whether it fills them.
fn affected(request: &ObjectRequest, payload: &Payload) -> Result<(Range<u64>, bool), Errno> {
    Ok(match request.call {
        Some(ObjectCall::Write(offset)) => {
            (range_of(Extent { offset, length: payload.bytes.len() as u64 })?, true)
        }
        Some(ObjectCall::Allocate(allocate)) => {
            (range_of(allocate.extent)?, allocate.mode() != AllocateMode::PunchHole)
        }
        Some(ObjectCall::Sync(())) => (0..0, false),
        _ => (WHOLE, false),
    })
}

/// Another server's response, as if it were this one's.
pub fn checked(response: ObjectResponse) -> Result<ObjectResponse, Fault> {
    match response.errno {
        0 => Ok(response),
        code if response.cause.is_empty() => Err(rpc::errno_of(code).into()),
        _ => Err(Fault::Other(response.cause)),
    }
}

pub fn range_of(Extent { offset, length }: Extent) -> Result<Range<u64>, Errno> {
    Ok(offset..offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)?)
}
