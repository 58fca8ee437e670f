//! Keeps shared mappings of lent files coherent with the files' other users.
//!
//! Invariant: a mount has a file's pages only while nobody else can write the file. Another's open first recalls the
//! pages, its read waits for the stores, and a page fault waits for the other writers. If an access comes to light too
//! late, or a store cannot be written, the mapping processes get SIGBUS. Pages that another's change has outdated are
//! never written back.
//!
//! No event reports a load from a mapping. So a read-only mapping on the host has all stores from before its open, and
//! gets later ones with each sweep.

mod lease;
mod lease_state;
mod openers;
#[cfg(test)]
mod sim;
mod watcher;

use super::Server;
use super::files::{FileId, OpenFile};
use super::inodes::Inode;
use super::tree::{Job, Tree};
use crate::peers::Peers;
use crate::wire::{Invalidation, Outcome, Purpose, Reply, Request, RunId, TreeId};
use base::NodeId;
use bytes::Bytes;
use fuse::{Operation, SetAttr, abi};
use futures_util::future::BoxFuture;
use lease::{Admission, Holder, Lease, Turn};
use parking_lot::Mutex;
use pm::loans::{FileUse, ObjectId, RETURN_PAGES};
use rustix::io::{Errno, Result};
use service::task::spawn_blocking;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Once, OnceLock, Weak};
use watcher::{Access, Event, Watcher};
use zerocopy::FromBytes;

/// A client, and the device number of one of its mounts.
pub type MountId = (RunId, u64);
type Leases = Vec<Arc<Lease<MappedFile>>>;

/// A file, and a mount in which it is mapped.
struct MappedFile {
    peers: Arc<Peers>,
    node: NodeId,
    mount: MountId,
    tree: Weak<Tree>,
    inode: Arc<Inode>,
    recall: Request,
    /// The log has named a reader that gets the stores late.
    reported: Once,
    /// Another process has changed the file while the mount had pages of it.
    is_outdated: AtomicBool,
}

fn name_of(inode: &Inode) -> PathBuf {
    std::fs::read_link(inode.path()).unwrap_or_default()
}

/// How each process of this machine uses the file, if at all.
async fn local_uses(file: ObjectId) -> Vec<FileUse> {
    let search = move || {
        let uses = crate::sys::other_processes().map(|(_, process)| FileUse::of(&process, file));
        uses.filter(|found| *found != FileUse::None).collect()
    };
    spawn_blocking(search).await.unwrap_or(vec![FileUse::Writes])
}

impl MappedFile {
    fn id(&self) -> ObjectId {
        ObjectId { device: self.inode.identity.0, number: self.inode.identity.1 }
    }

    /// A mapping keeps its file open.
    fn open_files(&self) -> Vec<Arc<OpenFile>> {
        let (tree, ids) = (self.tree.upgrade(), self.inode.usage.lock().files.clone());
        ids.into_keys()
            .filter_map(|id| tree.as_ref()?.file(id).ok())
            .filter(|file| file.mount == self.mount)
            .collect()
    }

    /// The signal misses a process that has unmapped the file or is exiting, so the mount's probes report this too.
    fn note_failure(&self) {
        if let Some(tree) = self.tree.upgrade() {
            tree.failed_mounts.lock().insert(self.mount);
        }
    }

    async fn send(&self, mut request: Request) {
        if let Some(link) = self.peers.link(self.node, false).await.filter(|link| link.run == self.mount.0) {
            let _ = self.peers.deliver(&link, &mut request, &Bytes::new(), fabric::Priority::Lock).await;
        }
    }
}

impl Holder for MappedFile {
    fn write_back(&self, drops_pages: bool) -> BoxFuture<'_, ()> {
        let invalidation = drops_pages.then(Invalidation::default);
        Box::pin(self.send(Request { number: self.peers.next_number(), invalidation, ..self.recall.clone() }))
    }

    fn fail(&self, reason: &'static str) -> BoxFuture<'_, ()> {
        self.note_failure();
        tracing::warn!("a moved process that has mapped {:?} gets SIGBUS: {reason}", name_of(&self.inode));
        Box::pin(self.send(Request { purpose: Purpose::FailMapping.into(), ..self.recall.clone() }))
    }
}

