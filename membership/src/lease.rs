//! The lease: whether this node may serve at this moment.
//!
//! Invariant: it is looked up on the clock, not told by a thread: a node that was paused finds it gone.

use crate::clock::Clock;
use base::Time;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// This node's lease. Clones are the same one.
#[derive(Clone, Debug)]
pub struct Lease {
    until: Arc<AtomicU64>,
    held: watch::Receiver<bool>,
    clock: Clock,
}

/// The side that knows.
#[derive(Debug)]
pub struct Lessor {
    until: Arc<AtomicU64>,
    held: watch::Sender<bool>,
}

impl Lease {
    /// A lease that is not held, and the one who can say otherwise.
    pub fn new() -> (Lessor, Lease) {
        Lease::on(Clock::default())
    }

    /// The same, by this clock.
    pub fn on(clock: Clock) -> (Lessor, Lease) {
        let until = Arc::new(AtomicU64::new(0));
        let (out, held) = watch::channel(false);
        (Lessor { until: until.clone(), held: out }, Lease { until, held, clock })
    }

    /// True if this node may serve now: grant a lock, write to what is shared.
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// For how long it may still serve; zero: it may not.
    pub fn left(&self) -> Duration {
        Time(self.until.load(Ordering::Acquire)).since(self.clock.now())
    }

    /// Waits until the lease is gained, shortened or lost, and says whether it is held; `None`: membership of this node has ended.
    /// It is told by a thread that may be late: before serving ask [`Lease::is_held`].
    pub async fn changed(&mut self) -> Option<bool> {
        self.held.changed().await.ok()?;
        Some(*self.held.borrow_and_update())
    }

    /// Waits until the lease is held; `false`: membership of this node has ended.
    pub async fn wait(&mut self) -> bool {
        self.held.wait_for(|held| *held).await.is_ok()
    }
}

impl Lessor {
    /// The lease goes until then; `None`: it is over.
    pub fn set(&self, until: Option<Time>) {
        let end = until.map_or(0, |until| until.0);
        let is_shortened = self.until.swap(end, Ordering::Release) > end;
        self.held.send_if_modified(|held| {
            std::mem::replace(held, until.is_some()) != until.is_some() || is_shortened
        });
    }
}
