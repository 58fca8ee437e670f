//! The requests of this node that have waited for too long, and what they wait for.

use super::Peers;
use crate::rpc::{MetadataCall, SlowRequest};
use parking_lot::Mutex;
use slab::Slab;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub const SLOW: Duration = Duration::from_secs(30);
/// The most slow requests that a report lists.
const REPORTED_MAX: usize = 32;
const PATH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct SlowWaitTracker(Mutex<Slab<SlowWait>>);

#[derive(Debug)]
struct SlowWait {
    ino: u64,
    what: String,
    since: Instant,
}

struct SlowWaitGuard<'a>(&'a SlowWaitTracker, usize);

impl Drop for SlowWaitGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}

impl SlowWaitTracker {
    /// The longest wait for each file and cause.
    pub fn slow(&self) -> Vec<SlowRequest> {
        let request = |(_, wait): (usize, &SlowWait)| SlowRequest {
            ino: wait.ino,
            seconds: wait.since.elapsed().as_secs(),
            waits_for: wait.what.clone(),
        };
        let mut all: Vec<SlowRequest> = self.0.lock().iter().map(request).collect();
        all.sort_by(|a, b| (a.ino, &a.waits_for, b.seconds).cmp(&(b.ino, &b.waits_for, a.seconds)));
        all.dedup_by(|a, b| (a.ino, &a.waits_for) == (b.ino, &b.waits_for));
        all.truncate(REPORTED_MAX);
        all
    }
}

impl Peers {
    /// Never returns. To be raced against a request about the file `ino`, or 0: once that is slow, it is logged and listed.
    pub async fn notice_wait<T>(&self, ino: u64, what: impl FnOnce() -> String) -> T {
        let since = Instant::now();
        sleep(SLOW).await;
        let what = what();
        let (_listed, is_first) = {
            let mut waits = self.waits.0.lock();
            let is_first = waits.len() < REPORTED_MAX
                && !waits.iter().any(|(_, wait)| (wait.ino, &wait.what) == (ino, &what));
            (SlowWaitGuard(&self.waits, waits.insert(SlowWait { ino, what: what.clone(), since })), is_first)
        };
        if is_first {
            self.transport.spawn(self.clone().log_wait(ino, what));
        }
        std::future::pending().await
    }

    fn log_wait(self, ino: u64, what: String) -> futures_util::future::BoxFuture<'static, ()> {
        Box::pin(async move {
            let found = if ino == 0 {
                None
            } else {
                timeout(PATH_TIMEOUT, self.metadata(MetadataCall::Path(ino))).await.ok()
            };
            let path = found.and_then(Result::ok).unwrap_or_default().reply.data;
            let path = String::from_utf8_lossy(&path);
            tracing::warn!(ino, ?path, "a request has waited {} s for {what}", SLOW.as_secs());
        })
    }
}
