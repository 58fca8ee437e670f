//! A relay batches alerts on their way to the master, so that a large failure costs the master few messages.
//!
//! Invariant: at most one batch leaves per `bundle` interval; it holds only the newest alert of each observer; the queue is
//! bounded.

use super::timings::ObserverTimings;
use super::wire::{ALERTS_MAX, Alert, AlertBatch};
use base::Time;
use std::collections::BTreeMap;

/// The alerts queued at one relay.
#[derive(Clone, Debug)]
pub struct Relay {
    timings: ObserverTimings,
    waiting: BTreeMap<u32, Alert>,
    sent: Option<Time>,
}

impl Relay {
    /// Creates an empty relay.
    pub fn new(timings: ObserverTimings) -> Relay {
        Relay { timings, waiting: BTreeMap::new(), sent: None }
    }

    /// Queues an alert, and returns a batch for the master if one is due. Beyond `ALERTS_MAX` observers the alert is dropped, and
    /// its observer resends it by another path.
    pub fn take(&mut self, now: Time, alert: Alert) -> Option<AlertBatch> {
        let stamp = |alert: &Alert| (alert.incarnation, alert.sequence);
        let full = self.waiting.len() >= ALERTS_MAX && !self.waiting.contains_key(&alert.watcher);
        let newer = self.waiting.get(&alert.watcher).is_none_or(|known| stamp(known) < stamp(&alert));
        if newer && !full {
            self.waiting.insert(alert.watcher, alert);
        }
        self.tick(now)
    }

    /// Returns a batch for the master if one is due.
    pub fn tick(&mut self, now: Time) -> Option<AlertBatch> {
        if self.waiting.is_empty() || self.sent.is_some_and(|at| now.since(at) < self.timings.bundle) {
            return None;
        }
        self.sent = Some(now);
        Some(AlertBatch { alarms: std::mem::take(&mut self.waiting).into_values().collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn alarm(observer: u32, sequence: u64) -> Alert {
        Alert { watcher: observer, incarnation: 1, sequence, ..Alert::default() }
    }

    #[test]
    fn the_first_goes_at_once_and_the_next_ones_in_one_bundle() {
        let mut relay = Relay::new(ObserverTimings::default());
        let at = |ms| Time(0) + Duration::from_millis(ms);
        assert_eq!(relay.take(at(1), alarm(1, 1)), Some(AlertBatch { alarms: vec![alarm(1, 1)] }));
        assert_eq!(relay.take(at(2), alarm(3, 4)), None);
        assert_eq!(relay.take(at(3), alarm(2, 2)), None);
        assert_eq!(relay.take(at(4), alarm(3, 3)), None, "an older one says nothing");
        assert_eq!(relay.tick(at(250)), None);
        assert_eq!(relay.tick(at(251)), Some(AlertBatch { alarms: vec![alarm(2, 2), alarm(3, 4)] }));
        assert_eq!(relay.tick(at(500)), None);
    }

    #[test]
    fn what_waits_is_bounded() {
        let mut relay = Relay::new(ObserverTimings::default());
        relay.take(Time(1), alarm(0, 1));
        for observer in 1..10_000 {
            relay.take(Time(2), alarm(observer, 1));
        }
        assert_eq!(relay.tick(Time(1_000_000_000)).unwrap().alarms.len(), ALERTS_MAX);
    }
}
