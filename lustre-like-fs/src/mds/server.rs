//! The metadata server's RPC handler: it runs one request at a time on the namespace, and makes changes durable.

use super::change::Change;
use super::coordinator::{Coordinator, Now};
use super::namespace::Namespace;
use super::record::NodeRecord;
use super::store::{Disk, Persist};
use super::upgrade;
use super::waiters::Waiters;
use crate::clock::now_ns;
use crate::error::Error;
use crate::identity::Stage;
use crate::ost::space;
use crate::peers::Peers;
use crate::rpc::{
    self, CacheRequest, CacheResponse, Callback, ClientId, LockAction, LockRequest, MetadataCall,
    MetadataRequest, MetadataResponse, PROTOCOL,
};
use crate::wire::{MetaReply, MetaVerb};
use base::{Incarnation, NodeId};
use fabric::{Message, Peer, Reply, Service};
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use rustix::io::Errno;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, RwLock};

/// After this a waiter asks again.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// The kernel releases a file in the background, at most so long after close(2) has returned.
const CLOSING: Duration = Duration::from_millis(200);
/// The most that a client holds back before it has to flush.
const CREDIT_MAX: u64 = 1 << 20;
const CALLBACK_RETRY: Duration = Duration::from_millis(100);

pub struct MetadataServer {
    this: Weak<MetadataServer>,
    started: Instant,
    /// Cache locks have been given up, or the server is stopping.
    locks_freed: Notify,
    pub(super) view_changed: Notify,
    /// `None` once stopped.
    core: Mutex<Option<Core>>,
    /// The version of the store that is durable. fjall blocks commits while it syncs, so changes wait here instead.
    synced: RwLock<u64>,
    pub(super) peers: Peers,
    incarnation: Incarnation,
    directory: PathBuf,
    in_memory: bool,
    pub(super) purges_due: Notify,
    pub(super) files_closed: Notify,
}

pub(super) struct Core {
    pub coordinator: Coordinator<Disk>,
    persist: Persist,
    waiters: Waiters,
    /// When a descriptor of a handle (node, number) that may hold locks was closed.
    closing: HashMap<(u32, u64), Instant>,
}

impl Core {
    fn wake_waiters(&mut self, ino: u64) -> Result<(), Error> {
        if self.waiters.any_on(ino) {
            self.waiters.wake(ino, &self.coordinator.namespace.change(0, |change| change.locks(ino))?);
        }
        Ok(())
    }
}

impl MetadataServer {
    /// Blocks.
    pub fn open(
        directory: &Path,
        stage: Stage,
        peers: Peers,
        incarnation: Incarnation,
    ) -> Result<Arc<MetadataServer>, Error> {
        let mut disk = Disk::open(directory)?;
        if stage != Stage::Create && !Namespace::exists_in(&disk)? {
            let why =
                "this metadata store has no root directory and is not recreated; restore it from a backup";
            return Err(crate::identity::failed(directory)(std::io::Error::other(why)));
        }
        if stage == Stage::Upgrade {
            tracing::info!(store = %directory.display(), "upgrading the metadata store to format 2");
            upgrade::from_format_1(&mut disk, now_ns())?;
        }
        let persist = disk.persist();
        let mut namespace = Namespace::open(disk, now_ns())?;
        namespace.keep_replaced_files();
        Ok(Arc::new_cyclic(|this| MetadataServer {
            this: this.clone(),
            started: Instant::now(),
            locks_freed: Notify::new(),
            view_changed: Notify::new(),
            synced: RwLock::new(namespace.version()),
            core: Mutex::new(Some(Core {
                coordinator: Coordinator::new(namespace),
                persist,
                waiters: Waiters::default(),
                closing: HashMap::new(),
            })),
            peers,
            incarnation,
            directory: directory.into(),
            in_memory: space::is_in_memory(directory),
            purges_due: Notify::new(),
            files_closed: Notify::new(),
        }))
    }

    /// Closes the store. Later requests are told to try again.
    pub async fn stop(&self) {
        let _no_sync = self.synced.write().await;
        let core = self.core.lock().take();
        self.locks_freed.notify_waiters();
        let _ = tokio::task::spawn_blocking(move || drop(core)).await;
    }

