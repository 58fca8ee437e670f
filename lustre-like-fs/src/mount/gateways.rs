//! The gateway mode: how the mount serves an NFS server that has registered with it. docs/design/shares.md has the
//! reasons.
//!
//! Invariant: a server's exit releases none of its locks. The kernel closes all descriptors of a process before it
//! releases any of their handles, and the close of the one through which the server has registered ends this mode.

mod callers;

use super::open::opened_by;
use super::{MountState, ReplyResult, RequestTask, empty_answer, locks, snapshots};
use crate::cache::gateway_table::{GatewayTable, Server, ServerHandle};
use crate::client::reclaimable::owner;
use crate::model::{Error, FileLock, LockOwner};
use crate::peers::until_executed;
use crate::rpc::{LockAction, LockRequest, READING_HANDLE};
use fuse::Operation;
use rustix::io::Errno;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

// share/src/preload/preload.h repeats these ioctls.
/// `_IOW('S', 0xb0, [u64; 2])`: the caller serves this gateway in this epoch, until it closes the file.
pub const REGISTER: u32 = 0x4010_53b0;
/// `_IO('S', 0xb1)` on that file: returns when the server's changes of names and attributes are committed.
const COMMIT: u32 = 0x53b1;
/// `_IOWR('S', 0xb2, u64)` on that file: gives the directory in whose `.snapshots` another one lies, or 0.
const FIND_SNAPSHOT_ROOT: u32 = 0xc008_53b2;
/// `_IOWR('S', 0xb3, u64)` on that file: gives the generation that an inode has in this node's kernel.
const FIND_GENERATION: u32 = 0xc008_53b3;

/// So many handles take about a quarter of the cache's log.
const HANDLES_MAX: usize = 65_536;

/// A key of [`GatewayTable::servers`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ServerId(u64);

/// What the next daemon can do without. The rest is in the [`GatewayTable`].
#[derive(Default)]
pub struct GatewayState {
    threads: callers::ServerThreads,
    /// The number of the servers' changes.
    changes: AtomicU64,
    /// How many of those are known to be committed. It is locked during a commit.
    committed: tokio::sync::Mutex<u64>,
}

impl MountState {
    fn gateway_table<T: Default>(&self, read: impl FnOnce(&GatewayTable) -> T) -> T {
        self.client.cache().map(|cache| read(&cache.state().log.contents.gateways)).unwrap_or_default()
    }

    /// `edit` gets the table, and an empty change to fill in.
    fn change_gateway_table(&self, edit: impl FnOnce(&GatewayTable, &mut GatewayTable)) {
        self.client.cache().inspect(|cache| cache.state().log.change_gateways(edit));
    }

    /// Takes over the servers of the last daemon, which may have left changes uncommitted.
    pub(super) fn inherit_gateways(&self) {
        self.gateways.changes.fetch_add(1, SeqCst);
        for (id, server) in self.gateway_table(|table| table.servers.clone()) {
            self.gateways.threads.add(ServerId(id), server.pid);
        }
    }

    fn note_handle(&self, server: ServerId, ino: u64, number: u64, edit: impl FnOnce(&mut ServerHandle)) {
        self.change_gateway_table(|table, change| {
            let new = ServerHandle { server: server.0, ino, ..ServerHandle::default() };
            edit(change.handles.entry(number).or_insert(table.handles.get(&number).copied().unwrap_or(new)));
        });
    }

    /// Concurrent callers share a commit, and the changes of other programs cause none.
    async fn commit_for_gateways(&self) -> Result<(), Error> {
        let needed = self.gateways.changes.load(SeqCst);
        let mut committed = self.gateways.committed.lock().await;
        if *committed < needed {
            let covered = self.gateways.changes.load(SeqCst);
            Box::pin(self.client.sync_metadata()).await?;
            *committed = covered;
        }
        Ok(())
    }

    /// A server syncs through another handle than it has written to, and that one may be younger than the first report
    /// of a loss. So a sync fails for as long as any of its writers has yet to hear of one.
    fn check_writers(&self, server: ServerId, ino: u64) -> Result<(), Errno> {
        let state = self.client.cache().map(|cache| cache.state());
        let Some(state) = state.filter(|state| state.log.contents.failures.contains_key(&ino)) else {
            return Ok(());
        };
        let handles = state.log.contents.gateways.handles.iter();
        let mut writers =
            handles.filter(|(_, own)| own.has_written && (own.server, own.ino) == (server.0, ino));
        writers.find_map(|(number, _)| state.failure(ino, opened_by(*number))).map_or(Ok(()), Err)
    }
}

fn ioctl_answer(output: Vec<u8>) -> ReplyResult {
    Ok(Box::new(move |reply| reply.ioctl(0, &output)))
}

fn word(input: &[u8], index: usize) -> Result<u64, Errno> {
    input.as_chunks().0.get(index).copied().map(u64::from_ne_bytes).ok_or(Errno::INVAL)
}