#[derive(Default)]
pub struct Mappings {
    leases: Arc<Mutex<Leases>>,
    watcher: OnceLock<Result<Arc<Watcher>>>,
}

/// Whether an access came too late is decided at once, before pages can go out again. `None` if a mount has kept some.
fn make_way(mut leases: Leases, access: Access) -> impl Future<Output = Option<Vec<Turn>>> + Send {
    leases.retain(|lease| access == Access::Opening || lease.has_pages());
    for lease in leases.iter().filter(|_| access == Access::HasWritten) {
        lease.holder.is_outdated.store(true, Relaxed);
        lease.holder.note_failure();
    }
    async move {
        let mut turns = Vec::new();
        for lease in leases {
            turns.push(lease.yield_to(access).await);
        }
        turns.into_iter().collect()
    }
}

impl Mappings {
    fn watcher(&self) -> Result<Arc<Watcher>> {
        let (leases, runtime) = (self.leases.clone(), tokio::runtime::Handle::current());
        let handle = move |mut event: Event| {
            let meant: Leases =
                leases.lock().iter().filter(|lease| event.is_about(&lease.holder.inode)).cloned().collect();
            let is_late_open = event.access() == Access::Opening && !event.waits();
            let overtaken: Leases =
                meant.iter().filter(|lease| is_late_open && lease.has_pages()).cloned().collect();
            let made = make_way(meant, event.access());
            runtime.spawn(async move {
                let turns = made.await;
                event.is_denied = turns.is_none() && event.may_write();
                if event.access() == Access::Opening && !event.is_denied {
                    let _ = spawn_blocking(|| event.allow()).await;
                }
                for lease in overtaken {
                    if local_uses(lease.holder.id()).await.contains(&FileUse::Writes) {
                        lease.holder.fail("another process has opened it for writing").await;
                    }
                }
                drop(turns);
            });
        };
        self.watcher.get_or_init(|| Watcher::start(handle)).clone()
    }

    /// Returns when all earlier accesses of other processes are known.
    async fn catch_up(&self) {
        if let Some(Ok(watcher)) = self.watcher.get().cloned() {
            let _ = spawn_blocking(move || watcher.catch_up()).await;
        }
    }

    /// The leases of a file: that of `mount`, and the others.
    fn of(&self, inode: &Inode, mount: MountId) -> (Leases, Leases) {
        let leases = self.leases.lock();
        let all = leases.iter().filter(|lease| lease.holder.inode.identity == inode.identity);
        all.cloned().partition(|lease| lease.holder.mount == mount)
    }

    fn end_unused(&self) {
        let all = self.leases.lock().clone();
        for ended in all.into_iter().filter(|lease| lease.holder.open_files().is_empty()) {
            self.leases.lock().retain(|lease| !Arc::ptr_eq(lease, &ended));
            if self.of(&ended.holder.inode, ended.holder.mount).1.is_empty() {
                let _ = self.watcher().and_then(|watcher| watcher.set_watched(&ended.holder.inode, false));
            }
        }
    }

    /// Follows each job.
    pub fn after(&self, tree: &Tree, job: &Job, reply: Option<&Reply>) {
        match &job.operation {
            Operation::Release { .. } if tree.loan.is_some() => self.end_unused(),
            Operation::Write { cached: true, data, .. } => {
                let inode = tree.inodes.cached(&job.request.inode);
                let Some(lease) = inode.and_then(|inode| self.of(&inode, job.mount()).0.pop()) else {
                    return;
                };
                lease.note_writeback();
                let is_short = |reply: &Reply| {
                    abi::WriteOut::read_from_bytes(&reply.payload)
                        .is_ok_and(|out| (out.size as usize) < data.len())
                };
                if reply.is_none_or(is_short) {
                    lease.holder.note_failure();
                    service::task::spawn(
                        async move { lease.holder.fail("its stores cannot be written").await },
                    );
                }
            }
            _ => {}
        }
    }
}

