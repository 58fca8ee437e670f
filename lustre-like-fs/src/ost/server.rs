//! The object server's RPC handler. It moves large payloads itself, so its buffer pool bounds its memory and its queue.

use super::activity::ProgramActivity;
use super::append::AppendSequencer;
use super::copies::{ObjectReplicator, range_of};
use super::disk::in_groups;
use super::object::ReadResult;
use super::removal::Removal;
use super::store::Store;
use super::streams::{Direction, StreamTable};
use super::{ObjectError, reconcile};
use crate::client::Client;
use crate::model::{BLOCK, DiskNumber, Error, ObjectStat, ObjectState, StoreNumber, checksum};
use crate::peers::{Buffer, ONE_SIDED_BYTES_MIN, Options, Peers, Pools, WritePayload};
use crate::rpc::{
    ObjectCall, ObjectList, ObjectRequest, ObjectResponse, READ_BYTES_MAX, Registration, VersionStamp,
};
use base::NodeId;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;

/// The least MiB of a disk's share, however many disks share the node's buffers.
const BUFFERS_MIN: usize = 8;

/// What an object server has served since its daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrafficCounters {
    /// RPCs of all kinds.
    pub requests: u64,
    /// Payload to and from the client on the same node.
    pub local_bytes: u64,
    /// Payload to and from other nodes, inside RPCs.
    pub inline_bytes: u64,
    /// Payload to and from other nodes, by one-sided reads and writes.
    pub one_sided_bytes: u64,
    /// The part of that which was sealed once, instead of being encrypted by each link.
    #[doc(hidden)]
    pub sealed_bytes: u64,
    /// How the store is accessed: `io_uring`, `threads`, `memory`, or `none` without a store.
    pub disk_io: &'static str,
}

pub struct ObjectServer {
    pub(super) copies: Result<ObjectReplicator, ObjectError>,
    pub(super) peers: Peers,
    /// The registration that the server sends next, or has sent.
    pub(super) registration: Mutex<Registration>,
    /// Every change of the state cancels the requests that are under way.
    pub(super) state: watch::Sender<ServingState>,
    pub(super) setting: StoreSetting,
    pub(super) activity: ProgramActivity,
    buffers: Pools,
    /// A separate pool, because an append holds its buffer while its writes wait for one on their primaries, and those hold
    /// theirs while they wait for one on the other copies.
    append_buffers: Pools,
    copy_buffers: Pools,
    appends: AppendSequencer,
    traffic: Mutex<TrafficCounters>,
}

impl ObjectServer {
    /// A server without a store fails every request with the reason.
    pub fn new(
        store: Result<Option<Arc<Store>>, &Error>,
        registration: Registration,
        setting: StoreSetting,
        mut peers: Peers,
        options: &Options,
    ) -> ObjectServer {
        (peers.lease, peers.disk) = (options.lease.clone(), DiskNumber::of_field(registration.disk));
        let store = store
            .map_err(|error| ObjectError::Other(error.to_string()))
            .and_then(|store| store.ok_or(Errno::NODEV.into()));
        // Each disk has pools of its own, so that one that hangs holds up no other.
        let buffers = (options.buffers_per_pool() / setting.disks.max(1))
            .max(BUFFERS_MIN.min(options.buffers_per_pool()));
        // With their ciphertext, the pools take two shares.
        let pools = |twelfths: usize| Pools::new(peers.transport.fabric(), buffers * twelfths / 12);
        let (buffers, disk_io) = (pools(9), store.as_ref().map_or("none", |store| store.disk.name()));
        let copies = store.map(|store| ObjectReplicator {
            store,
            peers: peers.clone(),
            placements: Default::default(),
            buffers: buffers.clone(),
            fence: Default::default(),
            new_lives: Default::default(),
            streams: Mutex::new(StreamTable::new(options.drop_behind)),
        });
        // Its client forwards only what lies in the buffers of the appends, and gets the smallest pools.
        let for_appends = Options { buffer_mib: 0, ..options.clone() };
        ObjectServer {
            copies,
            registration: Mutex::new(registration),
            state: watch::Sender::new(ServingState::Registering),
            setting,
            activity: ProgramActivity::default(),
            append_buffers: Pools { sealed: buffers.sealed.clone(), ..pools(3) },
            buffers,
            copy_buffers: pools(5),
            appends: AppendSequencer::new(Client::over(peers.clone(), &for_appends)),
            traffic: Mutex::new(TrafficCounters { disk_io, ..TrafficCounters::default() }),
            peers,
        }
    }

