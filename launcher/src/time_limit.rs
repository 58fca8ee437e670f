//! How much time a batch job has left. The queue's daemon keeps two files for that: one with a limit that the operator
//! has raised, in seconds, and one beside it with the job's [`Suspensions`].

use rustix::time::{ClockId, clock_gettime};
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The name of the file that holds a job's [`Suspensions`].
pub const SUSPENSIONS_FILE: &str = "suspensions";
/// The time left to a suspended job is never given as less, so that whoever waits for it does not spin.
const LEFT_MIN: Duration = Duration::from_millis(200);

/// The time for which the scheduler has suspended a job, in milliseconds of the host's monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Suspensions {
    /// The sum of the suspensions that have ended.
    ended: u64,
    /// The beginning of the present one.
    since: Option<u64>,
}

fn now() -> u64 {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default().as_millis() as u64
}

impl Suspensions {
    /// A job without the file has never been suspended.
    pub fn read(path: &Path) -> Suspensions {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let mut numbers = text.split(' ').map_while(|word| word.parse().ok());
        Suspensions { ended: numbers.next().unwrap_or(0), since: numbers.next() }
    }

    /// Begins or ends a suspension, unless that has been done.
    pub fn with_state(self, is_suspended: bool) -> Suspensions {
        match is_suspended {
            true => Suspensions { since: self.since.or(Some(now())), ..self },
            false => Suspensions { ended: self.total(), since: None },
        }
    }

    fn total(self) -> u64 {
        self.ended + self.since.map_or(0, |since| now().saturating_sub(since))
    }
}

impl fmt::Display for Suspensions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ended)?;
        self.since.map_or(Ok(()), |since| write!(f, " {since}"))
    }
}

/// A job's time limit and its use at one moment.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimit {
    /// The limit that is in force.
    pub limit: Duration,
    used: Duration,
    is_suspended: bool,
}

impl TimeLimit {
    /// For a job that began at `start` with the limit `first`. `raised` is the path of the file for a raised limit.
    pub fn read(first: Duration, start: Instant, raised: Option<&Path>) -> TimeLimit {
        let seconds = raised.and_then(|path| std::fs::read_to_string(path).ok()?.parse().ok());
        let suspensions =
            raised.map(|path| Suspensions::read(&path.with_file_name(SUSPENSIONS_FILE))).unwrap_or_default();
        TimeLimit {
            limit: first.max(Duration::from_secs(seconds.unwrap_or(0))),
            used: start.elapsed().saturating_sub(Duration::from_millis(suspensions.total())),
            is_suspended: suspensions.since.is_some(),
        }
    }

    /// True if the job has used all of its time.
    pub fn is_used_up(&self) -> bool {
        self.used >= self.limit
    }

    /// How long to wait until only `margin` is left. It is never zero for a suspended job.
    pub fn until(&self, margin: Duration) -> Duration {
        let left = self.limit.saturating_sub(margin.saturating_add(self.used));
        if self.is_suspended { left.max(LEFT_MIN) } else { left }
    }
}