    /// For work that commits nothing.
    pub(super) fn read<T>(&self, work: impl FnOnce(&mut Core) -> Result<T, Error>) -> Result<T, Error> {
        work(self.core.lock().as_mut().ok_or(Error::Stopped)?)
    }

    pub(super) async fn write<T>(
        &self,
        work: impl FnOnce(&mut Core) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _no_sync = self.synced.read().await;
        self.read(|core| {
            let result = work(core);
            if core.coordinator.namespace.index.purges.len() > 0 {
                self.purges_due.notify_one();
            }
            if !core.coordinator.namespace.index.closed.is_empty() {
                self.files_closed.notify_one();
            }
            result
        })
    }

    pub(super) fn now(&self) -> Now {
        Now { wall: now_ns(), steady: self.started.elapsed() }
    }

    /// Repeats `work` until no cache lock stands in its way, and sends the revocations that it asks for.
    async fn when_clear<T>(
        &self,
        mut work: impl FnMut(&mut Coordinator<Disk>, Now) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            let mut freed = pin!(self.locks_freed.notified());
            freed.as_mut().enable();
            let attempt = self.write(|core| {
                let result = work(&mut core.coordinator, self.now());
                for (client, callback) in core.coordinator.take_callbacks() {
                    tokio::spawn(self.this.upgrade().ok_or(Error::Stopped)?.call_back(client, callback));
                }
                result
            });
            match attempt.await? {
                Some(result) => return Ok(result),
                None => freed.await,
            }
        }
    }

    /// An idempotent change of the server's own.
    pub(super) async fn run<T>(
        &self,
        work: impl Fn(&mut Change<'_, Disk>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.when_clear(|coordinator, now| coordinator.run(now, &work)).await
    }

    /// A client keeps its locks until it has confirmed, however long that takes, or its node is DOWN.
    async fn call_back(self: Arc<Self>, client: ClientId, callback: Callback) {
        while self.read(|core| Ok(core.coordinator.has_client(client))).unwrap_or(false) {
            if self.peers.callback(client, callback.clone()).await.is_ok() {
                let _ = self.read(|core| {
                    core.coordinator.confirmed(client, &callback);
                    Ok(())
                });
                return self.locks_freed.notify_waiters();
            }
            tokio::time::sleep(CALLBACK_RETRY).await;
        }
    }

    /// Removes the caching clients whose nodes have ended. Returns how long it is until the next is due.
    pub(super) async fn expire_clients(&self) -> Result<Option<Duration>, Error> {
        let (now, view) = (self.now(), self.peers.view());
        let has_ended = |client: ClientId| rpc::has_ended(&view, client.node, client.incarnation);
        let next = self.write(|core| core.coordinator.expire(now, has_ended)).await;
        self.locks_freed.notify_waiters();
        Ok(next?.map(|at| at.saturating_sub(now.steady)))
    }

    /// Makes all commits so far durable. Concurrent callers share one sync.
    pub async fn sync(&self) -> Result<(), Error> {
        let wanted = self.read(|core| Ok(core.coordinator.namespace.version()))?;
        let mut synced = self.synced.write().await;
        if *synced < wanted {
            let (commits, persist) =
                self.read(|core| Ok((core.coordinator.namespace.version(), core.persist.clone())))?;
            match self.in_memory {
                true => persist.all()?,
                false => {
                    tokio::task::spawn_blocking(move || persist.all()).await.map_err(|_| Error::Stopped)??
                }
            }
            *synced = commits;
        }
        Ok(())
    }

    /// Applies the membership view: new objects go to live nodes, and ended nodes lose their file locks.
    pub async fn apply_view(&self) -> Result<(), Error> {
        self.write(|core| {
            let view = self.peers.view();
            let accepts = |node: &NodeId| core.coordinator.namespace.node(*node).accepts_objects;
            let mut servers: Vec<NodeId> = view.lives().map(|(node, ..)| node).filter(accepts).collect();
            servers.sort_unstable();
            core.coordinator.namespace.set_servers(servers);
            core.coordinator.namespace.retry_background_work();
            core.waiters = Waiters::default();
            self.view_changed.notify_one();
            core.coordinator
                .namespace
                .forget_ended(|node, incarnation| rpc::has_ended(&view, node, incarnation))
        })
        .await
    }

    async fn execute(&self, from: NodeId, message: Message) -> Result<MetadataResponse, Error> {
        let request = MetadataRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        self.peers.admit(from, request.sender)?;
        let MetadataRequest { sender, cache, call } = request;
        let client = ClientId { node: from, incarnation: sender.incarnation };
        match call.ok_or(Errno::NOSYS)? {
            call if call.verb() == Some(&MetaVerb::Sync(())) => {
                self.sync().await.map(|()| MetadataResponse::default())
            }
            call @ (MetadataCall::Flush(_)
            | MetadataCall::Resume(_)
            | MetadataCall::ReleaseAll(())
            | MetadataCall::Leave(())) => {
                self.manage_cache(client, sender, cache.ok_or(Errno::PROTO)?, call).await
            }
            MetadataCall::FlushClients(()) => {
                let mut clients: Vec<ClientId> =
                    self.read(|core| Ok(core.coordinator.clients().collect()))?;
                clients.retain(|client| !rpc::has_ended(&self.peers.view(), client.node, client.incarnation));
                let flushes =
                    clients.into_iter().map(|client| self.peers.callback(client, Callback::Flush(())));
                join_all(flushes)
                    .await
                    .into_iter()
                    .collect::<Result<(), _>>()
                    .map(|()| MetadataResponse::default())
            }
            MetadataCall::Lock(lock) => self.lock(from, sender, lock).await,
            MetadataCall::Reclaim(reclaim) => {
                let held = self
                    .write(|core| core.coordinator.namespace.reclaim(from, self.incarnation, &reclaim))
                    .await?;
                Ok(MetadataResponse { held, ..MetadataResponse::default() })
            }
            MetadataCall::Register(accepts_objects) => {
                self.write(|core| {
                    core.coordinator.namespace.put_node(
                        from,
                        NodeRecord { accepts_objects, ..core.coordinator.namespace.node(from) },
                    )
                })
                .await?;
                self.apply_view().await?;
                self.sync().await.map(|()| MetadataResponse::default())
            }
            MetadataCall::Servers(()) => {
                let servers = self.read(|core| {
                    Ok(core.coordinator.namespace.servers().iter().map(|node| node.0).collect())
                })?;
                Ok(MetadataResponse { servers, ..MetadataResponse::default() })
            }
            MetadataCall::FilesOn(node) => self.files_on(NodeId(node)).await,
            MetadataCall::Path(ino) => self
                .read(|core| core.coordinator.namespace.change(0, |change| change.path(ino)))
                .map(Into::into),
            call => self.serve(client, sender, cache, call).await,
        }
    }

    /// An operation of the namespace.
    async fn serve(
        &self,
        client: ClientId,
        sender: rpc::Sender,
        cache: Option<CacheRequest>,
        call: MetadataCall,
    ) -> Result<MetadataResponse, Error> {
        if call.grows() && self.spare_bytes() == 0 {
            return Err(Errno::NOSPC.into());
        }
        let served = self.when_clear(|coordinator, now| {
            // Checked again at the commit: a handle recorded after its node was cleaned up would stay.
            self.peers.admit(client.node, sender)?;
            cache.iter().try_for_each(|_| coordinator.admit(client))?;
            let mut response = coordinator.serve(now, client, cache.as_ref(), &call)?;
            response
                .iter_mut()
                .flat_map(|response| &mut response.cache)
                .for_each(|cache| self.add_credit(coordinator, cache));
            Ok(response)
        });
        let response = served.await?;
        if let Some(MetaVerb::Release(handle)) = call.verb() {
            self.read(|core| core.wake_waiters(handle.ino))?;
        }
        if call.is_durable() && !response.cache.as_ref().is_some_and(|cache| cache.delegated) {
            self.sync().await?;
        }
        Ok(response)
    }

    /// The requests that never wait for a lock.
    async fn manage_cache(
        &self,
        client: ClientId,
        sender: rpc::Sender,
        request: CacheRequest,
        call: MetadataCall,
    ) -> Result<MetadataResponse, Error> {
        let durable = matches!(&call, MetadataCall::Flush(flush) if flush.durable);
        let cache = self.write(|Core { coordinator, .. }| {
            self.peers.admit(client.node, sender)?;
            let mut response = CacheResponse::default();
            match call {
                MetadataCall::Flush(flush) => response = coordinator.flush(client, &request, flush)?,
                MetadataCall::Resume(resume) => {
                    response = coordinator.resume(client, request.number, &resume)?
                }
                MetadataCall::Leave(()) => coordinator.remove(client)?,
                _ => coordinator.release_all(client, request.number),
            }
            self.add_credit(coordinator, &mut response);
            Ok(response)
        });
        let cache = Some(cache.await?);
        self.locks_freed.notify_waiters();
        if durable {
            self.sync().await?;
        }
        Ok(MetadataResponse { cache, ..MetadataResponse::default() })
    }

    /// Flushes are never refused, so all clients together hold back much less than the disk has left.
    fn add_credit(&self, coordinator: &Coordinator<Disk>, response: &mut CacheResponse) {
        response.credit =
            self.spare_bytes().div_ceil(8 * coordinator.clients().count().max(1) as u64).min(CREDIT_MAX);
    }

    async fn lock(
        &self,
        from: NodeId,
        sender: rpc::Sender,
        request: LockRequest,
    ) -> Result<MetadataResponse, Error> {
        let (wanted, action) = (request.lock, request.action());
        if action == LockAction::Try
            && self
                .write(|core| core.coordinator.namespace.note_lock_user(wanted.owner, self.incarnation))
                .await?
        {
            self.sync().await?;
        }
        let decided = self.write(|core| {
            self.peers.admit(from, sender)?;
            if core.coordinator.namespace.awaits_reclaims(self.incarnation) {
                return Err(Errno::BUSY.into());
            }
            let mut response = core.coordinator.namespace.change(now_ns(), |change| change.lock(&request))?;
            core.closing.retain(|_, closed| closed.elapsed() < CLOSING);
            let mut woken = None;
            match (action, response.conflict) {
                (LockAction::Wait, Some(held)) => woken = Some(core.waiters.add(wanted, held.owner)?),
                (LockAction::CancelWait, _) => core.waiters.cancel(&wanted),
                (LockAction::Close, _) if !response.held.is_empty() => {
                    core.closing.insert((from.0, wanted.handle), Instant::now());
                }
                (_, Some(held)) => {
                    response.closing = core.closing.contains_key(&(held.owner.node, held.handle))
                }
                _ => {}
            }
            core.wake_waiters(wanted.ino)?;
            Ok((response, woken))
        });
        let (response, woken) = decided.await?;
        if let Some(woken) = woken {
            let _ = tokio::time::timeout(LOCK_WAIT, woken).await;
        }
        Ok(response)
    }

    async fn files_on(&self, node: NodeId) -> Result<MetadataResponse, Error> {
        let (mut next, mut files) = (0, 0);
        loop {
            let inodes = self.read(|core| core.coordinator.namespace.inodes_from(next))?;
            let Some(last) = inodes.last() else {
                return Ok(MetaReply { inodes: files, ..MetaReply::default() }.into());
            };
            next = last.ino + 1;
            let stored = inodes
                .iter()
                .filter(|inode| inode.nlink > 0 && inode.placed_objects().any(|(server, _)| server == node));
            files += stored.count() as u64;
            tokio::task::yield_now().await;
        }
    }

    /// What the store may still grow by. It leaves half of what objects leave free, so they stop first.
    fn spare_bytes(&self) -> u64 {
        let disk = space::of(&self.directory).ok().filter(|disk| disk.total > 0);
        disk.map_or(u64::MAX, |disk| disk.available.saturating_sub(space::reserve(disk.total) / 2))
    }
}

impl Service for MetadataServer {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move { encode(self.execute(from.node, request).await) })
    }
}

/// Stands in for a metadata server whose store was refused: every request fails at once.
pub struct NoStore;

impl Service for NoStore {
    fn handle(self: Arc<Self>, _: Peer, _: Message) -> Reply {
        Reply::Now(encode(Err(Errno::IO.into())))
    }
}

fn encode(result: Result<MetadataResponse, Error>) -> Message {
    let response = result.unwrap_or_else(|error| {
        if !matches!(error, Error::Errno(_) | Error::Stopped) {
            tracing::error!(%error, "a metadata request failed");
        }
        MetadataResponse { errno: rpc::code(&error), ..MetadataResponse::default() }
    });
    Message {
        head: MetadataResponse { protocol: PROTOCOL, ..response }.encode_to_vec().into(),
        ..Message::default()
    }
}
