//! Decides when a file server polls for requests instead of sleeping. Pure.
//!
//! A program's next request often follows a reply at once, and waking an idle core costs more than serving it. But a poll
//! delays a program that waits for the same core, so polls that find nothing become exponentially rarer.

use std::time::{Duration, Instant};

const POLL_TIME: Duration = Duration::from_micros(80);
const BACKOFF_MAX: u32 = 255;

/// The polling state of one thread or task that serves requests.
#[derive(Debug, Default)]
pub struct AdaptivePolling {
    /// The end of the poll that is under way.
    deadline: Option<Instant>,
    has_served: bool,
    /// How many polls are skipped after one that found nothing.
    backoff: u32,
    skips_left: u32,
}

impl AdaptivePolling {
    /// A request has come.
    pub fn note_request(&mut self) {
        self.has_served = true;
        if self.deadline.take().is_some() {
            self.backoff /= 2;
        }
    }

    /// Whether to read again, after a read that found no request.
    pub fn should_poll(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.has_served) {
            self.deadline = (self.skips_left == 0).then_some(now + POLL_TIME);
            self.skips_left = self.skips_left.saturating_sub(1);
        } else if self.deadline.take_if(|deadline| now >= *deadline).is_some() {
            self.skips_left = self.backoff;
            self.backoff = BACKOFF_MAX.min(self.backoff * 4 + 3);
        }
        self.deadline.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `count` requests are followed by a poll, if each comes `gap` after the last.
    fn polls(polling: &mut AdaptivePolling, count: usize, gap: Duration) -> usize {
        let now = Instant::now();
        let is_polled = |_: &usize| {
            polling.note_request();
            let is_polled = polling.should_poll(now);
            assert_eq!(polling.should_poll(now + gap), is_polled && gap < POLL_TIME);
            is_polled
        };
        (0..count).filter(is_polled).count()
    }

    #[test]
    fn polls_stop_while_they_find_nothing_and_resume_when_they_do() {
        let mut polling = AdaptivePolling::default();
        assert!(!polling.should_poll(Instant::now()));
        assert_eq!(polls(&mut polling, 1_000, POLL_TIME / 2), 1_000);
        assert_eq!(polls(&mut polling, 1_000, POLL_TIME), 8);
        assert!(polls(&mut polling, 1_000, POLL_TIME / 2) >= 1_000 - BACKOFF_MAX as usize);
    }
}
