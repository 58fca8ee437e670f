//! The file locks of one node. The metadata server decides, or the cache under a delegation. The copy kept here saves a
//! request when an unlocked file is closed.

use super::Client;
use crate::host::FileMutex;
use crate::model::{Error, FileLock, LockOwner};
use crate::peers::{must_retry, until_executed};
use crate::rpc::{LockAction, LockRequest, MetadataCall, MetadataResponse, WRITING_HANDLE};
use base::NodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause between attempts while a holder is closing its file.
pub(super) const PAUSE: Duration = Duration::from_millis(20);
const CLOSING_ATTEMPTS: u32 = 10;

impl Client {
    /// A node that holds a flock(2) lock on the file.
    ///
    /// # Errors
    /// The metadata server cannot be reached.
    pub async fn flock_holder(&self, ino: u64) -> Result<Option<NodeId>, Error> {
        let lock = FileLock { ino, flock: true, exclusive: true, last: u64::MAX, ..FileLock::default() };
        let response =
            self.call(MetadataCall::Lock(LockRequest { action: LockAction::Test.into(), lock })).await?;
        Ok(response.conflict.map(|held| NodeId(held.owner.node)))
    }
}

pub struct Locks {
    client: Client,
    /// This node's locks by inode number; `None` until the server has sent them.
    held: Mutex<Option<HashMap<u64, Vec<FileLock>>>>,
    /// Keeps the changes on one file in order.
    files: FileMutex,
    /// Held while this node's locks are fetched from the server.
    fetching: tokio::sync::Mutex<()>,
}

impl Locks {
    pub fn new(client: Client) -> Locks {
        Locks { client, held: Mutex::default(), files: FileMutex::default(), fetching: Default::default() }
    }

    /// Learns which locks an earlier daemon has taken. The client must have its cache by now, if it gets one.
    pub async fn take_over(self: Arc<Self>) {
        while must_retry(&self.fetch().await).await {}
    }

    /// Fetches the locks once, before the first change: later the server lacks those that are cached.
    async fn fetch(&self) -> Result<(), Error> {
        if self.held.lock().is_some() {
            return Ok(());
        }
        let _alone = self.fetching.lock().await;
        if self.held.lock().is_some() {
            return Ok(());
        }
        if let Some(cache) = self.client.cache() {
            cache.predecessor.resumed.wait().await;
        }
        let mut held: HashMap<u64, Vec<FileLock>> = HashMap::new();
        for lock in Box::pin(self.client.call(MetadataCall::HeldLocks(()))).await?.held {
            held.entry(lock.ino).or_default().push(lock);
        }
        *self.held.lock() = Some(held);
        Ok(())
    }

    /// False only if no process of this node has a lock on the file.
    pub fn may_hold(&self, ino: u64) -> bool {
        self.files.is_locked(ino) || self.held.lock().as_ref().is_none_or(|held| held.contains_key(&ino))
    }

    /// This node's locks on a file.
    pub async fn of_file(&self, ino: u64) -> Result<Vec<FileLock>, Error> {
        let _turn = self.files.lock(ino).await;
        self.fetch().await?;
        let held = self.held.lock();
        Ok(held.iter().filter_map(|files| files.get(&ino)).flatten().copied().collect())
    }

    /// `Test` or `Try`, without waiting. Returns the conflicting lock.
    pub async fn attempt(&self, action: LockAction, lock: FileLock) -> Result<Option<FileLock>, Error> {
        // close(2) returns before the kernel releases flock and OFD locks, and must still seem to have released them.
        for _ in 0..CLOSING_ATTEMPTS {
            let response = self.in_turn(action, lock).await?;
            if !response.closing {
                return Ok(response.conflict);
            }
            sleep(PAUSE).await;
        }
        Ok(self.in_turn(action, lock).await?.conflict)
    }

    /// Waits for the lock. EINTR once `interrupted` ends; EDEADLK.
    pub async fn acquire(&self, lock: FileLock, interrupted: impl Future<Output = ()>) -> Result<(), Error> {
        let mut interrupted = pin!(interrupted);
        while self.in_turn(LockAction::Try, lock).await?.conflict.is_some() {
            tokio::select! {
                // Errors other than a deadlock are ignored here; the next `Try` reports them.
                waited = self.send(LockAction::Wait, lock) => if let Err(error @ Error::Errno(Errno::DEADLK)) = waited {
                    return Err(error);
                },
                () = &mut interrupted => {
                    let _ = tokio::time::timeout(PAUSE * CLOSING_ATTEMPTS, self.send(LockAction::CancelWait, lock)).await;
                    return Err(Errno::INTR.into());
                }
            }
        }
        Ok(())
    }

    /// `Unlock`, `Close` or `Release`. It waits for as long as the server is away.
    pub async fn unlock(&self, action: LockAction, lock: FileLock) -> Result<(), Error> {
        let _turn = self.files.lock(lock.ino).await;
        until_executed(|| self.change(action, lock)).await.map(drop)
    }

    /// Releases the locks that were taken through a handle.
    pub async fn release_locks(&self, ino: u64, handle: u64) -> Result<(), Error> {
        if self.may_hold(ino) {
            let owner = LockOwner { node: self.client.peers.local().0, ..LockOwner::default() };
            self.unlock(LockAction::Release, FileLock { ino, owner, handle, ..FileLock::default() }).await?;
        }
        Ok(())
    }

    /// Releases a handle with its locks. It waits for as long as the server is away.
    pub async fn release(&self, ino: u64, handle: u64) -> Result<(), Error> {
        self.release_locks(ino, handle).await?;
        // When the server sees no writer it takes the size from the objects.
        self.client.drain(ino).await;
        if let Some(cache) = self.client.cache().filter(|_| handle & WRITING_HANDLE != 0) {
            cache.end_writing(&self.client, ino).await?;
        }
        let close = || self.client.call(MetadataCall::Close(self.client.handle(ino, handle)));
        let readers = until_executed(close).await?.servers;
        if handle & WRITING_HANDLE != 0 {
            self.client.announce_size(ino, &readers).await?;
        }
        Ok(())
    }

    async fn in_turn(&self, action: LockAction, lock: FileLock) -> Result<MetadataResponse, Error> {
        let _turn = self.files.lock(lock.ino).await;
        self.change(action, lock).await
    }

    async fn change(&self, action: LockAction, lock: FileLock) -> Result<MetadataResponse, Error> {
        self.fetch().await?;
        let mut response = match self.client.cache() {
            Some(cache) => cache.lock_file(LockRequest { action: action.into(), lock }).await?,
            None => self.send(action, lock).await?,
        };
        if let Some(files) = self.held.lock().as_mut() {
            let held = std::mem::take(&mut response.held);
            files.remove(&lock.ino);
            files.extend((!held.is_empty()).then_some((lock.ino, held)));
        }
        Ok(response)
    }

    async fn send(&self, action: LockAction, lock: FileLock) -> Result<MetadataResponse, Error> {
        Box::pin(self.client.call(MetadataCall::Lock(LockRequest { action: action.into(), lock }))).await
    }
}
