//! An observer's local health, as in HashiCorp's Lifeguard.
//!
//! The score rises with every sign that this node is slow, starved or cut off, and falls by one for each good second. The higher
//! it is, the longer the observer waits before it suspects a node.
//!
//! Invariant: the score is 0 (healthy) to [`SCORE_MAX`]; at 0 the configured timeouts apply unchanged.

use base::Time;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_health::*;

/// The worst score, at which an observer waits five times as long.
pub const SCORE_MAX: u32 = 8;
/// The score falls by one after this long without trouble.
const RECOVERY: Duration = Duration::from_secs(1);

/// The health score of one observer.
#[derive(Clone, Copy, Debug)]
pub struct LocalHealth {
    score: u32,
    since: Time,
}

impl LocalHealth {
    /// Starts healthy.
    pub fn new(now: Time) -> LocalHealth {
        LocalHealth { score: 0, since: now }
    }

    /// Raises the score after a sign of local trouble.
    pub fn trouble(&mut self, now: Time) {
        self.score = (self.score + 1).min(SCORE_MAX);
        self.since = now;
    }

    /// Lowers the score for the time passed without trouble.
    pub fn pass(&mut self, now: Time) {
        while self.score > 0 && now.since(self.since) >= RECOVERY {
            self.score -= 1;
            self.since = self.since + RECOVERY;
        }
    }

    /// The current score; 0 is healthy.
    pub fn score(&self) -> u32 {
        self.score
    }

    /// Scales a timeout by the current score.
    pub fn stretched(&self, length: Duration) -> Duration {
        length + length * self.score / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn trouble_makes_patient_and_good_seconds_heal() {
        let mut health = LocalHealth::new(Time(0));
        assert_eq!(health.stretched(S), S);
        for _ in 0..20 {
            health.trouble(Time(0));
        }
        assert_eq!((health.score(), health.stretched(S)), (SCORE_MAX, S * 5));
        health.pass(Time(0) + S * 3);
        assert_eq!(health.score(), SCORE_MAX - 3);
        health.pass(Time(0) + S * 100);
        assert_eq!((health.score(), health.stretched(S)), (0, S));
    }
}
