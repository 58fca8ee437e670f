//! Membership's only source of time.

use base::Time;
use rustix::time::{ClockId, clock_gettime};
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

/// A node's clock: the machine's, or a simulated one. Clones share it.
#[derive(Clone, Default)]
pub struct Clock {
    simulated: Option<Arc<dyn Fn() -> Time + Send + Sync>>,
}

impl Clock {
    /// A simulated clock, which must never return 0.
    pub fn simulated(shows: impl Fn() -> Time + Send + Sync + 'static) -> Clock {
        Clock { simulated: Some(Arc::new(shows)) }
    }

    /// The current time.
    pub fn now(&self) -> Time {
        self.simulated.as_ref().map_or_else(now, |shows| shows())
    }

    /// The wall clock in milliseconds since 1970, for timestamps only.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.simulated.as_ref().map_or_else(wall_ms, |shows| shows().0 / 1_000_000)
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.simulated.is_some() { "simulated" } else { "the machine's" })
    }
}

/// Time since boot. It includes suspend, so that a node that resumes sees its lease as expired. Never 0, so that a [`Time`] of 0
/// precedes every reading.
pub fn now() -> Time {
    let time = clock_gettime(ClockId::Boottime);
    let (seconds, nanos) =
        (u64::try_from(time.tv_sec).unwrap_or(0), u64::try_from(time.tv_nsec).unwrap_or(0));
    Time(seconds.saturating_mul(1_000_000_000).saturating_add(nanos)).max(Time(1))
}

/// The wall clock in milliseconds since 1970, for timestamps only.
pub(crate) fn wall_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
