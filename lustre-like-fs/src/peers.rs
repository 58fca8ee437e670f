//! Sends RPCs and retries them. A server that is restarting is waited for until the I/O timeout; one whose node is DOWN is
//! not. A node without its lease sends nothing and waits without limit.

use crate::buffers::Exposure;
use crate::error::Error;
use crate::rpc::{
    self, CALLBACKS, CacheRequest, Callback, CallbackRequest, CallbackResponse, ClientId, LockAction,
    MetadataCall, MetadataRequest, MetadataResponse, ObjectCall, ObjectRef, ObjectRequest, ObjectResponse,
    PROTOCOL, Response, Sender,
};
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
use tokio::sync::watch;
use tokio::time::Instant;

/// The least timeout of a request that waits for a disk to write back its cache, or for a scan.
const SLOW_TIMEOUT: Duration = Duration::from_secs(120);
/// One attempt of a request that waits without limit.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a retry doubles from the first to the second.
const BACKOFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];

/// The filesystem's daemons as one endpoint reaches them.
#[derive(Clone)]
pub struct Peers {
    pub endpoint: Endpoint,
    pub lease: Option<Lease>,
    view: watch::Receiver<Arc<View>>,
    sender: Sender,
    timeout: Duration,
    /// Nodes whose failure is in the log already.
    logged: Arc<Mutex<HashSet<NodeId>>>,
}

struct Call {
    node: NodeId,
    service: ServiceId,
    priority: Priority,
    message: Message,
    slow: bool,
}

impl Peers {
    /// `incarnation` is that of a client; servers have none.
    pub fn new(
        endpoint: Endpoint,
        incarnation: Option<Incarnation>,
        view: watch::Receiver<Arc<View>>,
        timeout: Duration,
    ) -> Peers {
        let sender =
            Sender { protocol: PROTOCOL, incarnation: incarnation.map_or(0, |incarnation| incarnation.0) };
        Peers { endpoint, view, sender, timeout, lease: None, logged: Arc::default() }
    }

