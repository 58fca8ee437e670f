//! The timeouts that the user has chosen for a cluster.

use crate::Error;
use clap::Args;
use membership::Timeouts;
use serde::{Deserialize, Serialize};

/// Timeouts named on the command line, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
pub struct TimeoutFlags {
    /// Declare a silent node DOWN after this time, 600ms to 5m [initially 15s; in a local cluster 600ms].
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    failure_timeout: Option<u32>,
    /// Freeze a node's processes after this time without quorum; at most 2/3 of the failure timeout [initially 3s; in a local cluster 400ms].
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    lease: Option<u32>,
    /// Fail file I/O that has waited this long; longer than the failure timeout, or 0 for no limit [initially 0].
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    io_timeout: Option<u32>,
}

impl TimeoutFlags {
    /// `base` with the timeouts from the command line applied. Without `--lease`, the lease shrinks to fit a shorter failure timeout.
    pub(crate) fn over(self, base: Timeouts) -> Result<Timeouts, Error> {
        let failure_ms = self.failure_timeout.unwrap_or(base.failure_ms);
        let fitting_lease_ms = (failure_ms.saturating_mul(2) / 3).max(Timeouts::FAST.lease_ms);
        let timeouts = Timeouts::new(
            self.lease.unwrap_or(base.lease_ms.min(fitting_lease_ms)),
            failure_ms,
            self.io_timeout.unwrap_or(base.io_ms),
        );
        timeouts.check().map(|()| timeouts).map_err(|error| Error::Config(error.to_string()))
    }
}

fn milliseconds(text: &str) -> Result<u32, String> {
    let time = humantime::parse_duration(text)
        .map_err(|_| "a time with its unit is needed, such as 600ms or 15s")?;
    u32::try_from(time.as_nanos().div_ceil(1_000_000)).map_err(|_| "the longest time is 49 days".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit_unless_they_are_zero() {
        assert_eq!(
            ["600ms", "1.5s", "2m", "0", "1ns"].map(milliseconds),
            [600, 1_500, 120_000, 0, 1].map(Ok)
        );
        assert!(["15", "", "-1s", "50d"].iter().all(|text| milliseconds(text).is_err()));
    }
}
