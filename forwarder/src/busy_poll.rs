//! Keeps the runtime awake for a moment after a request, as far as [`AdaptivePolling`] finds that worthwhile.

use fuse::AdaptivePolling;
use futures_util::FutureExt;
use std::time::Instant;
use tokio::sync::Notify;

pub async fn run(activity: &Notify) {
    let mut polling = AdaptivePolling::default();
    loop {
        activity.notified().await;
        polling.note_request();
        while polling.should_poll(Instant::now()) {
            // The first polls for I/O and runs the other tasks. The second lets the program run, if it has our core.
            tokio::task::yield_now().await;
            std::thread::yield_now();
            if activity.notified().now_or_never().is_some() {
                polling.note_request();
            }
        }
    }
}
