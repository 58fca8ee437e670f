//! Interrupts a burst of work under the leader's lock, so that the fabric's task gets to run.
//!
//! That task starts the requests, and also carries the Raft group's heartbeats. Without a break, a listing from each of
//! some hundred nodes would hold it up for long enough to cause an election.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The time under the lock between two breaks.
const SLICE_NS: u64 = 10_000_000;

#[derive(Default)]
pub struct TimeSlices {
    used_ns: AtomicU64,
    /// The work that has found a slice used up, in the order of its arrival.
    queue: tokio::sync::Mutex<()>,
}

impl TimeSlices {
    pub fn add(&self, time: Duration) {
        self.used_ns.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// Returns when the present slice has time left.
    pub async fn admit(&self) {
        let is_used_up = || self.used_ns.load(Relaxed) >= SLICE_NS;
        if is_used_up() {
            let _first = self.queue.lock().await;
            if is_used_up() {
                tokio::task::yield_now().await;
                self.used_ns.store(0, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    #[tokio::test]
    async fn a_burst_is_served_one_slice_at_a_time() {
        let (slices, served) = (TimeSlices::default(), AtomicU64::new(0));
        let serve = async |_| {
            slices.admit().await;
            slices.add(Duration::from_millis(4));
            served.fetch_add(1, Relaxed);
        };
        let mut burst = std::pin::pin!(join_all((0..8).map(serve)));
        let poll = |()| (burst.as_mut().now_or_never().is_some(), served.load(Relaxed));
        assert_eq!([(); 3].map(poll), [(false, 3), (false, 6), (true, 8)]);
    }
}
