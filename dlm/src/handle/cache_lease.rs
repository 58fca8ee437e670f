//! A cheap lease check (6 ns), made before every use of the per-process lock cache.
//!
//! Invariant: the cache is not used after the lease expires, even if no notification has arrived, because each check reads a
//! clock. That is the coarse clock, which advances in ticks. The lease is read once per tick, and the result is reused only if
//! the lease outlasts the tick.

use membership::Lease;
use rustix::time::{ClockId, clock_gettime};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// An upper bound on the coarse clock's tick, which is 1 to 10 ms.
const TICK_MAX: Duration = Duration::from_millis(20);

/// Decides whether this process may use its cached locks.
#[derive(Debug, Default)]
pub struct CacheLease {
    /// Membership has reported that the lease expired.
    is_expired: AtomicBool,
    lease: OnceLock<Lease>,
    /// Time is simulated, so only the lease's own clock is valid.
    is_simulated: AtomicBool,
    /// The coarse clock's tick throughout which the lease is known to hold; 0 for none.
    valid_tick: AtomicU64,
}

/// The coarse monotonic clock in nanoseconds; never 0.
fn tick() -> u64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    (time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64).max(1)
}

impl CacheLease {
    /// Records that the lease expired or was renewed.
    pub fn set_held(&self, has_lease: bool) {
        self.is_expired.store(!has_lease, Relaxed);
    }

    /// Also checks this lease's expiry time from now on.
    pub fn attach(&self, lease: Lease) {
        // A node has one lease object per incarnation.
        let _ = self.lease.set(lease);
    }

    /// Stops using the system's coarse clock.
    pub fn simulate(&self) {
        self.is_simulated.store(true, Relaxed);
    }

    /// True while cached locks may be used.
    pub fn is_held(&self) -> bool {
        if self.is_expired.load(Relaxed) {
            return false;
        }
        let Some(lease) = self.lease.get() else { return true };
        if self.is_simulated.load(Relaxed) {
            return lease.is_held();
        }
        let tick = tick();
        if self.valid_tick.load(Relaxed) == tick {
            return true;
        }
        let left = lease.left();
        if left > TICK_MAX {
            self.valid_tick.store(tick, Relaxed);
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
        let right = CacheLease::default();
        assert!(right.is_held(), "a node without others needs no lease");
        right.attach(lease);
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
        right.set_held(false);
        assert!(!right.is_held());
    }
}
