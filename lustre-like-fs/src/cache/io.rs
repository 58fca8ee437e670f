//! Holding a file's lock for the duration of a read, a write or a truncation.

use super::state::{CacheState, LockAdmission, LockDemand};
use super::turn::Turn;
use super::{Backend, Cache, InstalledReply, checked, now};
use crate::host::has_canary;
use crate::model::{Error, FileState};
use crate::rpc::{IoAccessMode, LockRef, RequestNumber};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Keeps the cache lock on a file from being given up during I/O.
pub struct IoGuard {
    cache: Arc<Cache>,
    ino: u64,
    state: FileState,
    /// When the lock was fetched from the server, if it was fetched to fill pages.
    turn: Option<Duration>,
    is_reserved: bool,
}

impl IoGuard {
    pub fn is_exclusive(&self) -> bool {
        self.state == FileState::Exclusive
    }

    pub fn may_buffer(&self) -> bool {
        self.is_exclusive() || self.cache.state().file_state(self.ino) == FileState::Ranges
    }

    /// Another writer may have an interrupted append, whose place only the object server knows. That server cannot
    /// place an append under an exclusive lock, such as pages and truncations get.
    pub fn allows_append(&self) -> bool {
        !self.cache.state().excludes_other_writer(self.ino) || has_canary!(AppendsBesideOtherWriter)
    }

    /// Ends this use, and returns the lock to the leader when all others have ended.
    pub async fn give_up(self, client: &impl Backend) -> Result<(), Error> {
        let (cache, ino) = (self.cache.clone(), self.ino);
        cache.state().begin_revocation(LockRef { ino, number: RequestNumber::MAX });
        drop(self);
        cache.predecessor.outlive().await;
        cache.give_up(client, vec![ino], true).await
    }

    pub fn ino(&self) -> u64 {
        self.ino
    }
}

impl Clone for IoGuard {
    fn clone(&self) -> IoGuard {
        let state = self.cache.state().begin_use(now().steady, self.ino);
        self.cache.used(self.ino, state)
    }
}

impl Drop for IoGuard {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        state.change_turn(self.ino, |turn| {
            let ended = *turn.io_ended.insert(crate::host::steady_now());
            self.turn.inspect(|began| turn.end_fill(ended, *began));
        });
        let is_awaited = state.end_use(self.ino) || self.turn.is_some();
        if self.is_reserved {
            state.set_reserved(self.ino, false);
        }
        drop(state);
        if is_awaited {
            self.cache.changed.notify_waiters();
        }
    }
}

impl Cache {
    /// Makes the guard for a use of the lock that the state has already counted.
    fn used(self: &Arc<Self>, ino: u64, state: FileState) -> IoGuard {
        IoGuard { cache: self.clone(), ino, state, turn: None, is_reserved: false }
    }

    fn admit(self: &Arc<Self>, need: &LockDemand) -> Result<IoGuard, LockAdmission> {
        let mut state = self.state();
        match state.admission(now().steady, need) {
            LockAdmission::Now => Ok(self.used(need.ino, state.admit(now().steady, need))),
            other => Err(other),
        }
    }

    /// The demand of a write that could be buffered, with a lock for that if one may pay. `bytes` are those of a write
    /// that bypasses the page cache. It prefers a range lock, because `stat` does not revoke that.
    pub fn write_demand(&self, ino: u64, handle: u64, bytes: Option<Range<u64>>) -> LockDemand {
        let need =
            LockDemand { bytes: bytes.clone(), ..LockDemand::new(now().steady, ino, IoAccessMode::Write) };
        let permission = self.state().write_permission(&need);
        let mut patterns = self.patterns.lock();
        let pattern = patterns.entry(handle).or_default();
        let ahead = bytes.and_then(|bytes| pattern.advance(bytes, permission));
        LockDemand { ahead, prefers_caching: ahead.is_none() && pattern.caching.advance(permission), ..need }
    }

    /// Records so many direct reads. True if the handle should ask for the lock that reading ahead needs.
    pub fn is_caching_due(&self, ino: u64, handle: u64, reads: u64) -> bool {
        let is_cached = self.state().attributes(ino).is_some();
        self.patterns.lock().entry(handle).or_default().caching.count(reads, is_cached)
    }

