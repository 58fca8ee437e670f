//! Sends RPCs and retries them. A server that is restarting is waited for until the I/O timeout; one whose node is DOWN is
//! not. Metadata requests follow the leader. A node without its lease sends nothing and waits without limit.

mod access;
mod buffers;
mod leader;
mod options;
mod payload;
mod pool;
#[allow(missing_docs, reason = "only hidden aliases export it")]
mod suspects;
#[cfg(test)]
mod tests;
mod transfers;
mod transport;
mod waits;

use crate::model::{DiskNumber, Error, ObjectRef, StoreNumber, refused};
use crate::rpc::{
    self, CALLBACKS, CacheRequest, Callback, CallbackRequest, CallbackResponse, ClientId, GROUP, GroupCall,
    GroupRequest, GroupResponse, LockAction, MetadataCall, MetadataRequest, MetadataResponse, ObjectCall,
    ObjectRequest, ObjectResponse, PROTOCOL, Placement, PlacementRequest, QuotaCall, QuotaRequest, Response,
    SenderInfo, SnapshotCall, StoresCall, StoresRequest,
};
use ::service::LeaderSearch;
use base::{Incarnation, NodeId};
use bytes::Bytes;
use fabric::{Endpoint, Message, Peer, Priority, Refusal, Role, ServiceId, service};
use membership::{Lease, View};
use parking_lot::Mutex;
use prost::Message as _;
use rustix::io::Errno;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use suspects::SuspectedServers;
use tokio::sync::watch;
use tokio::time::Instant;
use waits::SlowWaitTracker;

#[doc(hidden)]
pub use crate::compat::peers::*;
pub(crate) use access::{ONE_SIDED_BYTES_MIN, RemoteAccessGuard};
pub(crate) use buffers::Buffer;
pub(crate) use options::CACHE_BYTES_DEFAULT;
pub use options::Options;
pub(crate) use payload::{WritePayload, aligned_range};
pub(crate) use pool::Pools;
pub(crate) use transport::Transport;

/// The least timeout of a request that waits for a disk to write back its cache, or for a scan.
const SLOW_TIMEOUT: Duration = Duration::from_secs(120);
/// One attempt of a request that waits without limit.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum and maximum of the exponential backoff before a retry.
pub const BACKOFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];

/// The filesystem's daemons as one endpoint reaches them.
#[derive(Clone)]
pub struct Peers {
    pub transport: Transport,
    pub waits: Arc<SlowWaitTracker>,
    pub suspects: Arc<SuspectedServers>,
    pub(crate) ciphers: Arc<transfers::Ciphers>,
    pub lease: Option<Lease>,
    /// The disk of the object server that sends through this value.
    pub disk: DiskNumber,
    view: watch::Receiver<Arc<View>>,
    sender: SenderInfo,
    timeout: Duration,
    leader: Arc<LeaderSearch>,
    /// Nodes whose failure is in the log already.
    logged: Arc<Mutex<HashSet<NodeId>>>,
}

/// A reply, or why another attempt is worthwhile.
type AttemptResult<R> = Result<(R, Bytes), Error>;

struct Call {
    /// The node to call; `None`: the leader of the metadata's group.
    node: Option<NodeId>,
    service: ServiceId,
    priority: Priority,
    message: Message,
    slow: bool,
}

/// The field `is_resent` of [`MetadataRequest`] and [`ObjectRequest`]. Appending it to an encoded request sets it there.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ResentMark {
    #[prost(bool, tag = "100")]
    is_resent: bool,
}

impl Call {
    fn new(node: Option<NodeId>, service: ServiceId, priority: Priority, head: impl prost::Message) -> Call {
        let message = Message { head: head.encode_to_vec().into(), bulk: Bytes::new() };
        Call { node, service, priority, message, slow: false }
    }

    fn mark_resent(&mut self) {
        let mark = ResentMark { is_resent: true }.encode_to_vec();
        if [service::METADATA, service::OBJECTS].contains(&self.service) {
            self.message.head = [&self.message.head[..], &mark].concat().into();
        }
    }
}

