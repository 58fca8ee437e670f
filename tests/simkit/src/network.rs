//! The simulated network: delay, loss, duplication and partitions.

use base::{Prng, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The network's delay, loss and duplication.
#[derive(Clone, Copy, Debug)]
pub struct NetworkFaults {
    /// The maximum delay in microseconds.
    pub delay_us_max: u64,
    /// The messages and datagrams lost, per thousand.
    pub lost_per_mille: u64,
    /// The messages and datagrams duplicated, per thousand.
    pub duplicated_per_mille: u64,
}

impl Default for NetworkFaults {
    fn default() -> NetworkFaults {
        NetworkFaults { delay_us_max: 2_000, lost_per_mille: 0, duplicated_per_mille: 0 }
    }
}

impl NetworkFaults {
    /// Draws the delay of the next message.
    pub fn delay(&self, prng: &mut Prng) -> Duration {
        Duration::from_micros(50 + prng.below(self.delay_us_max))
    }

    /// Draws how many copies of a message arrive.
    pub fn copies(&self, cuts: &CutLinks, prng: &mut Prng, from: u32, to: u32) -> u32 {
        let strikes = |per_mille: u64, prng: &mut Prng| per_mille > 0 && prng.below(1_000) < per_mille;
        if !cuts.connects(from, to) || strikes(self.lost_per_mille, prng) {
            return 0;
        }
        1 + u32::from(strikes(self.duplicated_per_mille, prng))
    }
}

/// The directed links that silently drop all packets.
#[derive(Default)]
pub struct CutLinks(BTreeMap<(u32, u32), Time>);

impl CutLinks {
    /// Cuts or heals the link from one node to another.
    pub fn set_direction(&mut self, from: u32, to: u32, cut: bool, now: Time) {
        if cut {
            self.0.entry((from, to)).or_insert(now);
        } else {
            self.0.remove(&(from, to));
        }
    }

    /// Heals all links.
    pub fn heal(&mut self) {
        self.0.clear();
    }

    /// Whether packets pass in this direction.
    pub fn connects(&self, from: u32, to: u32) -> bool {
        !self.0.contains_key(&(from, to))
    }

    /// Since when the link between two nodes has been cut in at least one direction.
    pub fn since(&self, one: u32, other: u32) -> Option<Time> {
        [(one, other), (other, one)].iter().filter_map(|way| self.0.get(way)).min().copied()
    }
}

/// The directed links that drop large packets. A connection that has lost one delivers nothing until TCP times out.
#[derive(Default)]
pub struct BlackHoles {
    /// The affected links, as (sender, receiver).
    pub links: BTreeSet<(u32, u32)>,
    /// When each stalled connection times out, keyed by the node that opened the connection, its peer, and the sending end.
    blocked: BTreeMap<(u32, u32, u32), Time>,
}

impl BlackHoles {
    const MTU: usize = 1_400;
    const TCP_TIMEOUT: Duration = Duration::from_secs(10);

    /// Whether a message passes; a reply uses the connection of its request.
    pub fn passes(&mut self, now: Time, (from, to): (u32, u32), is_reply: bool, bytes: usize) -> bool {
        if !self.links.contains(&(from, to)) {
            return true;
        }
        let connection = if is_reply { (to, from, from) } else { (from, to, from) };
        let until = self.blocked.entry(connection).or_default();
        if *until <= now && bytes > Self::MTU {
            *until = now + Self::TCP_TIMEOUT;
        }
        *until <= now
    }
}
