//! What clients and servers need of their own machine: clocks, mutexes, and the space and identities of its stores.

mod clock;
mod file_mutex;
pub mod identity;
pub mod space;

use crate::model::Error;

#[cfg(test)]
pub use crate::sim::spawn_blocking;
pub use clock::*;
pub use file_mutex::FileMutex;
#[cfg(not(test))]
pub use tokio::task::spawn_blocking;

/// Runs work that blocks on a thread of its own.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Error::Stopped)?
}

/// Waits for a condition whose changes are announced by `notify_waiters`.
pub async fn until(changes: &tokio::sync::Notify, holds: impl Fn() -> bool) {
    // The future hears of changes from its creation on, so none can slip in after the check.
    while let (changed, false) = (changes.notified(), holds()) {
        changed.await;
    }
}

/// The size of the kernel's pages. The simulated kernel has the same on every machine.
pub fn page_bytes() -> u64 {
    if cfg!(test) { 4_096 } else { rustix::param::page_size() as u64 }
}

/// Whether the simulation has asked for this bug. Always false in the product.
macro_rules! has_canary {
    ($bug:ident) => {{
        #[cfg(test)]
        let is_on = crate::sim::has(crate::sim::CanaryBug::$bug);
        #[cfg(not(test))]
        let is_on = false;
        is_on
    }};
}
pub(crate) use has_canary;
