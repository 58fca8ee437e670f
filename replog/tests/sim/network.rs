//! The simulated network: delay, loss, duplication and partitions.

use base::Prng;
use std::collections::BTreeSet;

/// The network's current faults.
#[derive(Clone, Debug)]
pub struct NetworkConditions {
    /// The maximum delay in microseconds. Messages may be reordered.
    pub delay_us_max: u64,
    pub lost_per_mille: u64,
    pub duplicated_per_mille: u64,
    /// Directed links that silently drop all messages.
    pub cut: BTreeSet<(u32, u32)>,
}

impl Default for NetworkConditions {
    fn default() -> NetworkConditions {
        NetworkConditions {
            delay_us_max: 1_000,
            lost_per_mille: 0,
            duplicated_per_mille: 0,
            cut: BTreeSet::new(),
        }
    }
}

impl NetworkConditions {
    /// The delay, in nanoseconds, of each delivered copy of a message: none, one or two.
    pub fn delivery_delays(&self, prng: &mut Prng, from: u32, to: u32) -> Vec<u64> {
        if self.cut.contains(&(from, to)) || prng.below(1_000) < self.lost_per_mille {
            return Vec::new();
        }
        let copies = 1 + usize::from(prng.below(1_000) < self.duplicated_per_mille);
        (0..copies).map(|_| 20_000 + prng.below(self.delay_us_max * 1_000)).collect()
    }

    pub fn isolate(&mut self, one: u32, all: &[u32]) {
        all.iter()
            .filter(|&&other| other != one)
            .for_each(|&other| self.cut.extend([(one, other), (other, one)]));
    }
}
