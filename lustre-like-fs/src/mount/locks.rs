//! flock, fcntl and OFD locks.

use super::{Ending, ReplyResult, RequestTask, empty_answer};
use crate::model::{Error, FileLock, LockHeir, LockOwner};
use crate::rpc::LockAction;
use base::Pid;
use rustix::io::Errno;
use std::time::Duration;

const READ: u32 = libc::F_RDLCK as u32;
const WRITE: u32 = libc::F_WRLCK as u32;
pub const UNLOCK: u32 = libc::F_UNLCK as u32;
pub const UNLOCK_ALL: fuse::Lock = fuse::Lock { start: 0, end: u64::MAX, kind: UNLOCK, pid: 0 };
/// A process that is exiting cannot be killed again, so its unlock goes on without it after this time.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// An F_OFD_GETLK at an offset with these top 16 bits is a command of `pm::migrate::locks`. No other request names both
/// the handle and its lock owner. The next 16 bits are the command, and the rest of the offset and the length less 1
/// its arguments.
const MIGRATION_COMMAND: u64 = 0x7551;
const LIST_FLOCK: u16 = 0;
const LIST_OFD: u16 = 1;
const LIST_POSIX: u16 = 2;
const SET_HEIR: u16 = 3;
/// Finds a lock of this node on the file, through any handle. The argument is the pid that has taken it, or 0 for any.
const FIND_ANY: u16 = 4;

/// The reply to `F_GETLK`, which names `pid` as the holder.
pub fn conflict_answer(held: Option<FileLock>, pid: u32) -> ReplyResult {
    let found = held.map_or(fuse::Lock { end: 0, ..UNLOCK_ALL }, |held| fuse::Lock {
        start: held.first,
        end: held.last,
        kind: if held.exclusive { WRITE } else { READ },
        pid,
    });
    Ok(Box::new(move |reply| reply.lock(found)))
}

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
            heir: None,
        }
    }

    pub(super) async fn get_lock(&self, wanted: FileLock) -> ReplyResult {
        // Anybody may list the locks of a file that they have open, as the save of a job does.
        let is_allowed = self.header.uid == 0 || (wanted.first >> 32) as u16 != SET_HEIR;
        let held = match wanted.first >> 48 == MIGRATION_COMMAND && is_allowed {
            true => self.migration_command(wanted).await?,
            false => self.mount.locks.attempt(LockAction::Test, wanted).await?,
        };
        let Some(held) = held else { return conflict_answer(None, 0) };
        let visible =
            held.owner.node == wanted.owner.node || self.mount.processes.make_visible(Pid(held.pid)).await;
        conflict_answer(Some(held), if visible { held.pid } else { 0 })
    }

    async fn migration_command(&self, request: FileLock) -> Result<Option<FileLock>, Error> {
        let (command, argument) = ((request.first >> 32) as u16, request.first as u32);
        if command == SET_HEIR {
            let heir = LockHeir { process: argument, mover: (request.last - request.first) as u32 };
            let heir = (heir.process != 0 && heir.mover != 0).then_some(heir);
            return self.mount.locks.attempt(LockAction::SetHeir, FileLock { heir, ..request }).await;
        }
        let list_of = |held: &FileLock| match held.flock {
            true => LIST_FLOCK,
            false if held.owner.id == request.owner.id => LIST_OFD,
            false => LIST_POSIX,
        };
        let mut held = self.mount.locks.of_file(request.ino).await?;
        if command == FIND_ANY {
            return Ok(held.into_iter().find(|held| argument == 0 || argument == held.pid));
        }
        held.retain(|held| held.handle == request.handle);
        held.sort_by_key(|held| held.first);
        Ok(held.into_iter().filter(|held| list_of(held) == command).nth(argument as usize))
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
        let all = self.file_lock(handle, owner, UNLOCK_ALL, false);
        if self.mount.locks.may_hold(self.header.nodeid) {
            let locks = self.mount.locks.clone();
            // It is polled here first, so that it keeps its place before the process's later requests for locks.
            let mut unlock = Box::pin(async move { locks.unlock(LockAction::Close, all).await });
            match tokio::time::timeout(CLOSE_WAIT, &mut unlock).await {
                Ok(ended) => ended?,
                Err(_) => drop(service::task::spawn(unlock)),
            }
        }
        if self.mount.must_announce(self.header.nodeid, handle) {
            tokio::select! {
                biased;
                announced = Box::pin(self.mount.announce_size(self.header.nodeid)) => announced?,
                () = self.caller_ends(Ending::Killed) => {}
            }
        }
        self.settle(handle).await?;
        empty_answer()
    }
}
