//! Tracks which process an open `/proc/PID` refers to.
//!
//! killall(1) opens each process's directory, may prompt the user, and then signals through the descriptor. Natively that reaches
//! the process that had the pid at open time, even if the pid was reused. So each open is recorded with a time that identifies
//! the process.

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;

/// Most records; beyond that all are dropped, and the pid alone identifies the process.
const HELD_MAX: usize = 65_536;
/// The unit of start times (`USER_HZ`).
const TICKS_PER_SECOND: u64 = 100;

/// Distinguishes processes that had the same pid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartTime {
    /// The process with this start time.
    Exactly(u64),
    /// A local process that started no later than this.
    AtMost(u64),
}

/// The opened directories, keyed by opener and pid.
#[derive(Debug, Default)]
pub(crate) struct OpenProcDirs(Mutex<HashMap<(u32, u32), StartTime>>);

impl OpenProcDirs {
    /// Records that `opener` opened the directory of the process with `start_time`; 0: of the current local one.
    pub(crate) fn note(&self, opener: u32, pid: u32, start_time: u64) {
        let incarnation =
            if start_time == 0 { StartTime::AtMost(now()) } else { StartTime::Exactly(start_time) };
        let mut held = self.0.lock();
        if held.len() >= HELD_MAX {
            held.clear();
        }
        held.insert((opener, pid), incarnation);
    }

    /// The process that `opener` opened as `pid`; `None` if the record was dropped.
    pub(super) fn find(&self, opener: u32, pid: u32) -> Option<StartTime> {
        self.0.lock().get(&(opener, pid)).copied()
    }
}

/// The current time in the unit of start times.
fn now() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * TICKS_PER_SECOND + now.tv_nsec as u64 * TICKS_PER_SECOND / 1_000_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_opening_counts() {
        let held = OpenProcDirs::default();
        held.note(7, 9, 100);
        held.note(7, 9, 200);
        held.note(8, 9, 0);
        assert_eq!((held.find(7, 9), held.find(9, 9)), (Some(StartTime::Exactly(200)), None));
        let own = crate::init::Procfs::new(std::sync::Arc::new(std::fs::File::open("/proc").unwrap().into()));
        let began = own.stat(std::process::id()).unwrap().start_time;
        assert!(
            matches!(held.find(8, 9), Some(StartTime::AtMost(now)) if began <= now && now < began + 100 * TICKS_PER_SECOND)
        );
    }
}
