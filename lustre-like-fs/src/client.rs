//! The client: file operations as RPCs to the metadata server and the object servers.
//!
//! By itself it caches only where a file's objects are, and checks that whenever a read comes back short. The client of a
//! mount sends its metadata calls through a [`Cache`].

mod access;
mod admin;
pub mod attributes;
mod backend;
pub(crate) mod changes;
mod file;
mod keeping;
pub(crate) mod locks;
pub(crate) mod paths;
mod privileges;
mod quota;
mod read;
#[doc(hidden)]
pub mod reclaimable;
mod room;
pub(crate) mod snapshots;
pub mod stripes;
pub(crate) mod trash;
pub(crate) mod undo;
#[doc(hidden)]
pub mod unmounted;
mod unsynced;
mod vouchers;
mod write;

pub(crate) use quota::QuotaCharge;
pub(crate) use write::WritePlan;

use crate::cache::{Cache, IoGuard, LockDemand};
use crate::host::{FileMutex, now_ns, steady_now};
use crate::model::{Error, Handle, Layout, OperationId, StoreNumber};
use crate::peers::{Options, Peers, Pools, Transport, must_retry};
use crate::rpc::{
    CACHING_HANDLE, IoAccessMode, MetaReply, MetaRequest, MetadataCall, MetadataResponse, NamespaceOp,
    idempotent,
};
use base::Incarnation;
use fabric::Endpoint;
use file::{File, FileCache};
use membership::View;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio::time::Instant;
use unsynced::UnsyncedWrites;

#[doc(hidden)]
pub use crate::compat::client::*;

/// The credentials of a request, and the id by which the server recognises a repeat.
#[derive(Clone, Copy, Debug)]
pub struct CallerContext {
    /// The caller's user.
    pub uid: u32,
    /// The caller's group.
    pub gid: u32,
    /// The id of the change that the request makes, if it makes one.
    pub operation: OperationId,
}

/// The filesystem as this node sees it. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) peers: Arc<Peers>,
    pub(crate) options: Arc<Options>,
    /// Set for the client of a mount that has a journal.
    pub(crate) cache: Arc<OnceLock<Arc<Cache>>>,
    /// When each store last granted room for buffered writes.
    has_room: Arc<Mutex<HashMap<StoreNumber, Instant>>>,
    unsynced: Arc<Mutex<UnsyncedWrites>>,
    checked: Arc<privileges::FilesWithoutCapabilities>,
    pub(crate) credits: Arc<quota::Credits>,
    /// Whether requests wait for a store that is expected back.
    waits_for_stores: bool,
    sequence: Arc<AtomicU64>,
    files: Arc<FileCache>,
    pub(crate) kept: Arc<keeping::KeptChunks>,
    /// Spares the changes of this node to copy the same old data twice.
    keeping: Arc<FileMutex>,
    stuck: Arc<room::StuckFiles>,
    buffers: Pools,
    /// See [`Client::in_groups`].
    groups: Option<Arc<[u32]>>,
}

impl Client {
    /// A client that uses `endpoint` (of role Data). Its open files stay open until this `incarnation` of the node ends.
    /// Must be called inside a tokio runtime.
    pub fn new(endpoint: Endpoint, incarnation: Incarnation, view: watch::Receiver<Arc<View>>) -> Client {
        Client::with_options(endpoint, incarnation, view, &Options::default())
    }

    /// Like [`Client::new`], with options.
    pub fn with_options(
        endpoint: Endpoint,
        incarnation: Incarnation,
        view: watch::Receiver<Arc<View>>,
        options: &Options,
    ) -> Client {
        let peers = Peers::new(Transport::Fabric(endpoint), Some(incarnation), view, options);
        tokio::spawn(peers.clone().follow());
        Client::over(peers, options)
    }