impl Server {
    /// Whether a mapping in this mount of the tree has ever missed a write or lost a store.
    pub async fn has_failed_mapping(&self, tree: TreeId, mount: MountId) -> bool {
        self.mappings.catch_up().await;
        let tree = self.trees.lock().get(&tree).cloned().flatten();
        tree.is_some_and(|tree| tree.failed_mounts.lock().contains(&mount))
    }

    /// Precedes each job. Returns the turns to keep while it runs, or the reply to one that may not run now.
    pub(super) async fn check_mappings(&self, tree: &Arc<Tree>, job: &Job) -> ControlFlow<Reply, Vec<Turn>> {
        let access = match job.operation {
            _ if !job.request.is_mapped && self.mappings.leases.lock().is_empty() => {
                return Continue(Vec::new());
            }
            Operation::Open { .. } | Operation::SetAttr(SetAttr { size: Some(_), .. }) => Access::Opening,
            Operation::Read { lock_owner: Some(_), .. } => Access::Reading,
            Operation::Write { .. } | Operation::Fallocate { .. } => Access::HasWritten,
            Operation::Read { offset, size, .. } => match self.admit_pages(tree, job, offset, size).await {
                Ok(true) => Access::Reading,
                Ok(false) => return Break(Reply::of(Outcome::NotServed)),
                Err(errno) => return Break(Reply::failed(errno)),
            },
            // The lease may end with it, and a change that is reported later would find none.
            Operation::Release { fh, .. } => {
                let file = tree.file(FileId(job.client(), fh));
                if file.is_ok_and(|file| !self.mappings.of(&file.inode, job.mount()).0.is_empty()) {
                    self.mappings.catch_up().await;
                }
                return Continue(Vec::new());
            }
            _ => return Continue(Vec::new()),
        };
        let inode = tree.inodes.cached(&job.request.inode);
        let (own, others) = inode.map(|inode| self.mappings.of(&inode, job.mount())).unwrap_or_default();
        if let (Operation::Write { cached: true, .. }, Some(lease)) = (&job.operation, own.first()) {
            self.mappings.catch_up().await;
            if lease.holder.is_outdated.load(Relaxed) {
                return Break(Reply::failed(Errno::IO));
            }
        }
        let leaving = RETURN_PAGES.bits();
        if matches!(job.operation, Operation::Open { flags } if flags & leaving == leaving) {
            // A process that still runs may keep its pages. The mover opens the file again at the freeze.
            make_way(own, Access::Opening).await;
        }
        let only_reads = matches!(job.operation, Operation::Open { flags } if watcher::only_reads(flags));
        match make_way(others, access).await {
            None if !only_reads => Break(Reply::failed(Errno::PERM)),
            turns => Continue(turns.unwrap_or_default()),
        }
    }

    /// False if the read must be repeated.
    async fn admit_pages(&self, tree: &Arc<Tree>, job: &Job, offset: u64, size: u32) -> Result<bool> {
        let Some(lease) = self.lease_for(tree, job)? else { return Ok(true) };
        let writer = lease.holder.open_files().into_iter().find(|file| file.usage() == FileUse::Writes);
        let own = if writer.is_some() { FileUse::Writes } else { FileUse::Maps };
        match (lease.admit(own, self.other_use(&lease.holder, own)).await, writer) {
            (Admission::Now, Some(file)) => spawn_blocking(move || file.reserve(offset, size))
                .await
                .unwrap_or(Err(Errno::IO))
                .map(|()| true),
            (Admission::Never, _) => {
                let (name, time) = (name_of(&lease.holder.inode), lease_state::wait_max());
                tracing::warn!(
                    "a moved process that has mapped {name:?} gets SIGBUS: another has used it for {time:?}; put it on /ssi"
                );
                Err(Errno::IO)
            }
            (admission, _) => Ok(admission == Admission::Now),
        }
    }