impl Peers {
    pub fn new(
        transport: Transport,
        incarnation: Option<Incarnation>,
        view: watch::Receiver<Arc<View>>,
        options: &Options,
    ) -> Peers {
        let sender = SenderInfo {
            protocol: PROTOCOL,
            incarnation: incarnation.map_or(0, |incarnation| incarnation.0),
        };
        Peers {
            transport,
            waits: options.waits.clone(),
            suspects: Arc::default(),
            ciphers: Arc::new(transfers::Ciphers::new(options.cipher)),
            view,
            sender,
            timeout: options.io_timeout,
            lease: None,
            disk: DiskNumber::FIRST,
            leader: Arc::default(),
            logged: Arc::default(),
        }
    }

    pub fn endpoint(&self) -> &Endpoint {
        self.transport.fabric().expect("only what the simulator leaves out needs the fabric itself")
    }

    pub fn local(&self) -> NodeId {
        self.transport.local()
    }

    pub fn local_store(&self) -> StoreNumber {
        StoreNumber::of(self.local(), self.disk)
    }

    pub fn incarnation(&self) -> u64 {
        self.sender.incarnation
    }

    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }

    /// Keeps the endpoint's addresses and DOWN marks in step with the membership view.
    pub async fn follow(mut self) {
        loop {
            let view = self.view.borrow_and_update().clone();
            for node in view.nodes.iter().filter(|node| node.node_id() != self.local()) {
                let peer = Peer { node: node.node_id(), role: Role::Data };
                if let Some(address) = node.data_addr() {
                    self.endpoint().set_address(peer, address);
                }
                self.endpoint().set_down(peer, !node.is_alive());
            }
            if self.view.changed().await.is_err() {
                return;
            }
        }
    }

    /// A server's check of a request. It fences clients that were declared DOWN, whose locks others may hold by now.
    pub fn admit(&self, from: NodeId, sender: SenderInfo) -> Result<(), Errno> {
        if sender.protocol != PROTOCOL {
            return Err(self.other_protocol(from));
        }
        match sender.incarnation != 0 && rpc::has_ended(&self.view.borrow(), from, sender.incarnation) {
            // The client retries: this view may be the older one.
            true => Err(Error::Stopped.errno()),
            false => Ok(()),
        }
    }

    /// Calls the metadata server. An errno in the response is an error.
    pub async fn metadata(&self, call: MetadataCall) -> Result<MetadataResponse, Error> {
        checked(self.send_metadata(call, None, false).await?)
    }

    /// Calls a client's cache; with incarnation 0, whichever the node has.
    pub async fn callback(
        &self,
        ClientId { node, incarnation }: ClientId,
        call: Callback,
    ) -> Result<CallbackResponse, Error> {
        let ino = if let Callback::Revoke(revoke) = &call {
            revoke.locks.first().map_or(0, |lock| crate::rpc::delegated_file(lock.ino).unwrap_or(lock.ino))
        } else {
            0
        };
        let request =
            CallbackRequest { sender: self.sender, incarnation, call: Some(call), accepts_kept: true };
        let call = Call { slow: true, ..Call::new(Some(node), CALLBACKS, Priority::Lock, request) };
        let nothing = RemoteAccessGuard::default();
        tokio::select! {
            biased;
            reply = self.call(call, &nothing) => checked(reply?.0),
            never = self.notice_wait(ino, || format!("the file cache of node {node}")) => never,
        }
    }

    /// Calls the metadata server. `is_resent`: an earlier daemon may have sent this change. The caller checks the errno.
    pub async fn send_metadata(
        &self,
        call: MetadataCall,
        cache: Option<CacheRequest>,
        is_resent: bool,
    ) -> Result<MetadataResponse, Error> {
        let slow = matches!(
            call,
            MetadataCall::SyncFile(_)
                | MetadataCall::Stores(_)
                | MetadataCall::Admin(_)
                | MetadataCall::Register(_)
                | MetadataCall::RegisterDisk(_)
                | MetadataCall::Flush(_)
                | MetadataCall::WriteBackClients(())
                | MetadataCall::MakeRoom(_)
                | MetadataCall::Rebalance(_)
                | MetadataCall::Quota(_)
                | MetadataCall::Trash(_)
                | MetadataCall::Snapshot(_)
        );
        let is_watched = !matches!(
            call,
            MetadataCall::Admin(_)
                | MetadataCall::Stores(_)
                | MetadataCall::Rebalance(_)
                | MetadataCall::Path(_)
                | MetadataCall::Quota(QuotaRequest { call: Some(QuotaCall::Set(_) | QuotaCall::List(_)) })
        );
        let ino =
            if let MetadataCall::Placement(request) = &call { request.object.ino } else { call.subject() };
        // Waiters must not use up the slots that an unlock or a flush needs.
        let priority = match &call {
            MetadataCall::Lock(request) if request.action() == LockAction::Wait => Priority::Lock,
            MetadataCall::Flush(_) | MetadataCall::Resume(_) => Priority::Data,
            // A revocation may be waiting for the write that needs these.
            MetadataCall::Snapshot(rpc::SnapshotRequest {
                call:
                    Some(
                        SnapshotCall::Unkept(_)
                        | SnapshotCall::OpenKeeper(_)
                        | SnapshotCall::Kept(_)
                        | SnapshotCall::Cut(_)
                        | SnapshotCall::HasAllCopies(_),
                    ),
            }) => Priority::Lock,
            // Requests that wait for a revocation may depend on these calls, so these must not queue behind them.
            MetadataCall::Placement(_)
            | MetadataCall::Placements(_)
            | MetadataCall::MayRemove(_)
            | MetadataCall::Register(_)
            | MetadataCall::RegisterDisk(_)
            | MetadataCall::Accuse(_)
            | MetadataCall::Trash(rpc::TrashRequest {
                call: Some(rpc::TrashCall::GiveWay(_) | rpc::TrashCall::GiveWayTo(_)),
            })
            | MetadataCall::Quota(_) => Priority::Lock,
            MetadataCall::Report(_)
            | MetadataCall::ReportDisk(_)
            | MetadataCall::Health(())
            | MetadataCall::Stores(StoresRequest { call: Some(StoresCall::Health(())) })
            | MetadataCall::Path(_) => Priority::Control,
            _ => Priority::Meta,
        };
        let request = MetadataRequest { sender: self.sender, call: Some(call), cache, is_resent };
        let call = Call { slow, ..Call::new(None, service::METADATA, priority, request) };
        let nothing = RemoteAccessGuard::default();
        let what = || match self.lacks_lease() {
            true => "this node's lease".into(),
            false => format!("the metadata server, last seen on node {}", self.leader()),
        };
        tokio::select! {
            biased;
            reply = self.call(call, &nothing) => Ok(reply?.0),
            never = self.notice_wait(ino, what), if is_watched => never,
        }
    }

    pub async fn placement(&self, request: PlacementRequest) -> Result<Placement, Error> {
        let request = PlacementRequest { disk: self.disk.0.into(), ..request };
        Ok(Box::pin(self.metadata(MetadataCall::Placement(request))).await?.placement.unwrap_or_default())
    }

    /// One attempt to call a member of the metadata's group. An errno in the response is an error.
    pub async fn group(
        &self,
        node: NodeId,
        call: GroupCall,
        timeout: Duration,
    ) -> Result<GroupResponse, Error> {
        let request = GroupRequest { sender: self.sender, call: Some(call) };
        let call = Call::new(Some(node), GROUP, Priority::Lock, request);
        checked(self.attempt(node, &call, timeout, &RemoteAccessGuard::default()).await??.0)
    }

    /// Calls an object server about a list of objects or its whole store. An errno in the response is an error.
    pub async fn store(&self, store: StoreNumber, call: ObjectCall) -> Result<ObjectResponse, Error> {
        self.copy(store, ObjectRef::default(), call).await
    }

    /// Calls an object server about its copy of one object. An errno in the response is an error.
    pub async fn copy(
        &self,
        store: StoreNumber,
        object: ObjectRef,
        call: ObjectCall,
    ) -> Result<ObjectResponse, Error> {
        let request = ObjectRequest { is_direct: true, ..ObjectRequest::new(object, call) };
        let (response, _) = self.object(store, request, Bytes::new(), &RemoteAccessGuard::default()).await?;
        match response.cause.is_empty() {
            true => checked(response),
            false => Err(refused(format!("node {store}"), response.cause)),
        }
    }

    /// Calls an object server. The caller checks the errno.
    pub async fn object(
        &self,
        store: StoreNumber,
        mut request: ObjectRequest,
        bulk: Bytes,
        exposure: &RemoteAccessGuard<'_>,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        use ObjectCall::{
            Append, Destroy, Invalidate, Rebuild, Scrub, SetAside, Sync, SyncAndStat, SyncStore,
        };
        let slow = matches!(
            request.call,
            Some(
                Sync(())
                    | SyncAndStat(_)
                    | SyncStore(())
                    | ObjectCall::Probe(())
                    | Append(_)
                    | Destroy(_)
                    | SetAside(_)
                    | ObjectCall::Release(_)
                    | Rebuild(_)
                    | Scrub(_)
            )
        );
        // To avoid deadlock, a request uses another priority channel than the requests that wait for it.
        let priority = match request.call {
            Some(Invalidate(_) | ObjectCall::Fence(_)) => Priority::Control,
            Some(Rebuild(_) | Scrub(_)) => Priority::Data,
            _ if request.is_direct => Priority::Meta,
            _ => Priority::Data,
        };
        let node = store.node();
        (request.sender, request.disk, request.sender_disk) =
            (self.sender, store.disk().0.into(), self.disk.0.into());
        let message = Message { head: request.encode_to_vec().into(), bulk };
        let call = Call { node: Some(node), service: service::OBJECTS, priority, message, slow };
        // A placement cannot change until its invalidation has arrived, so control requests never give up on a slow network path.
        let may_give_up = priority != Priority::Control && node != self.local();
        tokio::select! {
            biased;
            error = self.give_up_on(node), if may_give_up => Err(error),
            reply = self.call(call, exposure) => reply.inspect(|(response, _)| self.ciphers.learn(node, response)),
            never = self.notice_wait(request.object.ino, || format!("the object server on node {store}")) => never,
        }
    }

    /// One attempt. Any answer is a success.
    pub async fn object_once(
        &self,
        node: NodeId,
        request: ObjectRequest,
        bulk: Bytes,
        priority: Priority,
        timeout: Duration,
    ) -> Result<(), Error> {
        let message =
            Message { head: ObjectRequest { sender: self.sender, ..request }.encode_to_vec().into(), bulk };
        let call = Call { node: Some(node), service: service::OBJECTS, priority, message, slow: false };
        self.attempt::<ObjectResponse>(node, &call, timeout, &RemoteAccessGuard::default()).await?.map(drop)
    }

    async fn call<R: Response>(
        &self,
        mut call: Call,
        exposure: &RemoteAccessGuard<'_>,
    ) -> Result<(R, Bytes), Error> {
        let limit = self.limit();
        let timeout =
            limit.unwrap_or(ATTEMPT_TIMEOUT).max(if call.slow { SLOW_TIMEOUT } else { Duration::ZERO });
        let (mut deadline, mut backoff) = (Instant::now() + timeout, BACKOFF[0]);
        let mut attempts = 0u64;
        loop {
            attempts += 1;
            if attempts == 2 {
                call.mark_resent();
            }
            while self.lacks_lease() {
                self.pause(&mut backoff).await;
                deadline = Instant::now() + timeout;
            }
            let (node, left) = (call.node.unwrap_or_else(|| self.leader()), deadline - Instant::now());
            let attempt = tokio::select! {
                biased;
                attempt = self.attempt(node, &call, left, exposure) => attempt?,
                () = self.leader_moves_from(node), if call.node.is_none() => continue,
            };
            let failure = match attempt {
                Ok(reply) => return Ok(reply),
                Err(down @ Error::Down { .. }) if call.node.is_some() => return Err(down),
                Err(failure) => failure,
            };
            if limit.is_none() {
                deadline = Instant::now() + timeout;
            } else if Instant::now() + backoff >= deadline && !self.lacks_lease() {
                return Err(failure);
            }
            if call.node.is_none() {
                Box::pin(self.search_leader(Duration::ZERO)).await;
            }
            if call.node.is_some() || self.leader() == node {
                self.pause(&mut backoff).await;
            }
        }
    }

    /// Boxes the search only once it is needed: few requests get that far.
    async fn leader_moves_from(&self, node: NodeId) {
        tokio::time::sleep(BACKOFF[1]).await;
        Box::pin(self.search_until_moved(node)).await;
    }

    /// One attempt at a call. The outer error is final; the inner one can be retried.
    async fn attempt<R: Response>(
        &self,
        node: NodeId,
        call: &Call,
        timeout: Duration,
        exposure: &RemoteAccessGuard<'_>,
    ) -> Result<AttemptResult<R>, Error> {
        let service = match call.service {
            service::METADATA | GROUP => "metadata server",
            service::OBJECTS => "object server",
            _ => "file cache",
        };
        if !self.is_alive(node) {
            return Ok(Err(Error::Down { node, service }));
        }
        exposure.request_sent();
        let reply =
            match self.transport.call(node, call.service, call.priority, call.message.clone(), timeout).await
            {
                Ok(reply) => reply,
                Err(fabric::Error::Closed) => return Err(Error::Stopped),
                Err(source) if is_transient(&source) => {
                    return Ok(Err(Error::Unreachable { node, service, source }));
                }
                Err(source) => return Err(Error::Unreachable { node, service, source }),
            };
        let malformed =
            |error: prost::DecodeError| Error::Malformed { node, service, what: error.to_string() };
        let response = R::decode(reply.head).map_err(malformed)?;
        if response.errno() == rpc::code(&Error::Stopped) {
            return Ok(Err(Errno::IO.into()));
        }
        if response.protocol() != PROTOCOL {
            return Err(self.other_protocol(node).into());
        }
        if !response.transfer_failed() {
            exposure.transfer_ended();
        }
        if self.logged.lock().remove(&node) {
            tracing::info!(%node, "the {service} is back");
        }
        Ok(Ok((response, reply.bulk)))
    }

    pub fn is_alive(&self, node: NodeId) -> bool {
        self.view.borrow().node(node).is_some_and(membership::Node::is_alive)
    }

    /// The I/O timeout, if there is one.
    pub fn limit(&self) -> Option<Duration> {
        let of_cluster = Duration::from_millis(self.view.borrow().timeouts().io_ms.into());
        [self.timeout, of_cluster].into_iter().find(|timeout| !timeout.is_zero())
    }

    /// Returns when this node has its lease.
    pub async fn lease(&self) {
        let mut backoff = BACKOFF[0];
        while self.lacks_lease() {
            Box::pin(self.pause(&mut backoff)).await;
        }
    }

    pub fn lacks_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| !lease.is_held())
    }

    /// Waits for `backoff`, which it doubles, or until the view changes.
    pub async fn pause(&self, backoff: &mut Duration) {
        let mut view = self.view.clone();
        view.mark_unchanged();
        tokio::select! {
            () = tokio::time::sleep(*backoff) => {}
            Ok(()) = view.changed() => {}
        }
        *backoff = (*backoff * 2).min(BACKOFF[1]);
    }

    /// Logs once that data is unavailable because a node is DOWN.
    pub fn report_down(&self, error: &Error) {
        if let Error::Down { node, .. } = error
            && self.logged.lock().insert(*node)
        {
            tracing::error!(%error, "files that have no other copy cannot be used until the node is back");
        }
    }

    fn other_protocol(&self, node: NodeId) -> Errno {
        if self.logged.lock().insert(node) {
            tracing::error!(
                "node {node} runs a build with another filesystem protocol than {PROTOCOL}, so no file requests are exchanged \
                 with it; install the same build on all nodes and restart them"
            );
        }
        Errno::PROTO
    }
}