    pub fn traffic(&self) -> TrafficCounters {
        *self.traffic.lock()
    }

    pub(super) async fn execute(
        &self,
        from: NodeId,
        request: ObjectRequest,
        bulk: Bytes,
    ) -> Result<(ObjectResponse, Bytes), ObjectError> {
        self.traffic.lock().requests += 1;
        let call = request.call.as_ref().ok_or(Errno::NOSYS)?;
        if let Some(response) = self.about_server(call)? {
            return Ok((response, bulk));
        }
        let mut state = self.state.subscribe();
        let run =
            if let ObjectCall::Stat(list) | ObjectCall::SyncAndStat(list) = call { list.run } else { 0 };
        // The metadata server looks at the copies of a store that is registering.
        let is_early = run != 0 && matches!(call, ObjectCall::Stat(_));
        let ready = state.wait_for(|state| *state != ServingState::Registering || is_early);
        let trouble =
            ready.await.map_err(|_| Error::Stopped)?.refusal(call.is_read_only() && !request.is_direct);
        let copies = self.copies.as_ref().map_err(ObjectError::clone)?;
        trouble.map_or(Ok(()), Err)?;
        if run != 0 && run != self.registration.lock().run {
            return Err(ObjectError::OutOfService("it has restarted".into()));
        }
        let _active = is_for_program(&request).then(|| self.activity.begin());
        tokio::select! {
            biased;
            _ = state.changed() => Err(Error::Stopped.into()),
            result = self.serve(copies, from, request, bulk) => result,
        }
    }

    async fn serve(
        &self,
        copies: &ObjectReplicator,
        from: NodeId,
        mut request: ObjectRequest,
        bulk: Bytes,
    ) -> Result<(ObjectResponse, Bytes), ObjectError> {
        if request.voucher.is_some()
            && let Some(reply) = Box::pin(self.read_vouched(copies, from, &request)).await
        {
            return Ok(reply);
        }
        let (mut verifiers, mut is_only_copy) = (Vec::new(), true);
        if request.call.as_ref().is_some_and(ObjectCall::is_read_only) && !request.is_direct {
            let placement = copies.require_current(request.object).await?;
            let is_read_only = matches!(*self.state.borrow(), ServingState::ReadOnly(_));
            if is_read_only && self.registration.lock().has_lost_writes {
                Box::pin(self.defer_to_others(request.object, &placement)).await?;
            }
            (verifiers, is_only_copy) = (placement.verifiers(request.object), placement.current.len() == 1);
            request.object = placement.reference(request.object);
            if let Some(ObjectCall::Stat(list)) = &mut request.call {
                list.objects = vec![request.object];
            }
        }
        let is_unplaced = !request.is_resent;
        let resend = || ObjectResponse { transfer_failed: true, is_unplaced, ..ObjectResponse::default() };
        let mut response = match *request.call.as_ref().ok_or(Errno::NOSYS)? {
            ObjectCall::Read(extent) => {
                return self.read(copies, from, &request, range_of(extent)?).await;
            }
            ObjectCall::Write(_) => {
                let pool = if request.is_direct { &self.copy_buffers } else { &self.buffers };
                match self.receive(pool, from, &request, bulk).await? {
                    None => resend(),
                    Some(payload) if request.is_direct => {
                        copies
                            .follow(sender_of(from, &request), request, payload.without_ciphertext())
                            .await?
                    }
                    Some(payload) => copies.change(request, payload).await?,
                }
            }
            ObjectCall::Append(operation) => {
                match self.receive(&self.append_buffers, from, &request, bulk).await? {
                    None => resend(),
                    Some(payload) => {
                        let payload = payload.without_ciphertext();
                        Box::pin(self.appends.append(copies, from, &request, operation, &payload)).await?
                    }
                }
            }
            _ => Box::pin(self.manage(copies, from, request)).await?,
        };
        // Fail for a lost copy, so that the client tries another.
        if !is_only_copy && response.stats.iter().any(|stat| stat.state() == ObjectState::Lost) {
            return Err(ObjectError::Missing);
        }
        response.verifiers.append(&mut verifiers);
        Ok((response, Bytes::new()))
    }

