//! The metadata server's RPC handler: it runs one request at a time on the namespace, and makes changes durable.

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
use crate::rpc::{self, LockAction, LockRequest, MetadataCall, MetadataRequest, MetadataResponse, PROTOCOL};
use crate::wire::{MetaReply, MetaRequest, MetaVerb};
use base::{Incarnation, NodeId};
use fabric::{Message, Peer, Reply, Service};
use parking_lot::Mutex;
use prost::Message as _;
use rustix::io::Errno;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, RwLock};

/// After this a waiter asks again.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// The kernel releases a file in the background, at most so long after close(2) has returned.
const CLOSING: Duration = Duration::from_millis(200);

pub struct MetadataServer {
    /// `None` once stopped.
    core: Mutex<Option<Core>>,
    /// The number of commits that are durable. fjall blocks commits while it syncs, so changes wait here instead.
    synced: RwLock<u64>,
    pub(super) peers: Peers,
    incarnation: Incarnation,
    directory: PathBuf,
    in_memory: bool,
    pub(super) purges_due: Notify,
    pub(super) files_closed: Notify,
}

pub(super) struct Core {
    pub namespace: Namespace<Disk>,
    persist: Persist,
    waiters: Waiters,
    /// When a descriptor of a handle (node, number) that may hold locks was closed.
    closing: HashMap<(u32, u64), Instant>,
}

