//! How long a failed service waits for its restart.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// A service that has run for this long has its failures forgotten.
pub const FORGET_AFTER: Duration = Duration::from_secs(60);
/// After this many failures in a row on one node, another is tried.
pub const ATTEMPTS_PER_NODE: u32 = 5;

/// The delay after so many failures in a row: none after the first, then doubling.
pub fn delay(failures: u32) -> Duration {
    let doubled = |times| DELAY_MIN.saturating_mul(2_u32.saturating_pow(times)).min(DELAY_MAX);
    failures.checked_sub(2).map_or(Duration::ZERO, doubled)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_restart_is_immediate_and_the_delay_is_bounded() {
        let delays = [1, 2, 3, 10, 11, u32::MAX].map(|failures| super::delay(failures).as_millis());
        assert_eq!(delays, [0, 100, 200, 25_600, 30_000, 30_000]);
    }
}
