//! The object servers of a node, one for each disk. They share one RPC service, which passes each request to its
//! server.

use super::server::{ObjectServer, TrafficCounters};
use super::{ObjectError, pages};
use crate::model::{DiskNumber, Error};
use crate::peers::Peers;
use crate::rpc::{ObjectCall, ObjectRequest, ObjectResponse, PROTOCOL, StoreSpace};
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Peer, Reply, Service};
use futures_util::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use prost::Message as _;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Creates empty stores in place of the missing one on this disk, or of all missing ones. False if none is missing.
pub type ReplaceStores =
    Box<dyn Fn(Option<DiskNumber>) -> BoxFuture<'static, Result<bool, Error>> + Send + Sync>;

pub struct Disks {
    peers: Peers,
    servers: RwLock<BTreeMap<DiskNumber, Arc<ObjectServer>>>,
    replace: ReplaceStores,
}

impl Disks {
    pub fn new(peers: Peers, replace: ReplaceStores) -> Disks {
        Disks { peers, servers: RwLock::default(), replace }
    }

    /// Adds a server. The requests of an earlier one for its disk are cancelled, and their senders try again.
    pub fn insert(&self, server: Arc<ObjectServer>) {
        self.servers.write().insert(server.peers.disk, server).inspect(|former| former.retire());
    }

    pub fn get(&self, disk: DiskNumber) -> Option<Arc<ObjectServer>> {
        self.servers.read().get(&disk).cloned()
    }

    /// The servers of the disks that the node is configured to have. If it has none, its first server says so.
    pub fn listed(&self) -> Vec<Arc<ObjectServer>> {
        self.servers
            .read()
            .values()
            .filter(|server| !server.registration.lock().is_unlisted)
            .cloned()
            .collect()
    }

    pub fn traffic(&self) -> TrafficCounters {
        let mut sum = TrafficCounters { disk_io: "none", ..TrafficCounters::default() };
        for traffic in self.servers.read().values().map(|server| server.traffic()) {
            sum.requests += traffic.requests;
            sum.local_bytes += traffic.local_bytes;
            sum.inline_bytes += traffic.inline_bytes;
            sum.one_sided_bytes += traffic.one_sided_bytes;
            sum.sealed_bytes += traffic.sealed_bytes;
            sum.disk_io = if sum.disk_io == "none" { traffic.disk_io } else { sum.disk_io };
        }
        sum
    }

    /// Makes the objects of all stores durable; see [`ObjectServer::sync_open_objects`].
    pub async fn sync_open_objects(&self) -> Result<(), Errno> {
        join_all(self.listed().iter().map(|server| server.sync_open_objects())).await.into_iter().collect()
    }

    async fn execute(&self, from: NodeId, message: Message) -> Result<(ObjectResponse, Bytes), ObjectError> {
        let request = ObjectRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        self.peers.admit(from, request.sender)?;
        let mut response = ObjectResponse::default();
        match request.call {
            Some(ObjectCall::Spaces(())) => response.spaces = self.spaces(),
            Some(ObjectCall::SyncStore(())) => self.sync_all(from, &request).await?,
            Some(ObjectCall::Fence(fence)) => {
                let servers: Vec<_> = self.servers.read().values().cloned().collect();
                join_all(
                    servers.iter().flat_map(|server| &server.copies).map(|copies| copies.fence.raise(fence)),
                )
                .await;
            }
            Some(ObjectCall::ReplaceStores(())) => response.length = (self.replace)(None).await?.into(),
            Some(ObjectCall::ReplaceDisk(disk)) => {
                response.length = (self.replace)(Some(DiskNumber::of_field(disk))).await?.into()
            }
            _ => match self.get(DiskNumber::of_field(request.disk)) {
                Some(server) if !request.more.is_empty() => {
                    response.page = Box::pin(pages::execute(&server, from, request)).await
                }
                Some(server) => return server.execute(from, request, message.bulk).await,
                // A server that does not exist has cached nothing.
                None if matches!(request.call, Some(ObjectCall::Invalidate(_))) => {}
                None => return Err(ObjectError::OutOfService("the node has no such disk".into())),
            },
        }
        Ok((response, Bytes::new()))
    }

    fn spaces(&self) -> Vec<StoreSpace> {
        let of = |server: Arc<ObjectServer>| {
            let space = server.serving_store().and_then(|store| Ok(store.volume.space()?));
            (space != Err(Errno::NODEV.into())).then(|| StoreSpace {
                store: server.peers.local_store().0,
                directory: server.setting.directory.clone(),
                error: space.as_ref().err().map(ObjectError::to_string).unwrap_or_default(),
                space: space.ok(),
            })
        };
        self.listed().into_iter().filter_map(of).collect()
    }

    /// A failure of a store in service is reported before a store that is out of service, which a caller may excuse.
    async fn sync_all(&self, from: NodeId, request: &ObjectRequest) -> Result<(), ObjectError> {
        let servers = self.listed();
        let results =
            join_all(servers.iter().map(|server| server.execute(from, request.clone(), Bytes::new()))).await;
        let faults = results.into_iter().filter_map(Result::err);
        faults.min_by_key(|fault| !matches!(fault, ObjectError::System(_))).map_or(Ok(()), Err)
    }
}

impl Service for Disks {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let (response, bulk) = self
                .execute(from.node, request)
                .await
                .unwrap_or_else(|fault| (pages::failure(&fault), Bytes::new()));
            let cipher = Some(self.peers.ciphers.own.into());
            Message {
                head: ObjectResponse { protocol: PROTOCOL, cipher, ..response }.encode_to_vec().into(),
                bulk,
            }
        })
    }
}
