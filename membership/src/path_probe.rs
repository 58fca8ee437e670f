//! Path probes: the master's check that it can exchange large packets with a node.
//!
//! Heartbeats are small and go one way. They still arrive from a node that receives nothing, or over a path that drops packets of
//! the interface's MTU. So the master periodically pads its message, and the node pads its reply. Both use the fabric, which
//! routes around a single bad link.

use base::Time;
use bytes::Bytes;
use std::time::Duration;

/// The padding of a probe, which is larger than a jumbo frame.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 10_000]);
/// The retry interval for a node that gets no other message from the master.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The probe state of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathProbe {
    passed: Option<Time>,
    /// When the current probe was last sent; `None` if no probe is pending.
    sent: Option<Time>,
    failing_for: Duration,
}

impl PathProbe {
    pub fn is_pending(&self) -> bool {
        self.sent.is_some()
    }

    /// Whether the last probe, if any, passed at least `interval` ago.
    pub fn is_due(&self, now: Time, interval: Duration) -> bool {
        self.passed.is_none_or(|passed| now.since(passed) >= interval)
    }

    pub fn wants_retry(&self, now: Time) -> bool {
        self.sent.is_some_and(|sent| now.since(sent) >= RETRY_INTERVAL)
    }

    /// Records an attempt to probe. Only part of a long gap since the last attempt counts as failure, because the master caused it.
    pub fn send(&mut self, now: Time) {
        let pause = self.sent.replace(now).map_or(Duration::ZERO, |last| now.since(last));
        self.failing_for += pause.min(RETRY_INTERVAL * 3 / 2);
    }

    pub fn pass(&mut self, now: Time) {
        *self = PathProbe { passed: Some(now), ..PathProbe::default() };
    }

    /// When the last probe passed.
    pub fn passed(&self) -> Option<Time> {
        self.passed
    }

    pub fn failing_for(&self) -> Duration {
        self.failing_for
    }
}
