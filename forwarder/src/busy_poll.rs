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
            // This polls for I/O and runs the other tasks.
            tokio::task::yield_now().await;
            if activity.notified().now_or_never().is_some() {
                polling.note_request();
            } else {
                // If another program takes the core now, the poll is over when we return, and so counts as fruitless.
                std::thread::yield_now();
            }
        }
    }
}
