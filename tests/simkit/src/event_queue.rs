//! A simulation's event queue, ordered by time and then by insertion.

use base::Time;
use std::collections::BTreeMap;

/// Scheduled events of type `W`.
pub struct EventQueue<W> {
    planned: BTreeMap<(Time, u64), W>,
    order: u64,
}

impl<W> Default for EventQueue<W> {
    fn default() -> EventQueue<W> {
        EventQueue { planned: BTreeMap::new(), order: 0 }
    }
}

impl<W> EventQueue<W> {
    /// Adds an event, after all others that are due at the same time.
    pub fn schedule(&mut self, at: Time, what: W) {
        self.order += 1;
        self.planned.insert((at, self.order), what);
    }

    /// The time of the next event.
    pub fn next_time(&self) -> Option<Time> {
        self.planned.first_key_value().map(|(&(at, _), _)| at)
    }

    /// Pops the next event, if it is due.
    pub fn take_due(&mut self, now: Time) -> Option<W> {
        let entry = self.planned.first_entry()?;
        (entry.key().0 <= now).then(|| entry.remove())
    }
}