    pub(crate) fn over(peers: Peers, options: &Options) -> Client {
        Client {
            buffers: Pools::new(peers.transport.fabric(), options.buffers_per_pool()),
            peers: Arc::new(peers),
            options: Arc::new(options.clone()),
            cache: Arc::default(),
            has_room: Arc::default(),
            unsynced: Arc::default(),
            checked: Arc::default(),
            credits: Arc::default(),
            waits_for_stores: true,
            // Start from the clock, so that sequence numbers exceed those of an earlier daemon of the same incarnation.
            sequence: Arc::new(AtomicU64::new(now_ns().unsigned_abs().max(options.first_sequence))),
            files: Arc::default(),
            kept: Arc::default(),
            keeping: Arc::default(),
            stuck: Arc::default(),
            groups: None,
        }
    }

    /// Ties the client to `lease`: without it, requests wait and nothing is sent, not even to this node's own servers.
    pub fn under(mut self, lease: membership::Lease) -> Client {
        Arc::make_mut(&mut self.peers).lease = Some(lease);
        self
    }

    /// A copy that can be given a cache of its own.
    pub(crate) fn for_mount(&self) -> Client {
        Client { cache: Arc::default(), unsynced: Arc::default(), ..self.clone() }
    }

    pub(crate) fn cache(&self) -> Option<&Arc<Cache>> {
        self.cache.get()
    }

