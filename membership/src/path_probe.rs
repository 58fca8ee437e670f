//! The master's proof that it can exchange large packets with a node.
//!
//! Heartbeats are small and go one way. They arrive from a node that receives nothing, and over a path that drops packets of
//! the interface's MTU. So now and then the master pads its message, and the node its reply. Both travel on the fabric, which
//! goes round a single bad link.

use base::Time;
use bytes::Bytes;
use std::time::Duration;

/// More than a jumbo frame.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 10_000]);
/// Between two attempts, where no other message goes to the node.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The probes of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathProbe {
    passed: Option<Time>,
    /// The last attempt since then.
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

    /// A long pause between two attempts is the master's fault, and does not count in full.
    pub fn send(&mut self, now: Time) {
        let pause = self.sent.replace(now).map_or(Duration::ZERO, |last| now.since(last));
        self.failing_for += pause.min(RETRY_INTERVAL * 3 / 2);
    }

    pub fn pass(&mut self, now: Time) {
        *self = PathProbe { passed: Some(now), ..PathProbe::default() };
    }

    /// When the last one passed.
    pub fn passed(&self) -> Option<Time> {
        self.passed
    }

    pub fn failing_for(&self) -> Duration {
        self.failing_for
    }
}
