//! Whether what this process keeps may be given to its threads. They ask each time, so it is cheap: 6 ns.
//!
//! Invariant: it may not once the lease is over, whoever has been told so: a clock is read each time. That is the coarse one, which stands still for a
//! tick; the lease is looked at once a tick, and counts for the rest of it only if it outlasts the tick.

use membership::Lease;
use rustix::time::{ClockId, clock_gettime};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The coarse clock never stands still for so long: its ticks are 1 to 10 ms.
const TICK_MAX: Duration = Duration::from_millis(20);

/// The right of this process to use what it keeps.
#[derive(Debug, Default)]
pub struct Right {
    /// The node has been told that its lease is over.
    is_over: AtomicBool,
    lease: OnceLock<Lease>,
    /// Time is not the machine's: the lease knows it, and nobody else.
    is_simulated: AtomicBool,
    /// The tick in which the lease is known to last; 0: none.
    sure_in: AtomicU64,
}

/// What the coarse clock shows, in nanoseconds; never 0.
fn tick() -> u64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    (time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64).max(1)
}

impl Right {
    /// The lease has ended, or is there again.
    pub fn tell(&self, has_lease: bool) {
        self.is_over.store(!has_lease, Relaxed);
    }

    /// From now on this lease counts, too.
    pub fn serve_under(&self, lease: Lease) {
        // A node has one for its life.
        let _ = self.lease.set(lease);
    }

    /// Time is simulated.
    pub fn simulate(&self) {
        self.is_simulated.store(true, Relaxed);
    }

    /// True while what is kept may be used.
    pub fn is_held(&self) -> bool {
        if self.is_over.load(Relaxed) {
            return false;
        }
        let Some(lease) = self.lease.get() else { return true };
        if self.is_simulated.load(Relaxed) {
            return lease.is_held();
        }
        let tick = tick();
        if self.sure_in.load(Relaxed) == tick {
            return true;
        }
        let left = lease.left();
        if left > TICK_MAX {
            self.sure_in.store(tick, Relaxed);
        }
        !left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_ends_with_the_lease_though_nobody_says_so() {
        let (lessor, lease) = Lease::new();
        let right = Right::default();
        assert!(right.is_held(), "a node without others needs no lease");
        right.serve_under(lease);
        assert!(!right.is_held());
        let until = membership::now() + 25 * TICK_MAX;
        lessor.set(Some(until));
        assert!(right.is_held() || membership::now() >= until);
        loop {
            let asked = membership::now();
            if !right.is_held() {
                break;
            }
            assert!(asked < until, "it was over when it was asked for");
        }
        assert!(membership::now() >= until);
        lessor.set(Some(until + Duration::from_secs(60)));
        assert!(right.is_held());
        right.tell(false);
        assert!(!right.is_held());
    }
}
