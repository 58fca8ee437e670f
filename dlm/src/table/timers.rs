//! Timers of a table: request deadlines, held-over locks, and empty resources with an invalid value block.
//!
//! Invariant: a timer that outlives its lock or resource does nothing, because its id is stale.

use super::Table;
use crate::event::{Effect, Refusal};
use base::Time;

/// A timer's kind, with the id of its lock or resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// A lock's wait times out.
    Deadline(u64),
    /// The lease of a dead node expires, which ends its retained guarded lock.
    HeldOver(u64),
    /// A resource need no longer be kept to report its invalid value block.
    InvalidValue(u64),
    /// A wait timed out while nothing could be granted, so the resource's queues still need serving.
    Unserved(u64),
}

impl Table {
    /// When the next [`crate::Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(time, _)| *time)
    }

    /// When the next wait times out.
    pub fn next_expiry(&self) -> Option<Time> {
        let is_wait = |timer: &TimerKind| matches!(timer, TimerKind::Deadline(_));
        self.timers.iter().find(|(_, timer)| is_wait(timer)).map(|(time, _)| *time)
    }

    /// Times out the expired waits without granting. The next tick serves the requests behind them.
    pub(super) fn expire(&mut self, effects: &mut Vec<Effect>) {
        let due = self.timers.iter().take_while(|(due, _)| *due <= self.now);
        let is_wait = |timer: &&(Time, TimerKind)| matches!(timer.1, TimerKind::Deadline(_));
        for (due, timer) in due.filter(is_wait).copied().collect::<Vec<_>>() {
            self.timers.remove(&(due, timer));
            let TimerKind::Deadline(id) = timer else { continue };
            let Some(lock) = self.locks.find(id) else { continue };
            let resource = self.locks[lock].resource;
            self.end_wait(lock, Refusal::TimedOut, effects);
            let unserved = TimerKind::Unserved(self.resources.id(resource));
            self.timers.insert((self.now, unserved));
            self.drop_if_idle(resource);
        }
    }

    pub(super) fn tick(&mut self, effects: &mut Vec<Effect>) {
        while let Some((due, timer)) = self.timers.first().copied().filter(|(due, _)| *due <= self.now) {
            self.timers.remove(&(due, timer));
            self.fire(timer, effects);
        }
    }

    fn fire(&mut self, timer: TimerKind, effects: &mut Vec<Effect>) {
        match timer {
            TimerKind::Deadline(id) => {
                if let Some(lock) = self.locks.find(id) {
                    self.abort_wait(lock, Refusal::TimedOut, effects);
                }
            }
            TimerKind::HeldOver(id) => {
                if let Some(lock) = self.locks.find(id) {
                    let resource = self.locks[lock].resource;
                    self.purge(lock, effects);
                    self.serve(resource, None, effects);
                    self.drop_if_idle(resource);
                }
            }
            TimerKind::Unserved(id) => {
                if let Some(resource) = self.resources.find(id) {
                    self.serve(resource, None, effects);
                }
            }
            TimerKind::InvalidValue(id) => {
                if let Some(resource) = self.resources.find(id) {
                    self.resources[resource].invalid_until = None;
                    self.drop_if_idle(resource);
                }
            }
        }
    }
}