    /// The lock for I/O on a file; `None` without a cache.
    pub(crate) async fn io(&self, ino: u64, access: IoAccessMode) -> Result<Option<IoGuard>, Error> {
        match self.cache() {
            Some(cache) => cache.io(&LockDemand::new(steady_now(), ino, access)).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns when the file's buffered writes have ended.
    pub(crate) async fn drain(&self, ino: u64) {
        if let Some(cache) = self.cache() {
            cache.drain(self, ino).await;
        }
    }

    /// Drops the cached size, after a change of the objects that did not go through the write-back buffers.
    fn forget_size(&self, ino: u64) {
        self.cache().inspect(|cache| cache.state().set_extent(ino, None));
    }

    /// The number under which a file is opened for this request.
    pub(crate) fn handle_number(&self, caller: CallerContext) -> u64 {
        let of_job = crate::rpc::undo::actor().map_or(0, |_| crate::rpc::undo::JOB_HANDLE);
        caller.operation.sequence | of_job | if self.cache().is_some() { CACHING_HANDLE } else { 0 }
    }

    /// The caller of a FUSE request. The kernel's request number identifies the change, so a request that is delivered
    /// again after a restart of this daemon is recognised.
    pub(crate) fn mounted(&self, header: &fuse::Header) -> CallerContext {
        let sequence = header.unique & !fuse::abi::UNIQUE_RESEND;
        let operation =
            OperationId { node: self.peers.local().0, source: self.peers.incarnation(), sequence };
        CallerContext { uid: header.uid, gid: header.gid, operation }
    }

    /// The caller for a request that the daemon makes itself, with a new operation id.
    pub fn caller(&self, uid: u32, gid: u32) -> CallerContext {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let operation =
            OperationId { node: self.peers.local().0, source: !self.peers.incarnation(), sequence };
        CallerContext { uid, gid, operation }
    }

    /// The metadata server's identifier of an open file.
    pub fn handle(&self, ino: u64, handle: u64) -> Handle {
        Handle { ino, node: self.peers.local().0, incarnation: self.peers.incarnation(), handle }
    }

    /// Sends the metadata server an idempotent request.
    ///
    /// # Errors
    /// The server's errno, or it cannot be reached.
    pub async fn ask(&self, verb: NamespaceOp) -> Result<MetaReply, Error> {
        Ok(self.call(idempotent(verb)).await?.reply)
    }

    /// Sends the metadata server a change, which happens once.
    ///
    /// # Errors
    /// The server's errno, or it cannot be reached.
    pub async fn change(&self, caller: CallerContext, verb: NamespaceOp) -> Result<MetaReply, Error> {
        Ok(self.call(once(caller, verb)).await?.reply)
    }

    pub(crate) async fn call(&self, call: MetadataCall) -> Result<MetadataResponse, Error> {
        let response = match self.cache().filter(|_| call.is_cacheable()) {
            Some(cache) => {
                let response = cache.call(&call, false).await?;
                if call.may_free_quota() {
                    self.report_freed().await;
                }
                response
            }
            None => Box::pin(self.peers.metadata(call)).await?,
        };
        if response.objects.is_some() && !response.is_local {
            self.files.insert(File::of(&response)?);
        }
        Ok(response)
    }

    /// The regular file `ino` as it was last seen.
    async fn file(&self, ino: u64) -> Result<Arc<File>, Error> {
        let is_cached = self.cache().is_some_and(|cache| cache.state().records.cached(ino).is_some());
        match self.files.get(ino).filter(|_| !is_cached) {
            Some(file) => Ok(file),
            None => self.fetch(ino).await.map(Arc::new),
        }
    }

    /// The regular file `ino` as the metadata server has it now.
    async fn fetch(&self, ino: u64) -> Result<File, Error> {
        File::of(&self.call(idempotent(NamespaceOp::Getattr(ino))).await?)
    }

    /// Like [`Client::fetch`], after the writes that are buffered under range locks have reached the servers.
    async fn fetch_flushed(&self, ino: u64) -> Result<File, Error> {
        let response = self.call(idempotent(NamespaceOp::Getattr(ino))).await?;
        if response.buffering.is_empty() {
            return File::of(&response);
        }
        self.flush_writers(ino, &response.buffering).await?;
        Box::pin(self.fetch(ino)).await
    }

    /// Where the bytes of the regular file `ino` lie.
    ///
    /// # Errors
    /// EINVAL if it is none.
    pub async fn layout(&self, ino: u64) -> Result<Arc<Layout>, Error> {
        Ok(Arc::new(self.fetch(ino).await?.layout))
    }

    /// The lock for a truncation. It is taken before any other call, so that none of them needs the server: the kernel writes
    /// back no page meanwhile, and a revocation may be waiting for one.
    pub(crate) async fn io_alone(&self, ino: u64) -> Result<Option<IoGuard>, Error> {
        match self.cache() {
            Some(cache) => Box::pin(cache.io_alone(self, ino)).await,
            None => Ok(None),
        }
    }

    /// Closes the files that an earlier daemon of this node had opened for its own work when it died. Nothing else
    /// would before the node restarts.
    #[doc(hidden)]
    pub async fn close_abandoned_handles(self) {
        // The journal may still have some of them.
        if let Some(cache) = self.cache() {
            cache.predecessor.resumed.wait().await;
        }
        while must_retry(&self.call(MetadataCall::CloseAbandoned(self.options.first_sequence)).await).await {}
    }

    /// Runs `work` with the file open and locked for writing, under the number of the caller's operation.
    async fn while_open<T>(
        &self,
        caller: CallerContext,
        ino: u64,
        held: Option<&IoGuard>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let handle = self.handle(ino, self.handle_number(caller));
        let mut guard = ReleaseOnDrop { client: self, handle: Some(handle.clone()) };
        let buffering = self.call(MetadataCall::OpenForWriting(handle.clone())).await?.buffering;
        self.flush_writers(ino, &buffering).await?;
        let lock = if held.is_some() { None } else { self.io(ino, IoAccessMode::Write).await? };
        let result = work.await;
        drop(lock);
        if self.call(MetadataCall::Close(handle)).await.is_ok() {
            guard.handle = None;
        }
        result
    }
}

struct ReleaseOnDrop<'a> {
    client: &'a Client,
    handle: Option<Handle>,
}

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(handle) = self.handle.take() {
            let client = self.client.clone();
            self.client.peers.transport.spawn(async move {
                while must_retry(&client.call(MetadataCall::Close(handle.clone())).await).await {}
            });
        }
    }
}

pub(crate) fn once(CallerContext { uid, gid, operation }: CallerContext, verb: NamespaceOp) -> MetadataCall {
    MetadataCall::Namespace(MetaRequest { operation: Some(operation), uid, gid, verb: Some(verb) })
}
