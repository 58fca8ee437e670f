//! Detects a hung `ssid`. It sends a heartbeat every second, and is restarted after a long silence.
//!
//! A hung `ssid` stalls the locks and directory entries that it serves, and so their users on all nodes.
//!
//! Invariant: time during which the supervisor itself did not run hardly counts, so pausing the machine restarts no daemon.

use base::Time;
use std::time::Duration;

/// Silence after which `ssid` counts as hung.
const HANGS_AFTER: Duration = Duration::from_secs(10);
/// The longest interval between checks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Measures how long the current `ssid` has been silent.
#[derive(Debug, Default)]
pub(super) struct HangDetector {
    /// The time of the last check, and the silence so far; `None` before this `ssid`'s first heartbeat.
    so_far: Option<(Time, Duration)>,
}

impl HangDetector {
    /// Resets the detector for a new `ssid`.
    pub(super) fn reset(&mut self) {
        self.so_far = None;
    }

    /// Records a check, with or without a heartbeat. True if `ssid` hangs.
    pub(super) fn check(&mut self, now: Time, has_spoken: bool) -> bool {
        if has_spoken {
            self.so_far = Some((now, Duration::ZERO));
        }
        let Some((looked, lasted)) = &mut self.so_far else { return false };
        *lasted += now.since(*looked).min(2 * CHECK_INTERVAL);
        *looked = now;
        *lasted >= HANGS_AFTER
    }

    /// True once the first heartbeat has arrived.
    pub(super) fn is_armed(&self) -> bool {
        self.so_far.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn silence_is_measured_from_the_first_word_while_somebody_listens() {
        let (mut silence, mut now) = (HangDetector::default(), Time(1));
        let mut pass = |silence: &mut HangDetector, step: Duration, has_spoken| {
            now = now + step;
            silence.check(now, has_spoken)
        };
        assert!((0..60).all(|_| !pass(&mut silence, S, false)), "it has not begun to speak");
        assert!(!pass(&mut silence, S, true));
        assert!((0..9).all(|_| !pass(&mut silence, S, false)));
        assert!(!pass(&mut silence, S, true), "it was busy");
        assert!(!pass(&mut silence, 3_600 * S, false), "the machine slept");
        assert_eq!((0..10).position(|_| pass(&mut silence, S, false)), Some(7));
        silence.reset();
        assert!(!pass(&mut silence, S, false));
    }
}
