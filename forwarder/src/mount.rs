//! The client side: one FUSE mount, and the life of its requests.

mod appends;
mod call;
pub mod caller;
mod channel;
mod effect;
mod files;
mod inodes;
mod mappings;
mod operations;
mod pages;
mod recent;
mod renames;

pub use channel::Channel;
pub use inodes::RemoteInode;

use crate::cluster_dir::FixedInode;
use crate::peers::Peers;
use crate::wire::{FileState, TreeId};
use bytes::Bytes;
use call::{Call, CallerState};
use caller::Status;
use files::FileTable;
use fuse::{Errno, Notifier, Operation, Request, Rollbacks, abi};
use inodes::InodeTable;
use parking_lot::Mutex;
use recent::{RecentReplies, RecentReply};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, RwLock, watch};
use zerocopy::{FromBytes, IntoBytes};

/// The longest read or write in one request.
pub const IO_BYTES_MAX: u32 = 1 << 20;
/// How often a waiting caller's signals are checked. The kernel reports only the first one.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What the mount of a loan has in addition.
pub struct Lender {
    pub host: base::NodeId,
    /// The mount's device number.
    pub device: u64,
    pub sequencer: Arc<crate::loans::Sequencer>,
    /// The loan is a file whose offset stays on the host.
    pub has_shared_offset: bool,
    pub guard: Arc<crate::loans::MappingGuard>,
}

pub struct Mount {
    tree: TreeId,
    lender: Option<Lender>,
    peers: Arc<Peers>,
    notifier: Notifier,
    inodes: Mutex<InodeTable>,
    files: Mutex<FileTable>,
    recent: Mutex<RecentReplies>,
    lookups: Mutex<renames::LookupRuns>,
    /// By the kernel's id of the request.
    interrupts: Mutex<HashMap<u64, Arc<Notify>>>,
    /// The inode of each file whose RELEASE is on its way. close(2) does not wait for that.
    closing: watch::Sender<HashMap<u64, u64>>,
    /// Shared by the requests that are on their way to a server or back.
    in_flight: RwLock<()>,
    /// Our threads that open a file only for a recall.
    recalling: Mutex<HashSet<u32>>,
    /// By the host's number, under which it repeats a long one.
    recalls: Mutex<HashMap<u64, watch::Sender<()>>>,
    rollbacks: Rollbacks,
}

impl Mount {
    pub fn new(tree: TreeId, lender: Option<Lender>, peers: Arc<Peers>, channel: &Channel) -> Arc<Mount> {
        let notifier = Notifier::new(channel.device());
        let (inodes, files, recent, lookups, interrupts, closing, in_flight) = Default::default();
        Arc::new(Mount {
            tree,
            lender,
            peers,
            notifier,
            inodes,
            files,
            recent,
            lookups,
            interrupts,
            closing,
            in_flight,
            recalling: Mutex::default(),
            recalls: Mutex::default(),
            rollbacks: Rollbacks::default(),
        })
    }

    /// Serves until the mount is gone.
    pub async fn run(self: &Arc<Self>, mut channel: Channel) {
        while let Some(request) = channel.next().await {
            self.accept(request);
            self.peers.activity.notify_one();
        }
    }

    /// Closes the files whose RELEASE the end of the mount has overtaken.
    pub async fn close_files(self: &Arc<Self>) {
        let header = fuse::Header { unique: 0, nodeid: 0, uid: 0, gid: 0, pid: 0 };
        for FileState { file, .. } in self.settled_files().await {
            let call = Call::new(self.clone(), header, RemoteInode::default(), Bytes::new());
            *call.opened.lock() = Some(file);
            call.close_unused_file().await;
        }
    }

    pub fn is_in_use(&self) -> bool {
        let closing = self.closing.borrow();
        self.files.lock().numbers().any(|file| !closing.contains_key(file))
    }

    /// The open files, after the requests that are in flight now. A reply is recorded without an await.
    pub async fn settled_files(&self) -> Vec<FileState> {
        let _alone = self.in_flight.write().await;
        self.files.lock().states()
    }

    fn resolve(&self, id: u64) -> Result<RemoteInode, Errno> {
        match FixedInode::of(id) {
            Some(FixedInode::Devices(node)) => Ok(RemoteInode { node: Some(node), handle: Bytes::new() }),
            Some(_) => Ok(RemoteInode::default()),
            None => self.inodes.lock().get(id).ok_or(Errno::STALE),
        }
    }

