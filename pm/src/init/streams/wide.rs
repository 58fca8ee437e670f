//! Decides which tasks get wide windows. Pure.
//!
//! A few streams need them to keep the pipeline busy. Many streams do that anyway, and wide windows would only hold memory and
//! delay interactive traffic.
//!
//! Invariant: a task gets them only while fewer than `FLOWING_MAX` others use theirs, and keeps them until it ends.

use crate::wire::{TaskId, WIDE_FROM};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The most active tasks with wide windows; this many fit in the queue of one channel between two daemons.
const FLOWING_MAX: usize = 4;
/// A task that carried less than `WIDE_FROM` in this time counts as idle.
const IDLE: Duration = Duration::from_secs(10);

/// The tasks with wide windows: each one's byte count when it was last active, and the time of that.
#[derive(Debug, Default)]
pub struct WideWindowTasks(BTreeMap<TaskId, (u64, Instant)>);

impl WideWindowTasks {
    /// Records an eligible task's total traffic. True, once, when it becomes wide.
    pub fn carried(&mut self, task: TaskId, bytes: u64, now: Instant) -> bool {
        let before = self.0.get(&task).map(|(bytes, _)| *bytes);
        let flowing = || self.0.values().filter(|(_, seen)| now < *seen + IDLE).count();
        let flows = bytes >= before.unwrap_or(0) + WIDE_FROM && (before.is_some() || flowing() < FLOWING_MAX);
        flows && self.0.insert(task, (bytes, now)).is_none()
    }

    /// Forgets a task that is gone.
    pub fn remove(&mut self, task: TaskId) {
        self.0.remove(&task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_become_wide_and_more_when_these_end_or_fall_idle() {
        let (mut wide, now) = (WideWindowTasks::default(), Instant::now());
        let task = |index| TaskId { index, ..TaskId::default() };
        let granted = |wide: &mut WideWindowTasks, now| -> Vec<u32> {
            (1..20).filter(|index| wide.carried(task(*index), WIDE_FROM, now)).collect()
        };
        assert!(!wide.carried(task(0), WIDE_FROM - 1, now) && wide.carried(task(0), WIDE_FROM, now));
        assert_eq!(granted(&mut wide, now), [1, 2, 3]);
        wide.remove(task(0));
        assert_eq!(granted(&mut wide, now), [4]);
        assert!(!wide.carried(task(1), 2 * WIDE_FROM, now + IDLE));
        assert_eq!(granted(&mut wide, now + IDLE), [5, 6, 7]);
    }
}