    pub fn local(&self) -> NodeId {
        self.endpoint.local().node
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
                    self.endpoint.set_address(peer, address);
                }
                self.endpoint.set_down(peer, !node.is_alive());
            }
            if self.view.changed().await.is_err() {
                return;
            }
        }
    }

    /// A server's check of a request. It fences clients that were declared DOWN, whose locks others may hold by now.
    pub fn admit(&self, from: NodeId, sender: Sender) -> Result<(), Errno> {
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
        checked(self.send_metadata(call, None).await?)
    }

    /// The same for a caching client, which checks the errno.
    pub async fn metadata_for_cache(
        &self,
        call: MetadataCall,
        cache: CacheRequest,
    ) -> Result<MetadataResponse, Error> {
        self.send_metadata(call, Some(cache)).await
    }

    /// Calls a client's cache; with incarnation 0, whichever the node has.
    pub async fn callback(
        &self,
        ClientId { node, incarnation }: ClientId,
        call: Callback,
    ) -> Result<(), Error> {
        let head =
            CallbackRequest { sender: self.sender, incarnation, call: Some(call) }.encode_to_vec().into();
        let message = Message { head, bulk: Bytes::new() };
        let call = Call { node, service: CALLBACKS, priority: Priority::Lock, message, slow: true };
        checked::<CallbackResponse>(self.call(call, &Exposure::default()).await?.0).map(drop)
    }

    async fn send_metadata(
        &self,
        call: MetadataCall,
        cache: Option<CacheRequest>,
    ) -> Result<MetadataResponse, Error> {
        let node = NodeId(self.view.borrow().mds);
        let slow =
            matches!(call, MetadataCall::SyncFile(_) | MetadataCall::FilesOn(_) | MetadataCall::Flush(_));
        // Waiters must not use up the slots that an unlock or a flush needs.
        let priority = match &call {
            MetadataCall::Lock(request) if request.action() == LockAction::Wait => Priority::Lock,
            MetadataCall::Flush(_) | MetadataCall::Resume(_) => Priority::Data,
            _ => Priority::Meta,
        };
        let head = MetadataRequest { sender: self.sender, call: Some(call), cache }.encode_to_vec().into();
        let call = Call {
            node,
            service: service::METADATA,
            priority,
            message: Message { head, bulk: Bytes::new() },
            slow,
        };
        Ok(self.call(call, &Exposure::default()).await?.0)
    }

    /// Calls an object server about a list of objects or its whole store. An errno in the response is an error.
    pub async fn store(&self, node: NodeId, call: ObjectCall) -> Result<ObjectResponse, Error> {
        let request = ObjectRequest::new(ObjectRef::default(), call);
        let (response, _) = self.object(node, request, Bytes::new(), &Exposure::default()).await?;
        match response.cause.is_empty() {
            true => checked(response),
            false => Err(Error::Directory {
                path: format!("node {node}"),
                source: std::io::Error::other(response.cause),
            }),
        }
    }

    /// Calls an object server. The caller checks the errno.
    pub async fn object(
        &self,
        node: NodeId,
        mut request: ObjectRequest,
        bulk: Bytes,
        exposure: &Exposure<'_>,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        use ObjectCall::{Append, Destroy, Sync, SyncAndStat, SyncStore};
        let slow =
            matches!(request.call, Some(Sync(()) | SyncAndStat(_) | SyncStore(()) | Append(_) | Destroy(_)));
        request.sender = self.sender;
        let message = Message { head: request.encode_to_vec().into(), bulk };
        self.call(Call { node, service: service::OBJECTS, priority: Priority::Data, message, slow }, exposure)
            .await
    }

    async fn call<R: Response>(&self, call: Call, exposure: &Exposure<'_>) -> Result<(R, Bytes), Error> {
        let Call { node, priority, message, .. } = call;
        let service = match call.service {
            service::METADATA => "metadata server",
            service::OBJECTS => "object server",
            _ => "file cache",
        };
        let limit = self.limit();
        let timeout =
            limit.unwrap_or(ATTEMPT_TIMEOUT).max(if call.slow { SLOW_TIMEOUT } else { Duration::ZERO });
        let (mut deadline, mut backoff) = (Instant::now() + timeout, BACKOFF[0]);
        loop {
            while self.lacks_lease() {
                self.pause(&mut backoff).await;
                deadline = Instant::now() + timeout;
            }
            if !self.view.borrow().node(node).is_some_and(membership::Node::is_alive) {
                return Err(self.down(node, service));
            }
            let (peer, left) =
                (Peer { node, role: Role::Data }, deadline.saturating_duration_since(Instant::now()));
            exposure.request_sent();
            let failure = match self.endpoint.call(peer, call.service, priority, message.clone(), left).await
            {
                Ok(reply) => {
                    let malformed = |error: prost::DecodeError| Error::Malformed {
                        node,
                        service,
                        what: error.to_string(),
                    };
                    let response = R::decode(reply.head).map_err(malformed)?;
                    if response.errno() == rpc::code(&Error::Stopped) {
                        Errno::IO.into()
                    } else if response.protocol() != PROTOCOL {
                        return Err(self.other_protocol(node).into());
                    } else {
                        if !response.transfer_failed() {
                            exposure.transfer_ended();
                        }
                        if self.logged.lock().remove(&node) {
                            tracing::info!(%node, "the {service} is back");
                        }
                        return Ok((response, reply.bulk));
                    }
                }
                Err(fabric::Error::Closed) => return Err(Error::Stopped),
                Err(source) if is_transient(&source) => Error::Unreachable { node, service, source },
                Err(source) => return Err(Error::Unreachable { node, service, source }),
            };
            if limit.is_none() {
                deadline = Instant::now() + timeout;
            } else if Instant::now() + backoff >= deadline && !self.lacks_lease() {
                return Err(failure);
            }
            self.pause(&mut backoff).await;
        }
    }

    /// The I/O timeout, if there is one.
    fn limit(&self) -> Option<Duration> {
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
    async fn pause(&self, backoff: &mut Duration) {
        let mut view = self.view.clone();
        view.mark_unchanged();
        tokio::select! {
            () = tokio::time::sleep(*backoff) => {}
            Ok(()) = view.changed() => {}
        }
        *backoff = (*backoff * 2).min(BACKOFF[1]);
    }

    fn down(&self, node: NodeId, service: &'static str) -> Error {
        let error = Error::Down { node, service };
        if self.sender.incarnation != 0 && self.logged.lock().insert(node) {
            tracing::error!(%error, "files that need it cannot be used until the node is back");
        }
        error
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

fn checked<R: Response>(response: R) -> Result<R, Error> {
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
