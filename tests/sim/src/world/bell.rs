//! Bells: how a shell says that it wants to be called. In the daemon a thread sleeps there.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Wake, Waker};

/// A bell, and the one that rings with all of them.
#[derive(Default)]
pub struct Bell {
    is_rung: AtomicBool,
    all: Arc<AtomicBool>,
}

impl Bell {
    /// A bell of the world in which `all` rings.
    pub fn new(all: &Arc<AtomicBool>) -> Arc<Bell> {
        Arc::new(Bell { is_rung: AtomicBool::new(false), all: all.clone() })
    }

    /// True if it has rung since the last time.
    pub fn take(&self) -> bool {
        self.is_rung.swap(false, Relaxed)
    }

    /// What rings it.
    pub fn waker(self: &Arc<Bell>) -> Waker {
        Waker::from(self.clone())
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Bell>) {
        self.is_rung.store(true, Relaxed);
        self.all.store(true, Relaxed);
    }
}

/// Whether somebody wants to be called at once again and again: in the daemon his thread would never sleep.
#[derive(Default)]
pub struct Hurry(u32);

impl Hurry {
    /// So often in a row at most.
    const MOST: u32 = 100;

    /// It has been called, and wants to be again `at_once`. True if that is too often.
    pub fn note(&mut self, at_once: bool) -> bool {
        self.0 = if at_once { self.0 + 1 } else { 0 };
        self.0 > Hurry::MOST
    }
}