    fn accept(self: &Arc<Self>, request: Request) {
        let header = request.header;
        let fixed = FixedInode::of(header.nodeid)
            .filter(|inode| self.tree == TreeId::DEVICES && !matches!(inode, FixedInode::Devices(_)));
        if !matches!(request.operation, Operation::Lookup { .. }) {
            self.lookups.lock().end(header.pid);
        }
        let recent = self.recent.lock().take(header.pid, header.nodeid, Instant::now());
        match (&request.operation, fixed, recent) {
            (Operation::Forget { forgotten }, ..) => {
                forgotten.iter().for_each(|each| self.inodes.lock().forget(each.nodeid, each.nlookup));
            }
            (Operation::Interrupt { unique }, ..) => {
                self.interrupts.lock().get(unique).inspect(|interrupt| interrupt.notify_one());
            }
            // As in /dev, there is nothing to sync.
            (Operation::GetXattr { name, size: 0 }, ..)
                if self.tree == TreeId::DEVICES && name == crate::SYNC_ATTRIBUTE =>
            {
                request.reply.xattr_size(0);
            }
            (_, Some(inode), _) => _ = inode.answer(request, &self.peers.map.borrow().view),
            (Operation::GetAttr { fh: None }, _, Some(last @ RecentReply { attributes: Some(attr), .. })) => {
                self.recent.lock().note(header.pid, RecentReply { attributes: None, ..last });
                request.reply.data(abi::AttrReply { attr, ..Default::default() }.as_bytes());
            }
            (Operation::GetXattr { name, .. }, _, Some(RecentReply { has_xattrs: false, .. }))
                if name == "system.posix_acl_access" =>
            {
                request.reply.error(Errno::NODATA);
            }
            _ => match self.resolve(header.nodeid) {
                Ok(inode) => {
                    if let Operation::Release { fh, .. } | Operation::ReleaseDir { fh, .. } =
                        request.operation
                    {
                        self.closing.send_modify(|closing| _ = closing.insert(fh, header.nodeid));
                        self.rollbacks.release(fh);
                    }
                    let interrupt = self.interrupts.lock().entry(header.unique).or_default().clone();
                    service::task::spawn(self.clone().attend(request, inode, interrupt));
                }
                Err(errno) => request.reply.error(errno),
            },
        }
    }

    /// To be called before a reply, whose `payload` is `None` for an error.
    fn note_result(&self, operation: &Operation, payload: Option<&[u8]>) {
        let (Some(handle), Operation::Write { data, .. }) = (Rollbacks::writer(operation), operation) else {
            return;
        };
        let written = payload.and_then(|payload| abi::WriteOut::read_from_bytes(payload).ok());
        if written.is_none_or(|written| (written.size as usize) < data.len()) {
            self.rollbacks.note_failure(handle);
        }
    }

    /// Whether this truncation through a handle is the kernel's own, to a size that may be outdated.
    async fn is_rollback(self: &Arc<Self>, handle: u64, thread: u32) -> bool {
        let mount = self.clone();
        let look = move || {
            let call = fuse::CallReader::new("/proc".as_ref(), thread).wait();
            mount.rollbacks.must_refuse(handle, format!("/proc/{thread}").as_ref(), call)
        };
        service::task::spawn_blocking(look).await.unwrap_or(true)
    }

    /// Runs a request to its end, but lets a caller go that is being killed.
    async fn attend(self: Arc<Self>, request: Request, inode: RemoteInode, interrupt: Arc<Notify>) {
        let Request { mut header, mut operation, reply } = request;
        // Newer kernels name the process that has started a writeback. Its stores must arrive even if it is killed.
        if matches!(operation, Operation::Write { cached: true, .. }) {
            header.pid = 0;
        }
        if let Some(handle) = Rollbacks::suspect(&operation)
            && self.is_rollback(handle, header.pid).await
        {
            self.interrupts.lock().remove(&header.unique);
            return reply.error(Errno::INTR);
        }
        let mut message = Bytes::from_owner(reply.slot().clone());
        // A stream has no offsets, and its flags are shared with other processes.
        if inode.node.is_none()
            && !self.lender.as_ref().is_some_and(|lender| lender.has_shared_offset)
            && let Err(errno) = appends::honour_no_append(header.pid, &mut operation, &mut message).await
        {
            self.note_result(&operation, None);
            self.interrupts.lock().remove(&header.unique);
            return reply.error(errno);
        }
        let call = Call::new(self.clone(), header, inode, message);
        let mut running = std::pin::pin!(async {
            let result = call.run(&operation).await;
            // A lent tree's host recalls pages itself. Dropping them here would deadlock a writeback.
            if self.lender.is_none() {
                call.invalidate_others().await;
            }
            result
        });
        let killed = async {
            loop {
                // An interrupted request gets a moment to end in order, before the caller's successor starts.
                let is_overdue =
                    tokio::time::timeout(SIGNAL_POLL_INTERVAL, interrupt.notified()).await.is_err();
                let status = Status::of(header.pid);
                let is_last_close = matches!(operation, Operation::Flush { .. }) && status.is_exiting();
                if is_overdue && (status.has_fatal_signal() || is_last_close) {
                    return;
                }
                if status.has_signal() {
                    call.caller.send_replace(CallerState::Signalled);
                }
            }
        };
        tokio::select! {
            biased;
            result = &mut running => {
                self.note_result(&operation, result.as_deref().ok());
                match result {
                    Ok(payload) => reply.data(&payload),
                    Err(errno) => reply.error(errno),
                }
            }
            () = killed => {
                let release = async {
                    call.abandon().await;
                    self.note_result(&operation, None);
                    reply.error(Errno::INTR);
                };
                let _ = futures_util::future::join(release, running).await;
                call.close_unused_file().await;
            }
        }
        self.interrupts.lock().remove(&header.unique);
    }
}
