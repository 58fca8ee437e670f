//! Wake-up flags, by which a runtime asks to be called. In the daemon a sleeping thread is woken instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Wake, Waker};

/// One component's wake-up flag, and the flag that all of them set.
#[derive(Default)]
pub struct WakeFlag {
    is_set: AtomicBool,
    all: Arc<AtomicBool>,
}

impl WakeFlag {
    /// Creates a flag that also sets `all`.
    pub fn new(all: &Arc<AtomicBool>) -> Arc<WakeFlag> {
        Arc::new(WakeFlag { is_set: AtomicBool::new(false), all: all.clone() })
    }

    /// True if the flag was set since the last call.
    pub fn take(&self) -> bool {
        self.is_set.swap(false, Relaxed)
    }

    /// A waker that sets the flag.
    pub fn waker(self: &Arc<WakeFlag>) -> Waker {
        Waker::from(self.clone())
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<WakeFlag>) {
        self.is_set.store(true, Relaxed);
        self.all.store(true, Relaxed);
    }
}

/// Detects a component that keeps asking to be called at once, whose thread in the daemon would never sleep.
#[derive(Default)]
pub struct SpinDetector(u32);

impl SpinDetector {
    /// The maximum number of immediate calls in a row.
    const MOST: u32 = 100;

    /// Records a call, and whether the next is due `at_once`. Returns true beyond the limit.
    pub fn note(&mut self, at_once: bool) -> bool {
        self.0 = if at_once { self.0 + 1 } else { 0 };
        self.0 > SpinDetector::MOST
    }
}
