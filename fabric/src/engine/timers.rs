//! The engine's timers, apart from call deadlines.

use base::time::Time;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// What to do when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// Redial the outbound peer with this index.
    Dial(usize),
    /// Time out the setup with this number.
    Setup(u64),
    /// Expire the inbound session with this id, if it has no links.
    Guest(u64),
    /// Resume accepting connections.
    Accept,
    /// Check for stuck RDMA operations.
    Devices,
    /// Search for RDMA ports.
    Hotplug,
    /// Check for unresponsive links.
    Unheard,
}

/// Timers ordered by due time.
#[derive(Debug, Default)]
pub struct Timers {
    alarms: BinaryHeap<Reverse<(Time, Alarm)>>,
}

impl Timers {
    /// Sets a timer. Timers cannot be cancelled, so each handler checks whether its event still applies.
    pub fn set(&mut self, at: Time, alarm: Alarm) {
        self.alarms.push(Reverse((at, alarm)));
    }

    /// Removes and returns the next timer that is due.
    pub fn due(&mut self, now: Time) -> Option<Alarm> {
        let Reverse((at, _)) = self.alarms.peek()?;
        if *at > now {
            return None;
        }
        self.alarms.pop().map(|Reverse((_, alarm))| alarm)
    }

    /// When the next timer is due.
    pub fn next(&self) -> Option<Time> {
        self.alarms.peek().map(|Reverse((at, _))| *at)
    }
}
