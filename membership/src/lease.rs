//! This node's lease: whether it may serve now.
//!
//! Invariant: every check compares the expiry with the clock and depends on no other thread, so a node that was paused finds its
//! lease expired.

use crate::clock::Clock;
use base::Time;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// This node's lease. Clones share it.
#[derive(Clone, Debug)]
pub struct Lease {
    until: Arc<AtomicU64>,
    held: watch::Receiver<bool>,
    clock: Clock,
}

/// The side that sets the lease's expiry.
#[derive(Debug)]
pub struct LeaseWriter {
    until: Arc<AtomicU64>,
    held: watch::Sender<bool>,
}

impl Lease {
    /// Creates an expired lease and its writer.
    pub fn new() -> (LeaseWriter, Lease) {
        Lease::on(Clock::default())
    }

    /// As [`Lease::new`], on the given clock.
    pub fn on(clock: Clock) -> (LeaseWriter, Lease) {
        let until = Arc::new(AtomicU64::new(0));
        let (out, held) = watch::channel(false);
        (LeaseWriter { until: until.clone(), held: out }, Lease { until, held, clock })
    }

    /// True if this node may serve now, such as by granting a lock or writing to shared storage.
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// The time left on the lease; zero if it has expired.
    pub fn left(&self) -> Duration {
        Time(self.until.load(Ordering::Acquire)).since(self.clock.now())
    }

    /// Waits until the lease is gained, shortened or lost, and returns whether it is held; `None` once membership has ended. The
    /// notification may be late, so check [`Lease::is_held`] before serving.
    pub async fn changed(&mut self) -> Option<bool> {
        self.held.changed().await.ok()?;
        Some(*self.held.borrow_and_update())
    }

    /// Waits until the lease is held. Returns `false` once membership has ended.
    pub async fn wait(&mut self) -> bool {
        self.held.wait_for(|held| *held).await.is_ok()
    }
}

impl LeaseWriter {
    /// Sets the expiry; `None` ends the lease.
    pub fn set(&self, until: Option<Time>) {
        let end = until.map_or(0, |until| until.0);
        let is_shortened = self.until.swap(end, Ordering::Release) > end;
        self.held.send_if_modified(|held| {
            std::mem::replace(held, until.is_some()) != until.is_some() || is_shortened
        });
    }
}