    /// Serves a read without a placement. `None` if anything is amiss: the copy may then be stale.
    async fn read_vouched(
        &self,
        copies: &ObjectReplicator,
        from: NodeId,
        request: &ObjectRequest,
    ) -> Option<(ObjectResponse, Bytes)> {
        let (Some(voucher), Some(ObjectCall::Read(extent))) = (request.voucher, &request.call) else {
            return None;
        };
        let object = crate::model::ObjectRef { version: voucher.version, ..request.object };
        let open = self.serving_store().ok()?.get(object).await.ok()??;
        (open.length().await == voucher.length).then_some(())?;
        self.read(copies, from, &ObjectRequest { object, ..request.clone() }, range_of(*extent).ok()?)
            .await
            .ok()
    }

    /// A store that has lost writes and is out of service serves a read only if no other copy can.
    async fn defer_to_others(
        &self,
        object: crate::model::ObjectRef,
        placement: &crate::rpc::Placement,
    ) -> Result<(), ObjectError> {
        let Some(refusal) = self.state.borrow().refusal(false) else { return Ok(()) };
        let is_other =
            |store: &StoreNumber| *store != self.peers.local_store() && self.peers.is_alive(store.node());
        for store in placement.stores().filter(is_other) {
            let (request, nothing) = (ObjectRequest::new(object, ObjectCall::Statfs(())), Default::default());
            let reply = self.peers.object(store, request, Bytes::new(), &nothing).await;
            if reply.is_ok_and(|(response, _)| response.errno == 0) {
                return Err(refusal);
            }
        }
        Ok(())
    }

    pub(super) fn serving_store(&self) -> Result<&Store, ObjectError> {
        let store = &self.copies.as_ref().map_err(ObjectError::clone)?.store;
        self.state.borrow().refusal(false).map_or(Ok(store), Err)
    }

    /// The calls that are answered whatever the state of the store.
    fn about_server(&self, call: &ObjectCall) -> Result<Option<ObjectResponse>, ObjectError> {
        let mut response = ObjectResponse::default();
        match call {
            ObjectCall::Identify(()) => response.registration = Some(*self.registration.lock()),
            ObjectCall::Invalidate(list) => {
                if let Ok(copies) = &self.copies {
                    list.objects.iter().for_each(|object| copies.placements.invalidate((*object).into()));
                }
            }
            ObjectCall::Statfs(()) => {
                let store = self.serving_store()?;
                (response.space, response.room) =
                    (Some(store.volume.space()?), Some(store.room()?.available));
            }
            _ => return Ok(None),
        }
        Ok(Some(response))
    }

    async fn read(
        &self,
        copies: &ObjectReplicator,
        from: NodeId,
        request: &ObjectRequest,
        wanted: Range<u64>,
    ) -> Result<(ObjectResponse, Bytes), ObjectError> {
        if wanted.end - wanted.start > READ_BYTES_MAX as u64 {
            return Err(Errno::INVAL.into());
        }
        let Some(object) = copies.store.get(request.object).await? else { return Ok(Default::default()) };
        let room = checksum::blocks(&wanted).count() * BLOCK as usize;
        let buffer = match request.remote_buffer() {
            Some(_) => {
                // Leaves the task that drives the fabric, so that large reads use all worker threads.
                tokio::task::yield_now().await;
                self.buffers.plain.take_unless_stalled(room).await
            }
            // A local client holds the buffers of some stripes while it waits for others, so this must not wait.
            None if room >= ONE_SIDED_BYTES_MIN && from == self.peers.local() => {
                self.buffers.plain.borrow(room)
            }
            None => None,
        };
        let buffer = Buffer::or_heap(buffer, room);
        let caching = copies.caching(request.object, Direction::Read, &wanted).if_aligned(0, &buffer);
        let ReadResult { buffer, range, checksums } = object.read(wanted.clone(), buffer, caching).await?;
        let read = wanted.start..wanted.start + range.len() as u64;
        let advice = copies.streams.lock().record(request.object.into(), Direction::Read, read);
        object.advise(advice, caching).await?;
        let mut response =
            ObjectResponse { length: range.len() as u64, checksums, ..ObjectResponse::default() };
        if range.len() >= ONE_SIDED_BYTES_MIN
            && Box::pin(self.peers.push(request, (&buffer, range.clone()), &mut response, &self.buffers))
                .await
                .is_some()
        {
            self.count(from, Some(request), range.len());
            return Ok((response, Bytes::new()));
        }
        self.count(from, None, range.len());
        match request.remote_buffer() {
            // The fabric keeps a reply until the client confirms it, which is too long for a pooled buffer.
            Some(_) => Ok((response, Bytes::copy_from_slice(&buffer[range]))),
            None => Ok((response, Bytes::from_owner(buffer).slice(range))),
        }
    }

