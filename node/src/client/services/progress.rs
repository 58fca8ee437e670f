//! Paces the waits for services.

use super::nodes;
use crate::client::jobs::printable;
use crate::note;
use keepalive::wire::ServiceStatus;
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Progress is printed once a wait has lasted this long.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// Added to the services' own timeouts before a node stops waiting for them.
const SLACK: Duration = Duration::from_secs(15);

/// Paces a wait, and says what it is for.
pub struct Progress {
    start: Instant,
    line: String,
    changed: Instant,
    is_printed: bool,
}

impl Progress {
    pub fn new() -> Progress {
        Progress { start: Instant::now(), line: String::new(), changed: Instant::now(), is_printed: false }
    }

    pub fn pause(&mut self, awaited: &ServiceStatus) {
        let line = summary(awaited);
        if line != self.line {
            (self.line, self.changed, self.is_printed) = (line, Instant::now(), false);
        }
        if self.start.elapsed() >= QUIET_TIME && !std::mem::replace(&mut self.is_printed, true) {
            note!("{}", self.line);
        }
        #[expect(clippy::disallowed_methods, reason = "the command polls its daemon")]
        std::thread::sleep((self.start.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX));
    }

    /// True if nothing has happened for longer than any of these services may take to stop.
    pub fn is_overdue(&self, services: &[ServiceStatus]) -> bool {
        let definitions = services.iter().filter_map(|service| service.definition.as_ref());
        let longest = definitions.map(|definition| definition.program.stop_timeout_ms).max().unwrap_or(0);
        self.changed.elapsed() > Duration::from_millis(longest) + SLACK
    }
}

pub fn summary(service: &ServiceStatus) -> String {
    let (name, state) = (&service.name, service.state().name());
    match service.reason.as_str() {
        "" => format!("{name} is {state} on {}", nodes(service).join(", ")),
        reason => format!("{name} is {state}: {}", printable(reason)),
    }
}
