//! Measures how busy programs keep a store, so that repairs can yield to them.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// A store is busy if requests of programs were under way for one part in this many of the time.
const BUSY_PARTS: u32 = 4;
/// A shorter time says too little.
const PERIOD_MIN: Duration = Duration::from_millis(500);

pub struct ProgramActivity(Mutex<Period>);

struct Period {
    started: Instant,
    requests: usize,
    /// The time up to which `active` is counted.
    counted: Instant,
    active: Duration,
    /// The result of the period before.
    was_busy: bool,
}

impl Period {
    fn count(&mut self) {
        let now = Instant::now();
        self.active += if self.requests > 0 { now - self.counted } else { Duration::ZERO };
        self.counted = now;
    }
}

impl Default for ProgramActivity {
    fn default() -> ProgramActivity {
        let now = Instant::now();
        let period =
            Period { started: now, requests: 0, counted: now, active: Duration::ZERO, was_busy: false };
        ProgramActivity(Mutex::new(period))
    }
}

impl ProgramActivity {
    /// Counts a request until the result is dropped.
    pub fn begin(&self) -> ActiveRequest<'_> {
        let mut period = self.0.lock();
        period.count();
        period.requests += 1;
        ActiveRequest(self)
    }

    /// Whether the store has been busy since this was last asked.
    pub fn is_busy(&self) -> bool {
        let mut period = self.0.lock();
        period.count();
        let length = period.counted - period.started;
        if length >= PERIOD_MIN {
            period.was_busy = std::mem::take(&mut period.active) * BUSY_PARTS >= length;
            period.started = period.counted;
        }
        period.was_busy
    }
}

pub struct ActiveRequest<'a>(&'a ProgramActivity);

impl Drop for ActiveRequest<'_> {
    fn drop(&mut self) {
        let mut period = self.0.0.lock();
        period.count();
        period.requests -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn overlapping_requests_count_once() {
        let activity = ProgramActivity::default();
        for (active_ms, is_busy) in [(200, false), (300, true), (0, false)] {
            let requests = [activity.begin(), activity.begin()];
            sleep(Duration::from_millis(active_ms)).await;
            drop(requests);
            sleep(Duration::from_millis(1_000 - active_ms)).await;
            assert_eq!([activity.is_busy(), activity.is_busy()], [is_busy; 2]);
        }
    }
}
