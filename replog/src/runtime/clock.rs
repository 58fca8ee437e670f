//! The runtime's only source of time.

use base::Time;
use rustix::time::{ClockId, clock_gettime};

/// Time since boot, never 0. It includes suspend, so that a leader that resumes sees its lease as expired.
pub(super) fn now() -> Time {
    let time = clock_gettime(ClockId::Boottime);
    let (seconds, nanos) =
        (u64::try_from(time.tv_sec).unwrap_or(0), u64::try_from(time.tv_nsec).unwrap_or(0));
    Time(seconds.saturating_mul(1_000_000_000).saturating_add(nanos)).max(Time(1))
}