pub(crate) fn checked<R: Response>(response: R) -> Result<R, Error> {
    match response.errno() {
        0 => Ok(response),
        code => Err(rpc::errno_of(code).into()),
    }
}

fn is_transient(error: &fabric::Error) -> bool {
    use fabric::Error::{Busy, Deadline, NodeDown, Refused, Unreachable};
    match error {
        // The view decides whether a node is DOWN; the endpoint learns it a moment later.
        Unreachable { .. } | NodeDown(_) | Deadline { .. } | Busy { .. } => true,
        Refused { why, .. } => {
            matches!(why, Refusal::NoService | Refusal::TooSlow | Refusal::Crowded | Refusal::WrongPeer)
        }
        _ => false,
    }
}

/// The pause between attempts at a release or an unlock, which must not be lost.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Whether a request must be sent again because the metadata server did not execute it. Pauses before it returns true.
pub(crate) async fn must_retry<T>(result: &Result<T, Error>) -> bool {
    let failed =
        matches!(result, Err(Error::Down { .. } | Error::Unreachable { .. } | Error::Errno(Errno::IO)));
    if failed {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    failed
}

/// Repeats a request until the metadata server has executed it.
pub(crate) async fn until_executed<T, F: Future<Output = Result<T, Error>>>(
    send: impl Fn() -> F,
) -> F::Output {
    loop {
        let result = send().await;
        if !must_retry(&result).await {
            return result;
        }
    }
}
