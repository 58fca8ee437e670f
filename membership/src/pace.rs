//! How much a cluster in observer mode slows down under a long lease.
//!
//! An older `ssid` would suspect nodes that send fewer heartbeats, so the cluster slows down only while it has none. A daemon shows
//! that it is not one by a mark in its run id: older voters would drop a new field from their copy of the table.

use crate::wire::View;

/// The upper bits of a marked run id. The other 40 are random.
const MARK: u64 = 0x5c_a1e1;
const RANDOM_BITS: u32 = 40;
/// Each whole step of the lease adds one to the factor, so that two rounds take about a quarter of the lease.
const LEASE_STEP_MS: u32 = 3_000;
const SLOWDOWN_MAX: u32 = 8;

/// The id of a run of this version's `ssid`.
pub(crate) fn marked_run(random: u64) -> u64 {
    MARK << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
}

impl View {
    /// True if every live `ssid` knows the protocols that save messages in large clusters.
    pub fn supports_scaling(&self) -> bool {
        self.lives().all(|(_, _, run)| run >> RANDOM_BITS == MARK)
    }

    /// The factor on the intervals of observer mode.
    pub(crate) fn slowdown(&self) -> u32 {
        match self.is_watched() && self.supports_scaling() {
            true => (1 + self.timeouts().lease_ms / LEASE_STEP_MS).min(SLOWDOWN_MAX),
            false => 1,
        }
    }
}
