//! Reachability between the endpoints of a simulated network.
//!
//! Invariant: a hop that stays blocked beyond the silence timeout is reported once, by `next_timed_out`.

use base::time::Time;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// One direction between two endpoints: (from, to).
type Hop = (SocketAddr, SocketAddr);

/// The route from one endpoint to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    pub from: SocketAddr,
    /// The relay, if any.
    pub relay: Option<SocketAddr>,
    pub to: SocketAddr,
}

impl Path {
    /// The reverse path.
    pub fn back(self) -> Path {
        Path { from: self.to, to: self.from, ..self }
    }

    /// The path's hops.
    pub fn hops(self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
        let first = (self.from, self.relay.unwrap_or(self.to));
        std::iter::once(first).chain(self.relay.map(|by| (by, self.to)))
    }
}

/// The blocked hops and powered-off machines.
#[derive(Default)]
pub struct Reachability {
    /// Blocked hops, and since when.
    closed: BTreeMap<Hop, Time>,
    /// Endpoints whose machine is off, and since when.
    powered_off: BTreeMap<SocketAddr, Time>,
    /// When the links over each blocked hop time out.
    timeouts: BTreeMap<Hop, Time>,
}

impl Reachability {
    /// True if data sent on this path arrives.
    pub fn is_open(&self, path: Path) -> bool {
        self.closed_since(path).is_none()
    }

    /// Since when the path has been blocked; `None` if it is open.
    pub fn closed_since(&self, path: Path) -> Option<Time> {
        let closed = path.hops().filter_map(|way| self.closed.get(&way));
        let dark = path.hops().flat_map(|(from, to)| [from, to]).filter_map(|end| self.powered_off.get(&end));
        closed.chain(dark).min().copied()
    }

    /// Opens or blocks a hop; its links time out at `until`.
    pub fn set(&mut self, from: SocketAddr, to: SocketAddr, is_open: bool, now: Time, until: Time) {
        let path = (from, to);
        if is_open {
            self.closed.remove(&path);
            self.timeouts.remove(&path);
        } else if self.closed.insert(path, now).is_none() {
            self.timeouts.entry(path).or_insert(until);
        }
    }

    /// Switches an endpoint's machine on or off; the links of others to it time out at `until`.
    pub fn set_power(
        &mut self,
        address: SocketAddr,
        is_on: bool,
        others: Vec<SocketAddr>,
        now: Time,
        until: Time,
    ) {
        if is_on {
            self.powered_off.remove(&address);
            self.timeouts.retain(|path, _| path.0 != address || self.closed.contains_key(path));
        } else if self.powered_off.insert(address, now).is_none() {
            self.timeouts.extend(others.into_iter().map(|other| ((address, other), until)));
        }
    }

    /// When the next hop times out.
    pub fn next(&self) -> Option<Time> {
        self.timeouts.values().min().copied()
    }

    /// Removes and returns a hop that has timed out.
    pub fn next_timed_out(&mut self, now: Time) -> Option<Hop> {
        let path = self.timeouts.iter().find(|(_, until)| **until <= now).map(|(path, _)| *path)?;
        self.timeouts.remove(&path);
        Some(path)
    }
}
