//! Holding a file's lock for the duration of a read or write.

use super::{Cache, Exchanged, checked, now};
use crate::error::Error;
use crate::rpc::{Access, Acquire, MetadataCall};
use dlm::Mode;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// An invalidation of pages may be waiting for a request that waits for its end. So a request is let in under the old lock
/// after this time, which doubles with every further pass that this causes.
const GRACE: Duration = Duration::from_millis(2);
const GRACE_DOUBLINGS_MAX: u32 = 6;

/// Keeps the lock on a file from being given up.
pub struct Io {
    cache: Arc<Cache>,
    ino: u64,
    mode: Mode,
}

impl Io {
    pub fn is_exclusive(&self) -> bool {
        self.mode == Mode::EX
    }

    pub fn ino(&self) -> u64 {
        self.ino
    }

    /// The kernel is about to get these pages.
    pub fn add_pages(&self, range: Range<u64>) {
        self.cache.state().add_pages(self.ino, range);
    }
}

impl Clone for Io {
    fn clone(&self) -> Io {
        self.cache.state().begin_use(now().steady, self.ino);
        Io { cache: self.cache.clone(), ..*self }
    }
}

impl Drop for Io {
    fn drop(&mut self) {
        if self.cache.state().end_use(self.ino) {
            self.cache.changed.notify_waiters();
        }
    }
}

impl Cache {
    /// The lock on a file for I/O, if it can be had at once. `urgent` is for the write-back of pages, which a revocation
    /// waits for.
    pub fn try_io(self: &Arc<Self>, ino: u64, access: Access, urgent: bool) -> Option<Io> {
        let mut state = self.state();
        let is_allowed = state.allows(ino, access) && (urgent || !state.is_being_revoked(ino));
        is_allowed.then(|| Io { cache: self.clone(), ino, mode: state.begin_use(now().steady, ino) })
    }

    /// Waits for it.
    pub async fn io(self: &Arc<Self>, ino: u64, access: Access, urgent: bool) -> Result<Io, Error> {
        self.resumed.wait().await;
        let started = Instant::now();
        loop {
            self.peers.lease().await;
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let revocation = {
                let state = self.state();
                state
                    .records
                    .entries
                    .get(&ino)
                    .filter(|entry| entry.is_being_revoked)
                    .map(|entry| entry.invalidations)
            };
            let (running, passes) = revocation.unwrap_or_default();
            let grace = GRACE * (1 << passes.min(GRACE_DOUBLINGS_MAX));
            if let Some(io) = self.try_io(ino, access, urgent || (running > 0 && started.elapsed() >= grace))
            {
                return Ok(io);
            }
            if revocation.is_some() {
                let _ = tokio::time::timeout(grace, changed).await;
            } else if !self.state().is_being_revoked(ino)
                && let Some(mode) = Box::pin(self.acquire(ino, access)).await?
            {
                return Ok(Io { cache: self.clone(), ino, mode });
            }
        }
    }

    /// Gets a lock from the server and begins to use it; `None` if it was revoked on the way.
    async fn acquire(&self, ino: u64, access: Access) -> Result<Option<Mode>, Error> {
        self.counters.misses.fetch_add(1, Relaxed);
        let call = MetadataCall::Acquire(Acquire { ino, access: access.into() });
        let finish = |state: &mut super::State, Exchanged { response, ignored, .. }| {
            checked(response)?;
            Ok(ignored.iter().all(|lock| lock.ino != ino).then(|| state.begin_use(now().steady, ino)))
        };
        self.exchange(&call, false, false, finish).await?
    }
}