impl RequestTask {
    pub(super) fn register_server(&self, handle: u64, input: &[u8]) -> ReplyResult {
        let pid = self.requester().thread().filter(|_| self.caller.uid == 0).ok_or(Errno::PERM)?;
        // The kernel does not report the close of a directory.
        if self.client().cache().is_none() || handle & READING_HANDLE == 0 {
            return Err(Errno::NOTTY.into());
        }
        let gateway = u16::try_from(word(input, 0)?).map_err(|_| Errno::INVAL)?;
        let server = Server { pid, owner: owner(gateway, word(input, 1)?, 0) };
        self.mount.change_gateway_table(|_, change| _ = change.servers.insert(handle, server));
        self.mount.gateways.threads.add(ServerId(handle), pid);
        ioctl_answer(Vec::new())
    }

    /// Executes a request for which [`MountState::server_of`] has named a server.
    pub(super) async fn for_server(&self, server: ServerId, operation: Operation) -> ReplyResult {
        let (mount, ino) = (&self.mount, self.header.nodeid);
        match operation {
            Operation::Ioctl { command: COMMIT, .. } => {
                mount.commit_for_gateways().await?;
                ioctl_answer(Vec::new())
            }
            Operation::Ioctl { command: FIND_SNAPSHOT_ROOT, input, .. } => {
                let directory = word(&input, 0)?;
                let root = Box::pin(until_executed(|| self.client().snapshot_root(directory))).await?;
                ioctl_answer(root.to_ne_bytes().into())
            }
            Operation::Ioctl { command: FIND_GENERATION, input, .. } => {
                let file = word(&input, 0)?;
                let generation = self.client().cache().map_or(0, |cache| cache.state().generation(file));
                ioctl_answer(generation.to_ne_bytes().into())
            }
            Operation::GetLock { fh, lock, .. } => {
                locks::conflict_answer(self.lock_for_server(server, LockAction::Test, fh, lock).await?, 0)
            }
            Operation::SetLock { fh, lock, .. } => self.set_lock_for_server(server, fh, lock).await,
            Operation::Write { fh, .. } => {
                mount.note_handle(server, ino, fh, |handle| handle.has_written = true);
                self.start(operation).await
            }
            Operation::Fsync { .. } => {
                let answer = self.start(operation).await?;
                mount.check_writers(server, ino)?;
                Ok(answer)
            }
            Operation::Release { fh, .. } => {
                if mount.gateway_table(|table| table.handles.get(&fh).is_some_and(|own| own.has_locked)) {
                    self.lock_for_server(server, LockAction::Unlock, fh, locks::UNLOCK_ALL).await?;
                }
                mount.note_handle(server, ino, fh, |handle| *handle = ServerHandle::default());
                self.start(operation).await
            }
            operation => self.change_or_open(server, operation).await,
        }
    }

    async fn change_or_open(&self, server: ServerId, operation: Operation) -> ReplyResult {
        let is_change = snapshots::is_change(&operation);
        let sets_mtime = matches!(&operation, Operation::SetAttr(set) if set.mtime.is_some());
        if matches!(operation, Operation::Open { .. } | Operation::Create { .. })
            && self.mount.gateway_table(|table| table.handles.len() >= HANDLES_MAX)
        {
            return Err(Errno::NFILE.into());
        }
        let answer = self.start(operation).await;
        if sets_mtime {
            // A commit does not cover a time that is still pending.
            Box::pin(self.client().drain(self.header.nodeid)).await;
        }
        if let Some(&(ino, number)) = self.opened.get() {
            self.mount.note_handle(server, ino, number, |_| ());
        }
        self.mount.gateways.changes.fetch_add(is_change.into(), SeqCst);
        answer
    }

    async fn set_lock_for_server(&self, server: ServerId, handle: u64, lock: fuse::Lock) -> ReplyResult {
        let action = if lock.kind == locks::UNLOCK { LockAction::Unlock } else { LockAction::Try };
        if action == LockAction::Try {
            let is_full = |table: &GatewayTable| {
                table.handles.len() >= HANDLES_MAX && !table.handles.contains_key(&handle)
            };
            if self.mount.gateway_table(is_full) {
                return Err(Errno::NOLCK.into());
            }
            self.mount.note_handle(server, self.header.nodeid, handle, |own| own.has_locked = true);
        }
        match self.lock_for_server(server, action, handle, lock).await? {
            Some(_) => Err(Errno::AGAIN.into()),
            None => empty_answer(),
        }
    }

    /// Returns the conflicting lock. A server has a handle for each of its clients' lock owners.
    async fn lock_for_server(
        &self,
        server: ServerId,
        action: LockAction,
        handle: u64,
        lock: fuse::Lock,
    ) -> Result<Option<FileLock>, Error> {
        let Some(server) = self.mount.gateway_table(|table| table.servers.get(&server.0).copied()) else {
            // It has just ended, so its locks stay as they are.
            return if action == LockAction::Unlock { Ok(None) } else { Err(Errno::NOLCK.into()) };
        };
        let owner = LockOwner { id: handle, ..server.owner };
        let lock = FileLock { owner, ..self.file_lock(0, 0, lock, false) };
        Box::pin(self.client().lock_reclaimably(LockRequest { action: action.into(), lock })).await
    }
}
