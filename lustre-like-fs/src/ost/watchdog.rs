//! Tells a disk that hangs or fails from one that is only slow, by the system calls that are under way on it.

use parking_lot::Mutex;
use rustix::io::Errno;
use slab::Slab;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// Time is counted in ticks, so that a daemon that was paused does not blame its disk.
const TICK: Duration = Duration::from_secs(1);
/// A read or write that takes this many times the time limit has hung, even if others complete.
const OVERDUE_FACTOR: u64 = 4;

/// Why a store cannot serve.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DiskFailure {
    #[error("its disk has not completed a request for {0} s")]
    Hung(u64),
    /// Writes that were not synced may be lost.
    #[error("its disk has failed a sync: {0}")]
    Failed(Errno),
}

#[derive(Clone, Copy, PartialEq)]
pub enum SyscallKind {
    /// A read or write. It may only reach the page cache, so its end does not prove that the disk works.
    Transfer,
    /// A call that may take as long as there is data to write back, or to free.
    Long,
    /// Like `Long`, but its end proves that the disk works.
    Sync,
}

#[derive(Default)]
struct RunningSyscalls {
    /// Each call's kind, and the tick at which it started.
    running: Slab<(SyscallKind, u64)>,
    tick: u64,
    last_progress: u64,
}

#[derive(Default)]
pub struct Watchdog {
    calls: Mutex<RunningSyscalls>,
    /// The first failed sync since [`Watchdog::take_failure`].
    failure: watch::Sender<Option<Errno>>,
    /// Records a failure for the next daemon. Blocks.
    pub on_failure: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// A call that is under way. It must live until the call has ended, also if no future waits for it any more.
pub struct SyscallGuard {
    watchdog: Arc<Watchdog>,
    key: usize,
}

impl Drop for SyscallGuard {
    fn drop(&mut self) {
        let mut calls = self.watchdog.calls.lock();
        if calls.running.remove(self.key).0 == SyscallKind::Sync {
            calls.last_progress = calls.tick;
        }
    }
}

impl Watchdog {
    pub fn begin(self: &Arc<Self>, kind: SyscallKind) -> SyscallGuard {
        let calls = &mut *self.calls.lock();
        SyscallGuard { watchdog: self.clone(), key: calls.running.insert((kind, calls.tick)) }
    }

    /// Records a failed sync. Blocks.
    pub fn fail(&self, errno: Errno) {
        self.failure.send_modify(|failure| *failure = failure.or(Some(errno)));
        self.on_failure.get().inspect(|record| record());
    }

    pub fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    pub fn take_failure(&self) -> Option<Errno> {
        self.failure.send_replace(None)
    }

    /// Returns when no call is under way.
    pub async fn idle(&self) {
        while !self.calls.lock().running.is_empty() {
            tokio::time::sleep(TICK / 20).await;
        }
    }

    /// Returns when a sync has failed, or calls have waited for the `limit` while the device completed no write.
    pub async fn trouble(
        &self,
        limit: impl Fn() -> Duration,
        completed_writes: impl Fn() -> Option<u64>,
    ) -> DiskFailure {
        let (mut failure, mut completed) = (self.failure.subscribe(), None);
        loop {
            if let Ok(Ok(errno)) = tokio::time::timeout(TICK, failure.wait_for(Option::is_some)).await {
                return DiskFailure::Failed(errno.unwrap_or(Errno::IO));
            }
            let (calls, limit) = (&mut *self.calls.lock(), limit().as_secs());
            calls.tick += 1;
            let age = |is_counted: fn(SyscallKind) -> bool| {
                let counted = calls.running.iter().filter(|(_, (kind, _))| is_counted(*kind));
                counted.map(|(_, (_, started))| calls.tick - started).max().unwrap_or(0)
            };
            let (oldest, oldest_transfer) = (age(|_| true), age(|kind| kind == SyscallKind::Transfer));
            let now = (oldest > 1).then(&completed_writes).flatten();
            if std::mem::replace(&mut completed, now).zip(now).is_some_and(|(before, now)| before != now) {
                calls.last_progress = calls.tick;
            }
            if oldest.min(calls.tick - calls.last_progress) > limit
                || oldest_transfer > limit.saturating_mul(OVERDUE_FACTOR)
            {
                return DiskFailure::Hung(oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, timeout};

    const LIMIT: Duration = Duration::from_secs(12);

    #[tokio::test(start_paused = true)]
    async fn a_sync_may_take_long_while_the_device_completes_writes() {
        let (watchdog, start) = (Arc::new(Watchdog::default()), Instant::now());
        let _sync = watchdog.begin(SyscallKind::Sync);
        let completed = || Some(start.elapsed().as_secs().min(300) / 5);
        assert_eq!(watchdog.trouble(|| LIMIT, completed).await, DiskFailure::Hung(313));
    }

    #[tokio::test(start_paused = true)]
    async fn one_read_that_never_ends_counts_although_syncs_do() {
        let watchdog = Arc::new(Watchdog::default());
        assert!(timeout(LIMIT * 10, watchdog.trouble(|| LIMIT, || None)).await.is_err());
        let _read = watchdog.begin(SyscallKind::Transfer);
        let busy = async {
            loop {
                let _sync = watchdog.begin(SyscallKind::Sync);
                tokio::time::sleep(LIMIT / 2).await;
            }
        };
        tokio::select! {
            trouble = watchdog.trouble(|| LIMIT, || None) => assert_eq!(trouble, DiskFailure::Hung(49)),
            () = busy => {}
        }
    }
}
