//! Message delivery: datagrams suffer all network faults, while fabric messages can also be relayed by another node.

use super::{MS, World};
use crate::sim::machine::Machine;
use std::time::Duration;

impl World {
    pub(super) fn delay(&mut self) -> Duration {
        self.network_faults.delay(&mut self.prng)
    }

    /// The delay of each copy of a fabric message. Across a cut link another node relays it, once the cut is detected.
    pub(super) fn arrivals(&mut self, from: u32, to: u32) -> Vec<Duration> {
        let Some(since) = self.cuts.since(from, to) else {
            return (0..self.copies(from, to)).map(|_| self.delay()).collect();
        };
        let passes = |(&by, machine): (&u32, &Machine)| {
            let reached = |end| by != end && self.cuts.since(by, end).is_none();
            machine.daemon.is_some() && reached(from) && reached(to)
        };
        if !self.machines.iter().any(passes) {
            return Vec::new();
        }
        vec![(since + MS * 350).since(self.now) + self.delay() + self.delay()]
    }

    /// Draws how many copies of a datagram arrive.
    pub(super) fn copies(&mut self, from: u32, to: u32) -> u32 {
        self.network_faults.copies(&self.cuts, &mut self.prng, from, to)
    }
}