impl Core {
    fn wake_waiters(&mut self, ino: u64) -> Result<(), Error> {
        if self.waiters.any_on(ino) {
            self.waiters.wake(ino, &self.namespace.change(0, |change| change.locks(ino))?);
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
        Ok(Arc::new(MetadataServer {
            synced: RwLock::new(namespace.commits()),
            core: Mutex::new(Some(Core {
                namespace,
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
            if core.namespace.index.purges.len() > 0 {
                self.purges_due.notify_one();
            }
            if !core.namespace.index.closed.is_empty() {
                self.files_closed.notify_one();
            }
            result
        })
    }

    /// Makes all commits so far durable. Concurrent callers share one sync.
    pub async fn sync(&self) -> Result<(), Error> {
        let wanted = self.read(|core| Ok(core.namespace.commits()))?;
        let mut synced = self.synced.write().await;
        if *synced < wanted {
            let (commits, persist) =
                self.read(|core| Ok((core.namespace.commits(), core.persist.clone())))?;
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

    /// Applies the membership view: new objects go to live nodes, and ended nodes lose their handles and locks.
    pub async fn apply_view(&self) -> Result<(), Error> {
        self.write(|core| {
            let view = self.peers.view();
            let accepts = |node: &NodeId| core.namespace.node(*node).accepts_objects;
            let mut servers: Vec<NodeId> = view.lives().map(|(node, ..)| node).filter(accepts).collect();
            servers.sort_unstable();
            core.namespace.set_servers(servers);
            core.namespace.retry_background_work();
            core.waiters = Waiters::default();
            core.namespace.drop_lives(now_ns(), |node, incarnation| rpc::has_ended(&view, node, incarnation))
        })
        .await
    }

    async fn execute(&self, from: NodeId, message: Message) -> Result<MetadataResponse, Error> {
        let request = MetadataRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        self.peers.admit(from, request.sender)?;
        // Checked again at the commit: a handle recorded after its node was cleaned up would stay.
        let change = async |work: &(dyn Fn(&mut Namespace<Disk>) -> Result<MetaReply, Error> + Sync)| {
            self.write(|core| {
                self.peers.admit(from, request.sender)?;
                let reply = work(&mut core.namespace)?;
                core.namespace.respond(reply)
            })
            .await
        };
        match request.call.ok_or(Errno::NOSYS)? {
            MetadataCall::Namespace(request) => match request.verb.as_ref().ok_or(Errno::NOSYS)? {
                MetaVerb::Sync(()) => self.sync().await.map(|()| MetadataResponse::default()),
                verb if is_read_only(verb) => self.read(|core| {
                    let reply =
                        core.namespace.try_handle(now_ns(), MetaRequest { operation: None, ..request })?;
                    core.namespace.respond(reply)
                }),
                verb if grows(verb) && self.is_nearly_full() => Err(Errno::NOSPC.into()),
                verb => {
                    let response =
                        change(&|namespace| namespace.try_handle(now_ns(), request.clone())).await?;
                    if let MetaVerb::Release(handle) = verb {
                        self.read(|core| core.wake_waiters(handle.ino))?;
                    }
                    Ok(response)
                }
            },
            MetadataCall::OpenForWriting(handle) => {
                change(&|namespace| namespace.change(now_ns(), |c| c.open(&handle, true))).await
            }
            MetadataCall::SetTimes(times) => {
                change(&|namespace| namespace.change(now_ns(), |c| c.set_times(&times))).await
            }
            MetadataCall::Assign(object) => {
                let response =
                    change(&|namespace| namespace.change(now_ns(), |c| c.assign(object.ino, object.stripe)))
                        .await?;
                self.sync().await.map(|()| response)
            }
            MetadataCall::SyncFile(ino) => {
                let response = change(&|namespace| namespace.change(now_ns(), |c| c.sync_file(ino))).await?;
                self.sync().await.map(|()| response)
            }
            MetadataCall::Lock(lock) => self.lock(from, request.sender, lock).await,
            MetadataCall::Reclaim(reclaim) => {
                let held =
                    self.write(|core| core.namespace.reclaim(from, self.incarnation, &reclaim)).await?;
                Ok(MetadataResponse { held, ..MetadataResponse::default() })
            }
            MetadataCall::Register(accepts_objects) => {
                self.write(|core| {
                    core.namespace.put_node(from, NodeRecord { accepts_objects, ..core.namespace.node(from) })
                })
                .await?;
                self.apply_view().await?;
                self.sync().await.map(|()| MetadataResponse::default())
            }
            MetadataCall::Servers(()) => {
                let servers =
                    self.read(|core| Ok(core.namespace.servers().iter().map(|node| node.0).collect()))?;
                Ok(MetadataResponse { servers, ..MetadataResponse::default() })
            }
            MetadataCall::FilesOn(node) => self.files_on(NodeId(node)).await,
            MetadataCall::Path(ino) => {
                self.read(|core| core.namespace.change(0, |change| change.path(ino))).map(Into::into)
            }
        }
    }

    async fn lock(
        &self,
        from: NodeId,
        sender: rpc::Sender,
        request: LockRequest,
    ) -> Result<MetadataResponse, Error> {
        let (wanted, action) = (request.lock, request.action());
        if action == LockAction::Try
            && self.write(|core| core.namespace.note_lock_user(wanted.owner, self.incarnation)).await?
        {
            self.sync().await?;
        }
        let decided = self.write(|core| {
            self.peers.admit(from, sender)?;
            if core.namespace.awaits_reclaims(self.incarnation) {
                return Err(Errno::BUSY.into());
            }
            let mut response = core.namespace.change(now_ns(), |change| change.lock(&request))?;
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
            let inodes = self.read(|core| core.namespace.inodes_from(next))?;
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

    /// The limit is half of what objects leave free, so they stop first.
    fn is_nearly_full(&self) -> bool {
        space::of(&self.directory).is_ok_and(|disk| disk.available < space::reserve(disk.total) / 2)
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

fn is_read_only(verb: &MetaVerb) -> bool {
    use MetaVerb::{Getattr, Getxattr, Listxattr, Lookup, Readdir, Readlink, Statfs};
    matches!(
        verb,
        Lookup(_) | Getattr(_) | Readlink(_) | Readdir(_) | Getxattr(_) | Listxattr(_) | Statfs(())
    )
}

/// Whether a request adds something that stays. Removing must go on when the disk is full.
fn grows(verb: &MetaVerb) -> bool {
    matches!(verb, MetaVerb::Create(_) | MetaVerb::Link(_) | MetaVerb::Setxattr(_) | MetaVerb::Rename(_))
}
