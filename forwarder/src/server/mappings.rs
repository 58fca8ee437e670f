//! Keeps shared mappings of lent files coherent with the files' other users.
//!
//! Invariant: a mount has a file's pages only while nobody else can write the file or, if the mount can, has it mapped. Another's
//! open first recalls the pages, its read waits for the stores, and a page fault waits for the others. If an access comes to light too late, or a store cannot
//! be written, the mapping processes get SIGBUS.

mod lease;
#[cfg(test)]
mod sim;
mod watcher;

use super::Server;
use super::files::OpenFile;
use super::inodes::Inode;
use super::tree::{Job, Tree};
use crate::peers::Peers;
use crate::wire::{Invalidation, Outcome, Purpose, Reply, Request, RunId};
use base::NodeId;
use bytes::Bytes;
use fuse::{Operation, SetAttr, abi};
use futures_util::future::BoxFuture;
use lease::{Admission, Holder, Lease, Turn};
use parking_lot::Mutex;
use pm::loans::{FileUse, ObjectId};
use rustix::io::{Errno, Result};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use tokio::task::spawn_blocking;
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
}

fn name_of(inode: &Inode) -> PathBuf {
    std::fs::read_link(inode.path()).unwrap_or_default()
}

impl MappedFile {
    /// A mapping keeps its file open.
    fn open_files(&self) -> Vec<Arc<OpenFile>> {
        let (tree, ids) = (self.tree.upgrade(), self.inode.usage.lock().files.clone());
        ids.into_keys()
            .filter_map(|id| tree.as_ref()?.file(id).ok())
            .filter(|file| file.mount == self.mount)
            .collect()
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
            let meant =
                leases.lock().iter().filter(|lease| event.is_about(&lease.holder.inode)).cloned().collect();
            let made = make_way(meant, event.access());
            runtime.spawn(async move {
                event.is_denied = made.await.is_none() && event.may_write();
                drop(event);
            });
        };
        self.watcher.get_or_init(|| Watcher::start(handle)).clone()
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
                    tokio::spawn(async move { lease.holder.fail("its stores cannot be written").await });
                }
            }
            _ => {}
        }
    }
}

impl Server {
    /// Precedes each job. Returns the reply to one that may not run now.
    pub(super) async fn check_mappings(&self, tree: &Arc<Tree>, job: &Job) -> Option<Reply> {
        let access = match job.operation {
            _ if !job.request.is_mapped && self.mappings.leases.lock().is_empty() => return None,
            Operation::Open { .. } | Operation::SetAttr(SetAttr { size: Some(_), .. }) => Access::Opening,
            Operation::Read { lock_owner: Some(_), .. } => Access::Reading,
            Operation::Write { .. } | Operation::Fallocate { .. } => Access::HasWritten,
            Operation::Read { offset, size, .. } => match self.admit_pages(tree, job, offset, size).await {
                Ok(true) => Access::Reading,
                Ok(false) => return Some(Reply::of(Outcome::NotServed)),
                Err(errno) => return Some(Reply::failed(errno)),
            },
            _ => return None,
        };
        let others = self.mappings.of(&*tree.inodes.cached(&job.request.inode)?, job.mount()).1;
        let only_reads = matches!(job.operation, Operation::Open { flags } if watcher::only_reads(flags));
        (make_way(others, access).await.is_none() && !only_reads).then(|| Reply::failed(Errno::PERM))
    }

    /// False if the read must be repeated.
    async fn admit_pages(&self, tree: &Arc<Tree>, job: &Job, offset: u64, size: u32) -> Result<bool> {
        let Some(lease) = self.lease_for(tree, job)? else { return Ok(true) };
        let writer = lease.holder.open_files().into_iter().find(|file| file.usage() == FileUse::Writes);
        let own = if writer.is_some() { FileUse::Writes } else { FileUse::Maps };
        match (lease.admit(own, self.other_use(&lease.holder)).await, writer) {
            (Admission::Now, Some(file)) => spawn_blocking(move || file.reserve(offset, size))
                .await
                .unwrap_or(Err(Errno::IO))
                .map(|()| true),
            (Admission::Never, _) => {
                let (name, time) = (name_of(&lease.holder.inode), lease::WAIT_MAX);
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
        // A monitor that maps a JVM's counters must not stop it.
        if known.is_some()
            || !job.request.is_mapped
            || name_of(&inode).to_string_lossy().contains("/hsperfdata_")
        {
            return Ok(known);
        }
        let node = self.clients.lock().get(&job.client()).ok_or(Errno::IO)?.node;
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
        let lease = Arc::new(Lease::new(MappedFile { peers, node, mount: job.mount(), tree, inode, recall }));
        self.mappings.leases.lock().push(lease.clone());
        Ok(Some(lease))
    }

    /// How this machine's processes and the other mounts use the file.
    async fn other_use(&self, mapped: &MappedFile) -> FileUse {
        let (identity, own, watcher) = (mapped.inode.identity, mapped.mount, self.mappings.watcher());
        let trees: Vec<_> = self.trees.lock().values().flatten().cloned().collect();
        let leased = self.mappings.of(&mapped.inode, own).1.first().map(|_| FileUse::Maps);
        let search = move || {
            let served = trees.iter().filter_map(|tree| {
                let files = tree.files.lock();
                files
                    .values()
                    .filter(|file| file.inode.identity == identity && file.mount != own)
                    .map(|file| file.usage())
                    .max()
            });
            let file = ObjectId { device: identity.0, number: identity.1 };
            let local = crate::sys::other_processes().map(|(_, process)| FileUse::of(&process, file));
            let found = served.chain(local).chain(leased).max().unwrap_or_default();
            watcher.iter().for_each(|watcher| watcher.catch_up());
            found
        };
        spawn_blocking(search).await.unwrap_or(FileUse::Writes)
    }

    /// Ends the leases of lost clients, and finds readers that have mapped a file since.
    pub(super) async fn sweep_mappings(self: Arc<Self>) {
        self.mappings.end_unused();
        let all = self.mappings.leases.lock().clone();
        for lease in all {
            if lease.has_readers()
                && self.other_use(&lease.holder).await > FileUse::Reads
                && lease.has_readers()
            {
                lease.yield_to(Access::HasRead).await;
            }
        }
    }
}
