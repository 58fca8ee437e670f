//! The timer thread, for request deadlines, delayed acknowledgements and retransmissions.
//!
//! Invariant: it sleeps while nothing is due, and exits after the last handle is dropped.

use super::Runtime;
use crate::error::Error;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

/// How often the thread checks whether any handle is left.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Wakes the timer thread, or an external driver.
#[derive(Default)]
pub struct TimerWaker {
    is_woken: Mutex<bool>,
    wakeup: Condvar,
    /// The external driver that replaces the thread.
    driver: Option<Waker>,
}

impl TimerWaker {
    /// A timer without a thread, which wakes the given driver when a tick is due.
    pub fn external(driver: Waker) -> TimerWaker {
        TimerWaker { driver: Some(driver), ..TimerWaker::default() }
    }

    /// Requests an immediate tick.
    pub fn wake(&self) {
        if let Some(driver) = &self.driver {
            return driver.wake_by_ref();
        }
        *self.is_woken.lock() = true;
        self.wakeup.notify_one();
    }

    fn sleep(&self, rest: Duration) {
        let mut is_woken = self.is_woken.lock();
        if !*is_woken {
            self.wakeup.wait_for(&mut is_woken, rest);
        }
        *is_woken = false;
    }
}

/// Starts the thread.
///
/// # Errors
/// [`Error::Thread`].
pub fn start(shared: &Arc<Runtime>) -> Result<(), Error> {
    let weak = Arc::downgrade(shared);
    let run = move || {
        while let Some(shared) = Weak::upgrade(&weak) {
            let next = shared.tick();
            let rest = next.map_or(SLEEP_MAX, |next| next.since(shared.now()).min(SLEEP_MAX));
            shared.timer.sleep(rest);
        }
    };
    std::thread::Builder::new().name("ssi-locks".into()).spawn(run).map(drop).map_err(Error::Thread)
}
