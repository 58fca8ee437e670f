//! Waits for the write-backs that the kernel has begun before an invalidation.
//!
//! Before Linux 6.16 the kernel sends a copy of a dirty page, and calls the page clean at once. An invalidation then drops
//! it without waiting. So the daemon reads the kernel's queue up to a marker, and answers the write-backs that it finds.

use super::{KernelCache, RETRY_PAUSE};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

/// A revocation waits for read-ahead and write-back, so these must not queue behind requests that wait for locks.
pub const BACKGROUND_MAX: u16 = 4_096;
/// The kernel sends a page's next write-back only when the last has ended, and keeps at most two waiting.
const PASSES_MAX: u32 = 3;

/// With this many background requests under way, the kernel holds further ones back behind a marker. It has a limit of
/// its own for a daemon without privileges.
static BACKGROUND_LIMIT: LazyLock<u64> = LazyLock::new(|| {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let has_all_users = read("/proc/self/uid_map").split_whitespace().eq(["0", "0", "4294967295"]);
    let is_admin = rustix::thread::capabilities(None)
        .is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN));
    let limit = read("/sys/module/fuse/parameters/max_user_bgreq").trim().parse().ok();
    limit.filter(|_| !(has_all_users && is_admin)).unwrap_or(u64::MAX).clamp(1, BACKGROUND_MAX.into())
});

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WriteBackId {
    ino: u64,
    number: u64,
}

#[derive(Default)]
struct WriteBacks {
    running: BTreeSet<WriteBackId>,
    begun: u64,
}

/// Counts the requests that the kernel may have sent in the background.
#[derive(Default)]
pub struct BackgroundRequests {
    begun: AtomicU64,
    ended: AtomicU64,
    write_backs: Mutex<WriteBacks>,
    write_back_ended: Notify,
}

/// To be held until its request has been answered.
pub struct BackgroundRequest {
    kernel: Arc<KernelCache>,
    write_back: Option<WriteBackId>,
}

impl Drop for BackgroundRequest {
    fn drop(&mut self) {
        let requests = &self.kernel.background;
        requests.ended.fetch_add(1, SeqCst);
        if let Some(id) = self.write_back {
            requests.write_backs.lock().running.remove(&id);
            requests.write_back_ended.notify_waiters();
        }
    }
}

impl BackgroundRequests {
    /// Returns when the file's write-backs that have been read so far are answered, with the count of all that were read.
    async fn answered(&self, ino: u64) -> u64 {
        let begun = self.write_backs.lock().begun;
        let earlier = WriteBackId { ino, number: 0 }..WriteBackId { ino, number: begun };
        let have_ended = || self.write_backs.lock().running.range(earlier.clone()).next().is_none();
        crate::host::until(&self.write_back_ended, have_ended).await;
        begun
    }

    fn ended_write_backs(&self) -> u64 {
        let write_backs = self.write_backs.lock();
        write_backs.begun - write_backs.running.len() as u64
    }
}

impl KernelCache {
    /// To be called as soon as a request has been read; `None` unless it may be one of the background.
    pub fn note_request(
        self: &Arc<Self>,
        ino: u64,
        operation: &fuse::Operation,
    ) -> Option<BackgroundRequest> {
        use fuse::Operation::{Read, Release, Write};
        self.note_for_paged_files(ino, operation);
        let write_back = match operation {
            Write { cached: true, .. } => {
                let mut write_backs = self.background.write_backs.lock();
                let id = WriteBackId { ino, number: write_backs.begun };
                write_backs.begun += 1;
                write_backs.running.insert(id);
                Some(id)
            }
            Read { .. } | Write { .. } | Release { .. } => None,
            _ => return None,
        };
        self.background.begun.fetch_add(1, SeqCst);
        Some(BackgroundRequest { kernel: self.clone(), write_back })
    }

    /// Returns when the write-backs of the file that the kernel has begun are answered. The caller must not keep the daemon
    /// from reading requests.
    pub(super) async fn await_write_backs(&self, ino: u64) {
        let (requests, mut passes) = (&self.background, 0);
        while passes < PASSES_MAX {
            let (ended, ended_write_backs) = (requests.ended.load(SeqCst), requests.ended_write_backs());
            let (arrived, arrival) = oneshot::channel();
            match self.notifier.after_queued_requests(ino, move || _ = arrived.send(())) {
                Ok(()) if arrival.await.is_ok() => {}
                // The mount has ended, or the kernel does not have the inode.
                Ok(()) | Err(Errno::NOENT | Errno::NODEV | Errno::NOTCONN) => return,
                Err(Errno::NOMEM | Errno::INTR) => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(errno) => return tracing::error!(ino, %errno, "cannot wait for the kernel's write-backs"),
            }
            let may_hold_back = requests.begun.load(SeqCst) - ended >= *BACKGROUND_LIMIT;
            let has_seen_any = requests.answered(ino).await > ended_write_backs;
            match (may_hold_back, has_seen_any) {
                (true, _) => sleep(RETRY_PAUSE).await,
                (false, true) => passes += 1,
                (false, false) => return,
            }
        }
    }
}