    /// The verified payload of a write; `None` if it could not be fetched.
    async fn receive(
        &self,
        pools: &Pools,
        from: NodeId,
        request: &ObjectRequest,
        bulk: Bytes,
    ) -> Result<Option<WritePayload>, ObjectError> {
        let (payload, checksums) = if request.remote_buffer().is_some() {
            let Some((payload, checksums)) = Box::pin(self.peers.pull(from, request, pools)).await else {
                return Ok(None);
            };
            (payload, Some(checksums))
        } else {
            let checksums =
                (from != self.peers.local()).then(|| checksum::of_range(request.payload_offset(), &bulk));
            (bulk.into(), checksums)
        };
        // The client may have been declared DOWN while this waited.
        self.peers.admit(from, request.sender)?;
        if payload.is_empty() {
            return Err(Errno::INVAL.into());
        }
        if checksums.is_some_and(|found| found != request.checksums) {
            return Err(ObjectError::CorruptInTransit);
        }
        self.count(from, request.remote_buffer().and(Some(request)), payload.len());
        Ok(Some(payload))
    }

    /// `one_sided` is the request, if its buffer was used.
    fn count(&self, from: NodeId, one_sided: Option<&ObjectRequest>, bytes: usize) {
        let mut traffic = self.traffic.lock();
        if one_sided.is_some_and(|request| request.sealed.is_some()) {
            traffic.sealed_bytes += bytes as u64;
        }
        match (from == self.peers.local(), one_sided.is_some()) {
            (true, _) => traffic.local_bytes += bytes as u64,
            (false, true) => traffic.one_sided_bytes += bytes as u64,
            (false, false) => traffic.inline_bytes += bytes as u64,
        }
    }

    /// The calls without a payload.
    async fn manage(
        &self,
        copies: &ObjectReplicator,
        from: NodeId,
        request: ObjectRequest,
    ) -> Result<ObjectResponse, ObjectError> {
        let (store, object, mut response) = (&*copies.store, request.object, ObjectResponse::default());
        let seek = async |whence| match store.get(object).await? {
            Some(open) => open.seek(whence).await,
            None => Ok(None),
        };
        match request.call.clone().ok_or(Errno::NOSYS)? {
            ObjectCall::SeekData(offset) => response.offset = seek(SeekFrom::Data(offset)).await?,
            ObjectCall::SeekHole(offset) => response.offset = seek(SeekFrom::Hole(offset)).await?,
            ObjectCall::Unallocated(extent) => {
                let range = extent.offset..extent.offset.saturating_add(extent.length);
                response.unallocated = match store.get(object).await? {
                    Some(open) => open.unallocated(range).await?,
                    None => extent.length,
                }
            }
            ObjectCall::Allocation(offset) => {
                if let Some(open) = store.get(object).await? {
                    response.extents = super::allocation::next_extents(&open, offset).await?;
                }
            }
            ObjectCall::FindAppend(operation) => {
                drop(self.appends.turn_after_appends(object.ino).await);
                if let Some(first) = store.get(object).await? {
                    response.offset = super::append::recorded_offset(store, &first, operation).await?;
                }
            }
            ObjectCall::Stat(list) => return stat(copies, &list, false).await,
            ObjectCall::SyncAndStat(list) => {
                let response = stat(copies, &list, true).await;
                // Drop the cached placements: they have the old version, and so would accept a copy that is restored from a backup.
                list.objects.iter().for_each(|object| copies.placements.forget_if_idle((*object).into()));
                return response;
            }
            ObjectCall::Prefetch(list) if copies.placements.fetch_all(&self.peers, &list).await.is_ok() => {}
            // An older leader gives one placement at a time.
            ObjectCall::Prefetch(list) => {
                futures_util::future::join_all(
                    list.objects.iter().map(|object| copies.require_current(*object)),
                )
                .await;
            }
            // With a basis it comes from the primary of a rebuild, for an object that was never written.
            ObjectCall::Destroy(list) if request.basis.is_none() => {
                return copies.remove(list, Removal::Destroy).await;
            }
            ObjectCall::Inventory(part) => response.objects = store.inventory(part as u8).await?,
            ObjectCall::SetAside(list) => return copies.remove(list, Removal::SetAside).await,
            ObjectCall::SyncStore(()) => store.sync_open().await.and(store.sync_inherited().await)?,
            ObjectCall::Probe(()) => match store.superblock.probe().await {
                Err(error) if error.errno() == Errno::NOSPC => {}
                result => result?,
            },
            ObjectCall::Rebuild(step) => return copies.rebuild(object, step).await,
            ObjectCall::Scrub(scrub) => return copies.scrub(object, scrub).await,
            ObjectCall::Summarize(summarize) => {
                response.summary = Some(reconcile::summarize(store, object, &summarize).await?)
            }
            _ if request.is_direct => {
                return copies.follow(sender_of(from, &request), request, Bytes::new().into()).await;
            }
            ObjectCall::Prepare(_)
            | ObjectCall::MarkLost(_)
            | ObjectCall::Destroy(_)
            | ObjectCall::Release(_) => return Err(Errno::INVAL.into()),
            ObjectCall::Truncate(_) => return self.appends.truncate(copies, request).await,
            _ => return copies.change(request, Bytes::new().into()).await,
        }
        Ok(response)
    }
}

