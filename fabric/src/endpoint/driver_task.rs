//! The tokio task that runs an endpoint's event loop.

use super::shared::EndpointState;
use crate::engine::DeferredWork;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Consecutive event loop iterations (turns) before the task yields to the runtime.
const TURNS_MAX: usize = 16;

/// Runs the event loop until the endpoint closes.
pub async fn drive(shared: Arc<EndpointState>) {
    // Held until the task ends: `Endpoint::close` waits until all receivers are dropped.
    let closing = shared.closing();
    #[expect(
        deprecated,
        reason = "the other one is unsafe, for descriptors that may be closed; an OwnedFd is not"
    )]
    let descriptor = shared.descriptor().and_then(|set| AsyncFd::with_interest(set, Interest::READABLE));
    let descriptor = match descriptor {
        Ok(descriptor) => descriptor,
        Err(error) => {
            tracing::error!(%error, "the endpoint's event loop failed; closing it");
            return shared.shut_down();
        }
    };
    let mut deferred = DeferredWork::default();
    while !shared.is_closed() {
        shared.driver_slot.claim();
        let mut turns = 0;
        while shared.turn(&mut deferred, false) && turns < TURNS_MAX {
            turns += 1;
        }
        match shared.prepare_sleep() {
            Some(Duration::ZERO) => tokio::task::yield_now().await,
            rest => sleep(&shared, &descriptor, rest).await,
        }
    }
    drop(closing);
}

async fn sleep(shared: &EndpointState, descriptor: &AsyncFd<std::os::fd::OwnedFd>, rest: Option<Duration>) {
    let timer = async {
        match rest {
            Some(rest) => tokio::time::sleep(rest).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ready = descriptor.readable() => {
            // Clearing readiness loses no event: the next loop iteration handles the current ones, and later ones set it again.
            if let Ok(mut ready) = ready {
                ready.clear_ready();
            }
        }
        () = shared.wake_driver.notified() => {}
        () = timer => {}
    }
}
