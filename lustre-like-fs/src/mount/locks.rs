//! flock, fcntl and OFD locks.

use super::{ReplyResult, RequestTask, empty_answer};
use crate::error::Error;
use crate::rpc::{FileLock, LockAction, LockOwner};
use base::Pid;
use rustix::io::Errno;
use std::time::Duration;

const READ: u32 = libc::F_RDLCK as u32;
const WRITE: u32 = libc::F_WRLCK as u32;
const UNLOCK: u32 = libc::F_UNLCK as u32;
/// A process that is exiting cannot be killed again, so its unlock goes on without it after this time.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

impl RequestTask {
    pub(super) fn file_lock(&self, handle: u64, owner: u64, lock: fuse::Lock, flock: bool) -> FileLock {
        let peers = &self.client().peers;
        FileLock {
            ino: self.header.nodeid,
            owner: LockOwner { node: peers.local().0, incarnation: peers.incarnation(), id: owner },
            flock,
            exclusive: lock.kind == WRITE,
            first: lock.start,
            last: lock.end,
            pid: lock.pid,
            handle,
        }
    }

    pub(super) async fn get_lock(&self, wanted: FileLock) -> ReplyResult {
        let mut found = fuse::Lock { start: 0, end: 0, kind: UNLOCK, pid: 0 };
        if let Some(held) = self.mount.locks.attempt(LockAction::Test, wanted).await? {
            let visible = held.owner.node == wanted.owner.node
                || self.mount.processes.make_visible(Pid(held.pid)).await;
            let (kind, pid) = (if held.exclusive { WRITE } else { READ }, if visible { held.pid } else { 0 });
            found = fuse::Lock { start: held.first, end: held.last, kind, pid };
        }
        Ok(Box::new(move |reply| reply.lock(found)))
    }

    pub(super) async fn set_lock(&self, lock: FileLock, kind: u32, wait: bool) -> ReplyResult {
        let locks = &self.mount.locks;
        if kind == UNLOCK {
            locks.unlock(LockAction::Unlock, lock).await?;
        } else if wait {
            locks.acquire(lock, self.pending.interrupted()).await?;
        } else if locks.attempt(LockAction::Try, lock).await?.is_some() {
            return Err(Errno::AGAIN.into());
        }
        empty_answer()
    }

    /// Closing any descriptor of a file releases the process's fcntl locks on it.
    pub(super) async fn flush(&self, handle: u64, owner: u64) -> ReplyResult {
        let all = self.file_lock(
            handle,
            owner,
            fuse::Lock { start: 0, end: u64::MAX, kind: UNLOCK, pid: 0 },
            false,
        );
        if self.mount.locks.may_hold(self.header.nodeid) {
            let locks = self.mount.locks.clone();
            let unlock = tokio::spawn(async move { locks.unlock(LockAction::Close, all).await });
            if let Ok(ended) = tokio::time::timeout(CLOSE_WAIT, unlock).await {
                ended.map_err(|_| Error::Stopped)??;
            }
        }
        self.settle(handle).await?;
        empty_answer()
    }
}
