//! The engine's timers, apart from call deadlines.

use base::time::Time;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// What to do when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerEvent {
    /// Redial the outbound peer with this index.
    Dial(usize),
    /// Time out the setup with this number.
    Setup(u64),
    /// Expire the inbound session with this id, if it has no links.
    SessionExpiry(u64),
    /// Resume accepting connections.
    Accept,
    /// Check for stuck RDMA operations.
    StallCheck,
    /// Search for RDMA ports.
    Hotplug,
    /// Check for unresponsive links.
    SilenceCheck,
    /// Start the dials that wait for their turn.
    DialQueue,
    /// Close the routes that are idle.
    RouteSweep,
    /// Close the RDMA links to idle peers.
    RdmaSweep,
}

/// Timers ordered by due time.
#[derive(Debug, Default)]
pub struct Timers {
    heap: BinaryHeap<Reverse<(Time, TimerEvent)>>,
}

impl Timers {
    /// Sets a timer. Most timers are never cancelled, so each handler checks whether its event still applies.
    pub fn set(&mut self, at: Time, timer: TimerEvent) {
        self.heap.push(Reverse((at, timer)));
    }

    /// Removes all timers with this event.
    pub fn cancel(&mut self, event: TimerEvent) {
        self.heap.retain(|Reverse((_, timer))| *timer != event);
    }

    /// Removes and returns the next timer that is due.
    pub fn due(&mut self, now: Time) -> Option<TimerEvent> {
        let Reverse((at, _)) = self.heap.peek()?;
        if *at > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, timer))| timer)
    }

    /// When the next timer is due.
    pub fn next(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse((at, _))| *at)
    }
}
