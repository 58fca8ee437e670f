//! The clock of a simulated machine.

use base::{Prng, Time};

/// A clock with a random offset and drift.
#[derive(Clone, Copy, Debug)]
pub struct DriftingClock {
    offset: u64,
    ppm: i64,
}

impl DriftingClock {
    /// Draws the offset, and a drift of up to 2% either way.
    pub fn new(prng: &mut Prng) -> DriftingClock {
        DriftingClock { offset: 1 + prng.below(1 << 40), ppm: prng.below(40_001) as i64 - 20_000 }
    }

    /// The clock's reading at a simulation time.
    pub fn local_time(self, at: Time) -> Time {
        let drifted = i128::from(at.0) * i128::from(1_000_000 + self.ppm) / 1_000_000;
        Time(self.offset + drifted as u64)
    }

    /// The simulation time at, or just after, which the clock has this reading.
    pub fn global_time(self, shown: Time) -> Time {
        let passed = i128::from(shown.0.saturating_sub(self.offset));
        Time((passed * 1_000_000 / i128::from(1_000_000 + self.ppm)) as u64 + 1_000)
    }
}