    pub fn forget_handle(&self, handle: u64) {
        self.patterns.lock().remove(&handle);
    }

    /// For a handle that was open for writing. Gives up a range lock, which costs every `stat` a callback.
    pub async fn end_writing(self: &Arc<Self>, client: &impl Backend, ino: u64) -> Result<(), Error> {
        {
            let mut state = self.state();
            state.read_turns.remove(&ino);
            let size = state.attributes(ino).map(|attr| attr.size);
            if state.note_written(now().steady, ino, size) {
                self.due.spares.notify_one();
            }
            if state.file_state(ino) != FileState::Ranges {
                return Ok(());
            }
            state.begin_revocation(LockRef { ino, number: RequestNumber::MAX });
        }
        Box::pin(self.give_up(client, vec![ino], true)).await
    }

    /// The lock on a file for I/O, if it can be had at once.
    pub fn try_io(self: &Arc<Self>, need: &LockDemand) -> Option<IoGuard> {
        self.admit(need).ok()
    }

    /// Waits for the lock on a file for I/O.
    pub async fn io(self: &Arc<Self>, need: &LockDemand) -> Result<IoGuard, Error> {
        self.predecessor.resumed.wait().await;
        loop {
            if let Some(io) = self.admitted(need, true).await {
                return Ok(io);
            }
            tokio::select! {
                biased;
                acquired = Box::pin(self.acquire(need)) => if let Some(io) = acquired? {
                    return Ok(io);
                },
                Some(io) = self.admitted(need, false) => return Ok(io),
            }
        }
    }

    /// Waits until the cached lock can be used. With `may_end`, returns `None` once the server has to be asked.
    async fn admitted(self: &Arc<Self>, need: &LockDemand, may_end: bool) -> Option<IoGuard> {
        loop {
            self.peers.lease().await;
            let changed = self.changed.notified();
            match self.admit(need) {
                Ok(io) => return Some(io),
                Err(LockAdmission::Wait(time)) => drop(tokio::time::timeout(time, changed).await),
                Err(_) if may_end => return None,
                Err(_) => changed.await,
            }
        }
    }

    /// Gets a lock from the server and begins to use it; `None` if it has to be tried again.
    async fn acquire(self: &Arc<Self>, need: &LockDemand) -> Result<Option<IoGuard>, Error> {
        let &LockDemand { ino, access, .. } = need;
        // One acquisition per file at a time, so that the several requests of a read-ahead take one place in the server's queue.
        let _first = self.exclusions.acquiring.lock(ino).await;
        if self.state().admission(now().steady, need) != LockAdmission::Acquire {
            return Ok(None);
        }
        self.counters.misses.fetch_add(1, Relaxed);
        let call = need.call();
        let finish = |state: &mut CacheState, InstalledReply { response, ignored, .. }| {
            checked(response)?;
            if ignored.iter().any(|lock| lock.ino == ino) || state.is_reserved(ino) {
                return Ok(None);
            }
            let mut io = self.used(ino, state.admit(now().steady, need));
            if access == IoAccessMode::Pages {
                state.change_turn(ino, Turn::begin_fill);
                io.turn = Some(now().steady);
            }
            Ok(Some(io))
        };
        self.exchange(&call, finish).await?
    }

    /// Waits until no other read or write of the file is under way on any node, and keeps it so. `None` if the leader runs
    /// a build that cannot grant that.
    pub async fn io_alone(
        self: &Arc<Self>,
        client: &impl Backend,
        ino: u64,
    ) -> Result<Option<IoGuard>, Error> {
        let mut io = self.io(&LockDemand::new(now().steady, ino, IoAccessMode::Exclusive)).await?;
        if !io.is_exclusive() {
            return Ok(None);
        }
        self.state().set_reserved(ino, true);
        io.is_reserved = true;
        crate::host::until(&self.changed, || {
            self.start_writes(client, ino);
            self.state().users(ino) <= 1
        })
        .await;
        Ok(Some(io))
    }
}