    /// `None` if the page read is not for a shared mapping.
    fn lease_for(&self, tree: &Arc<Tree>, job: &Job) -> Result<Option<Arc<Lease<MappedFile>>>> {
        let Some(inode) = tree.inodes.cached(&job.request.inode) else { return Ok(None) };
        let known = self.mappings.of(&inode, job.mount()).0.pop();
        if known.is_some() || !job.request.is_mapped {
            return Ok(known);
        }
        let node = self.clients.lock().node_of(job.client()).ok_or(Errno::IO)?;
        let (header, _) = abi::InHeader::read_from_prefix(&job.message).map_err(|_| Errno::PROTO)?;
        let recall = Request {
            purpose: Purpose::Recall.into(),
            tree: job.request.tree,
            mount: job.request.mount,
            file: header.nodeid,
            ..Request::default()
        };
        self.mappings.watcher().and_then(|watcher| watcher.set_watched(&inode, true)).inspect_err(
            |errno| {
                tracing::warn!(
                    "a moved process that has mapped {:?} gets SIGBUS: fanotify: {errno}",
                    name_of(&inode)
                )
            },
        )?;
        let (peers, tree) = (self.peers.clone(), Arc::downgrade(tree));
        let lease = Arc::new(Lease::new(MappedFile {
            peers,
            node,
            mount: job.mount(),
            tree,
            inode,
            recall,
            reported: Once::new(),
            is_outdated: AtomicBool::new(false),
        }));
        self.mappings.leases.lock().push(lease.clone());
        Ok(Some(lease))
    }

    /// How this machine's processes and the other mounts use the file, for a mount whose own use is `own`. Read-only
    /// mappings of this machine's processes are left out.
    async fn other_use(&self, mapped: &MappedFile, own: FileUse) -> FileUse {
        let (file, mount, watcher) = (mapped.id(), mapped.mount, self.mappings.watcher());
        let identity = mapped.inode.identity;
        let trees: Vec<_> = self.trees.lock().values().flatten().cloned().collect();
        // Another mount's pages are no obstacle as long as neither writes.
        let leased = self.mappings.of(&mapped.inode, mount).1.first().map(|_| own);
        let search = move || {
            let opening = watcher.as_ref().is_ok_and(|watcher| watcher.openers.any_pending(file));
            let served = trees.iter().filter_map(|tree| {
                let files = tree.files.lock();
                files
                    .values()
                    .filter(|file| file.inode.identity == identity && file.mount != mount)
                    .map(|file| file.usage())
                    .max()
            });
            let local = crate::sys::other_processes().map(|(_, process)| FileUse::of(&process, file));
            let local = local.filter(|found| *found != FileUse::Maps);
            let found = served.chain(local).chain(leased).max().unwrap_or_default();
            watcher.iter().for_each(|watcher| watcher.catch_up());
            if opening { FileUse::Writes } else { found }
        };
        spawn_blocking(search).await.unwrap_or(FileUse::Writes)
    }

    /// Ends the leases of lost clients, and brings the stores to the processes that have mapped a file for reading.
    pub(super) async fn sweep_mappings(self: Arc<Self>) {
        self.mappings.end_unused();
        let all = self.mappings.leases.lock().clone();
        for lease in all.into_iter().filter(|lease| lease.take_readers()) {
            let uses = local_uses(lease.holder.id()).await;
            if uses.contains(&FileUse::Maps) {
                lease.holder.reported.call_once(|| {
                    let name = name_of(&lease.holder.inode);
                    tracing::warn!(
                        "a read-only mapping of {name:?} gets a moved process's stores late; put it on /ssi"
                    );
                });
                lease.yield_to(Access::Reading).await;
            }
            if !uses.is_empty() {
                lease.note_readers();
            }
        }
    }
}