fn sender_of(node: NodeId, request: &ObjectRequest) -> StoreNumber {
    StoreNumber::of(node, DiskNumber::of_field(request.sender_disk))
}

/// Whether a program waits for this request, as opposed to a repair.
fn is_for_program(request: &ObjectRequest) -> bool {
    match request.call {
        Some(ObjectCall::Read(_) | ObjectCall::Append(_) | ObjectCall::Sync(())) => !request.is_direct,
        Some(ObjectCall::Write(_)) => !request.is_repair,
        _ => false,
    }
}

async fn stat(
    copies: &ObjectReplicator,
    list: &ObjectList,
    sync: bool,
) -> Result<ObjectResponse, ObjectError> {
    let (store, mut response, mut opened) = (&copies.store, ObjectResponse::default(), Vec::new());
    for &object in &list.objects {
        let open = store.get(object).await;
        let is_unreadable = matches!(open, Err(ObjectError::BadHeader));
        response.stamps.push(VersionStamp { is_unreadable, ..VersionStamp::default() });
        let open = match open {
            Err(ObjectError::Missing | ObjectError::BadHeader | ObjectError::Outdated) => {
                Err(ObjectState::Lost)
            }
            open => open?.ok_or(ObjectState::Absent),
        };
        opened.push((object.stripe, open));
    }
    let stats = in_groups(&opened, |&(stripe, ref open)| async move {
        match open {
            Ok(open) => open.stat(stripe).await,
            Err(state) => Ok(ObjectStat { stripe, state: (*state).into(), ..ObjectStat::default() }),
        }
    });
    response.stats = stats.await.into_iter().collect::<Result<_, _>>()?;
    let found = Vec::from_iter(opened.into_iter().map(|(_, open)| open.ok()));
    if sync {
        copies.new_lives.admit_version(list)?;
        store.confirm(&found.iter().flatten().cloned().collect::<Vec<_>>(), list.new_version).await?;
        response.generation = store.superblock.contents().generation;
    }
    for (stamp, open) in response.stamps.iter_mut().zip(found) {
        *stamp = open.map_or(*stamp, |open| open.stamp());
    }
    Ok(response)
}

/// What an object server knows of its surroundings.
pub struct StoreSetting {
    /// The store's directory, for messages.
    pub directory: String,
    /// As [`StoreReport::machine`].
    pub machine: u64,
    /// How many disks share the node's buffers.
    pub disks: usize,
    /// Records the format that is in effect, in the background, so that builds that do not know it refuse the store.
    pub adopt_format: Box<dyn Fn(u32) + Send + Sync>,
}

#[derive(Clone, PartialEq)]
pub enum ServingState {
    /// Requests wait: the metadata server may not know yet that copies here are stale.
    Registering,
    Serving,
    /// Out of service, for this reason.
    Out(String),
    /// Out of service, but what is on the disk can be read: it may be the last copy.
    ReadOnly(String),
}

impl ServingState {
    pub fn refusal(&self, is_read: bool) -> Option<ObjectError> {
        match self {
            ServingState::ReadOnly(_) if is_read => None,
            ServingState::Out(why) | ServingState::ReadOnly(why) => {
                Some(ObjectError::OutOfService(format!("its store is out of service: {why}")))
            }
            ServingState::Registering | ServingState::Serving => None,
        }
    }
}
