//! The cluster's lease, failure timeout and I/O timeout, as stored in the membership view.
//!
//! The protocol runs on the short times of [`Timings`](crate::Timings), so elections and STALLED stay quick. These settings
//! add to them: every lease is extended, and every verdict of DOWN is delayed by at least 1.5 times as much.

use std::time::Duration;

const LEASE_MIN_MS: u32 = 400;
const FAILURE_MIN_MS: u32 = 600;
const FAILURE_MAX_MS: u32 = 300_000;

/// The settings, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Timeouts {
    /// How long a node's processes keep running without contact with a quorum.
    #[prost(uint32, tag = "1")]
    pub lease_ms: u32,
    /// How long a node may be silent before it is declared DOWN.
    #[prost(uint32, tag = "2")]
    pub failure_ms: u32,
    /// How long file I/O waits for a server; 0: without limit.
    #[prost(uint32, tag = "3")]
    pub io_ms: u32,
    /// The longest lease that was set before: a new master cannot know that all such leases have expired.
    #[prost(uint32, tag = "4")]
    former_lease_ms: u32,
}

/// A relation between the timeouts that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeoutsError {
    /// The lease is too short.
    #[error("the lease must be at least {LEASE_MIN_MS}ms")]
    ShortLease,
    /// The failure timeout is below this minimum.
    #[error(
        "the failure timeout must be at least 1.5 times the lease ({0:?}), so that a node stops before it is declared DOWN"
    )]
    ShortFailure(Duration),
    /// The failure timeout is too long.
    #[error("the failure timeout must be at most {:?}", ms(FAILURE_MAX_MS))]
    LongFailure,
    /// The I/O timeout does not exceed this failure timeout.
    #[error("the I/O timeout must be longer than the failure timeout ({0:?}), or 0 to wait without limit")]
    ShortIo(Duration),
}

fn ms(count: u32) -> Duration {
    Duration::from_millis(count.into())
}

impl Timeouts {
    /// Sub-second detection: for local clusters, and for tables that hold no setting.
    pub const FAST: Timeouts = Timeouts::new(LEASE_MIN_MS, FAILURE_MIN_MS, 0);
    /// For real machines: rides out an outage of 10 s and the reconnection after it.
    pub const TOLERANT: Timeouts = Timeouts::new(3_000, 15_000, 0);

    /// Creates the settings without checking them.
    pub const fn new(lease_ms: u32, failure_ms: u32, io_ms: u32) -> Timeouts {
        Timeouts { lease_ms, failure_ms, io_ms, former_lease_ms: 0 }
    }

    /// Checks the required relations between the timeouts.
    ///
    /// # Errors
    /// The first relation that does not hold.
    pub fn check(&self) -> Result<(), TimeoutsError> {
        let (failure, least) = (ms(self.failure_ms), ms(self.lease_ms) * 3 / 2);
        if self.lease_ms < LEASE_MIN_MS {
            Err(TimeoutsError::ShortLease)
        } else if failure < least {
            Err(TimeoutsError::ShortFailure(least))
        } else if self.failure_ms > FAILURE_MAX_MS {
            Err(TimeoutsError::LongFailure)
        } else if self.io().is_some_and(|io| io <= failure) {
            Err(TimeoutsError::ShortIo(failure))
        } else {
            Ok(())
        }
    }

    /// How long file I/O waits for a server; `None`: without limit.
    pub fn io(&self) -> Option<Duration> {
        (self.io_ms > 0).then(|| ms(self.io_ms))
    }

    /// These settings as stored when they replace `old`, whose longest lease they remember.
    pub(crate) fn replacing(self, old: Timeouts) -> Timeouts {
        Timeouts { former_lease_ms: old.former_lease_ms.max(old.lease_ms), ..self }
    }

    /// The interval at which eight heartbeats fit into the lease, and so at least twelve into the failure timeout.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        ms(self.lease_ms) / 8
    }

    /// The interval between two path probes of a node.
    pub(crate) fn probe_interval(&self) -> Duration {
        (ms(self.failure_ms) / 4).max(Duration::from_secs(2))
    }

    /// The time added to each protocol lease, so that it lasts `lease_ms`.
    pub(crate) fn lease_extension(&self) -> Duration {
        ms(self.lease_ms.saturating_sub(LEASE_MIN_MS))
    }

    /// The time added to the silence after which a node is DOWN.
    pub(crate) fn grace(&self) -> Duration {
        ms(self.failure_ms.saturating_sub(FAILURE_MIN_MS))
    }

    /// The largest `lease_extension` under these or any earlier settings, plus a margin for clock drift.
    pub(crate) fn longest_extension(&self) -> Duration {
        ms(self.lease_ms.max(self.former_lease_ms).saturating_sub(LEASE_MIN_MS)) * 3 / 2
    }
}

impl std::fmt::Display for Timeouts {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let io = self.io().map_or("none".into(), |io| format!("{io:?}"));
        write!(
            out,
            "lease {:?}, failure timeout {:?}, I/O timeout {io}",
            ms(self.lease_ms),
            ms(self.failure_ms)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minima_are_the_protocols_own_times() {
        let timings = crate::Timings::default();
        assert_eq!((timings.lease, timings.down_after), (ms(LEASE_MIN_MS), ms(FAILURE_MIN_MS)));
    }

    #[test]
    fn relations_are_checked() {
        for good in [Timeouts::FAST, Timeouts::TOLERANT, Timeouts::new(2_000, 3_000, 3_001)] {
            assert_eq!(good.check(), Ok(()));
        }
        assert_eq!(Timeouts::new(399, 600, 0).check(), Err(TimeoutsError::ShortLease));
        assert_eq!(Timeouts::new(2_000, 2_999, 0).check(), Err(TimeoutsError::ShortFailure(ms(3_000))));
        assert_eq!(Timeouts::new(400, 300_001, 0).check(), Err(TimeoutsError::LongFailure));
        assert_eq!(Timeouts::new(400, 600, 600).check(), Err(TimeoutsError::ShortIo(ms(600))));
    }
}
