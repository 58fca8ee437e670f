//! Reachability between the endpoints of a simulated network.
//!
//! Invariant: a hop that stays blocked beyond the silence timeout is reported once, by `next_timed_out`.

use base::time::Time;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// One direction between two endpoints: (from, to).
type Way = (SocketAddr, SocketAddr);

/// The route from one endpoint to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    pub from: SocketAddr,
    /// The relay, if any.
    pub by: Option<SocketAddr>,
    pub to: SocketAddr,
}

impl Path {
    /// The reverse path.
    pub fn back(self) -> Path {
        Path { from: self.to, to: self.from, ..self }
    }

    /// The path's hops.
    pub fn ways(self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
        let first = (self.from, self.by.unwrap_or(self.to));
        std::iter::once(first).chain(self.by.map(|by| (by, self.to)))
    }
}

/// The blocked hops and powered-off machines.
#[derive(Default)]
pub struct Ways {
    /// Blocked hops, and since when.
    closed: BTreeMap<Way, Time>,
    /// Endpoints whose machine is off, and since when.
    dark: BTreeMap<SocketAddr, Time>,
    /// When the links over each blocked hop time out.
    patience: BTreeMap<Way, Time>,
}

impl Ways {
    /// True if data sent on this path arrives.
    pub fn carry(&self, path: Path) -> bool {
        self.closed_since(path).is_none()
    }

    /// Since when the path has been blocked; `None` if it is open.
    pub fn closed_since(&self, path: Path) -> Option<Time> {
        let closed = path.ways().filter_map(|way| self.closed.get(&way));
        let dark = path.ways().flat_map(|(from, to)| [from, to]).filter_map(|end| self.dark.get(&end));
        closed.chain(dark).min().copied()
    }

    /// Opens or blocks a hop; its links time out at `until`.
    pub fn set(&mut self, from: SocketAddr, to: SocketAddr, is_open: bool, now: Time, until: Time) {
        let way = (from, to);
        if is_open {
            self.closed.remove(&way);
            self.patience.remove(&way);
        } else if self.closed.insert(way, now).is_none() {
            self.patience.entry(way).or_insert(until);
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
            self.dark.remove(&address);
            self.patience.retain(|way, _| way.0 != address || self.closed.contains_key(way));
        } else if self.dark.insert(address, now).is_none() {
            self.patience.extend(others.into_iter().map(|other| ((address, other), until)));
        }
    }

    /// When the next hop times out.
    pub fn next(&self) -> Option<Time> {
        self.patience.values().min().copied()
    }

    /// Removes and returns a hop that has timed out.
    pub fn given_up(&mut self, now: Time) -> Option<Way> {
        let way = self.patience.iter().find(|(_, until)| **until <= now).map(|(way, _)| *way)?;
        self.patience.remove(&way);
        Some(way)
    }
}
