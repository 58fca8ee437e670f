//! The frames and events in flight in a simulated network, and their arrival times.

use super::reachability::{Path, Reachability};
use crate::provider::Frame;
use crate::setup::{OpenReply, OpenRequest};
use crate::{ClusterKey, Peer};
use base::prng::Prng;
use base::time::Time;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

/// The latency and fault parameters of a simulated network.
#[derive(Clone, Debug)]
pub struct FaultSettings {
    /// A frame's minimum latency.
    pub latency_min: Duration,
    /// A frame's maximum latency, excluding transmission time. Frames of one link still arrive in order.
    pub latency_max: Duration,
    /// Bytes per second and link.
    pub bytes_per_second: u64,
    /// A link breaks at one in this many frames, losing the frames in flight; 0: never.
    pub cut_one_in: u64,
    /// A link whose path is blocked breaks after this long.
    pub silence: Duration,
}

impl Default for FaultSettings {
    fn default() -> FaultSettings {
        FaultSettings {
            latency_min: Duration::from_micros(5),
            latency_max: Duration::from_micros(20),
            bytes_per_second: 10_000_000_000,
            cut_one_in: 0,
            silence: Duration::from_secs(10),
        }
    }
}

/// An event for the endpoint at some address.
#[derive(Debug)]
pub enum SimEvent {
    /// A connection request, for this endpoint or to be relayed by it.
    Dialled {
        path: Path,
        /// The dialling endpoint.
        peer: Peer,
        /// The key that it proves.
        key: ClusterKey,
        /// The dialling endpoint's setup number.
        setup: u64,
        /// The requested link parameters.
        open: OpenRequest,
    },
    /// A dial of this endpoint was accepted.
    Welcomed {
        /// This endpoint's setup number.
        setup: u64,
        /// The accepting endpoint.
        peer: Peer,
        welcome: OpenReply,
        /// This endpoint's end of the new connection.
        end: ConnectionEnd,
    },
    /// A dial of this endpoint found no listener.
    Refused {
        /// This endpoint's setup number.
        setup: u64,
    },
    /// A connection has frames, has room again, or has closed.
    Frames { end: ConnectionEnd },
}

/// Limit of bytes in flight in one direction; the last frame may exceed it.
const ROOM_BYTES: usize = 256 << 10;

/// One end of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionEnd {
    /// The connection's id.
    pub connection: u64,
    /// True for the end that dialled.
    pub dialled: bool,
}

impl ConnectionEnd {
    fn other(self) -> ConnectionEnd {
        ConnectionEnd { dialled: !self.dialled, ..self }
    }
}

/// One direction of a connection: the frames in flight to one end.
struct Pipe {
    /// The route from the sender to the receiver.
    path: Path,
    /// Arrival time, frame and size.
    frames: VecDeque<(Time, Frame, usize)>,
    /// The total size of `frames`.
    bytes: usize,
    /// The sender waits for room.
    full: bool,
    /// The last frame's arrival time, so that none overtakes another.
    last: Time,
    /// The connection is broken.
    cut: bool,
}

/// The simulated network's clock, connections and event queue.
pub struct SimWire {
    now: Time,
    prng: Prng,
    faults: FaultSettings,
    events: BTreeMap<(Time, u64), (SocketAddr, SimEvent)>,
    number: u64,
    connections: u64,
    pipes: BTreeMap<ConnectionEnd, Pipe>,
    reachability: Reachability,
}

impl SimWire {
    pub fn new(seed: u64, faults: FaultSettings) -> SimWire {
        SimWire {
            now: Time(0),
            prng: Prng::new(seed),
            faults,
            events: BTreeMap::new(),
            number: 0,
            connections: 0,
            pipes: BTreeMap::new(),
            reachability: Reachability::default(),
        }
    }

    /// The virtual time.
    pub fn now(&self) -> Time {
        self.now
    }

    pub fn set_faults(&mut self, faults: FaultSettings) {
        self.faults = faults;
    }

    /// A seeded random number for an endpoint.
    pub fn random(&mut self) -> u64 {
        self.prng.next_u64()
    }

    /// The time of the next event.
    pub fn next(&self) -> Option<Time> {
        let arrival = self.events.keys().next().map(|(at, _)| *at);
        [arrival, self.reachability.next()].into_iter().flatten().min()
    }

    /// Advances the clock, and cuts the connections that time out.
    pub fn advance(&mut self, to: Time) {
        self.now = self.now.max(to);
        while let Some((from, to)) = self.reachability.next_timed_out(self.now) {
            self.cut_connections(|path| path.hops().any(|way| way == (from, to)));
        }
    }

    /// Removes and returns the next event, if it is due.
    pub fn due(&mut self) -> Option<(SocketAddr, SimEvent)> {
        let entry = self.events.first_entry()?;
        (entry.key().0 <= self.now).then(|| entry.remove())
    }

    /// Sends a connection request, which is dropped if either direction is blocked.
    pub fn dial(&mut self, path: Path, peer: Peer, key: ClusterKey, setup: u64, open: OpenRequest) {
        if self.reachability.is_open(path) && self.reachability.is_open(path.back()) {
            self.later(path.relay.unwrap_or(path.to), SimEvent::Dialled { path, peer, key, setup, open });
        }
    }

    /// Forwards a connection request from the relay to its destination.
    pub fn forward_dial(&mut self, path: Path, peer: Peer, key: ClusterKey, setup: u64, open: OpenRequest) {
        self.later(path.to, SimEvent::Dialled { path, peer, key, setup, open });
    }

    /// Cuts the connections that this endpoint relays.
    pub fn leave(&mut self, by: SocketAddr) {
        self.cut_connections(|path| path.relay == Some(by));
    }

    /// True if either direction of this connection has been blocked for this long.
    pub fn is_unresponsive(&self, end: ConnectionEnd, timeout: Duration) -> bool {
        let Some(lane) = self.pipes.get(&end.other()) else { return false };
        let closed =
            [lane.path, lane.path.back()].into_iter().filter_map(|path| self.reachability.closed_since(path));
        closed.min().is_some_and(|since| self.now.since(since) >= timeout)
    }

    /// Refuses a connection request for lack of a listener.
    pub fn refuse(&mut self, from: SocketAddr, setup: u64) {
        self.later(from, SimEvent::Refused { setup });
    }

    /// Accepts a connection request, and returns the accepting end of the new connection.
    pub fn welcome(&mut self, path: Path, setup: u64, peer: Peer, welcome: OpenReply) -> ConnectionEnd {
        self.connections += 1;
        let end = ConnectionEnd { connection: self.connections, dialled: false };
        for (end, path) in [(end, path), (end.other(), path.back())] {
            let (frames, last) = (VecDeque::new(), self.now);
            self.pipes.insert(end, Pipe { path, frames, bytes: 0, full: false, last, cut: false });
        }
        self.later(path.from, SimEvent::Welcomed { setup, peer, welcome, end: end.other() });
        end
    }

    /// Sends a frame from one end of a connection to the other.
    pub fn send(&mut self, end: ConnectionEnd, frame: Frame, bytes: usize) {
        let cut = self.faults.cut_one_in > 0 && self.prng.one_in(self.faults.cut_one_in);
        if cut {
            return self.cut_connection(end.connection);
        }
        let delay = self.delay(bytes);
        let Some(lane) = self.pipes.get_mut(&end.other()) else { return };
        let at = (self.now + delay).max(lane.last);
        lane.last = at;
        lane.frames.push_back((at, frame, bytes));
        lane.bytes += bytes;
        let owner = lane.path.to;
        self.arrive(at, owner, SimEvent::Frames { end: end.other() });
    }

    /// The next frame that has arrived at this end.
    ///
    /// # Errors
    /// The connection is cut.
    pub fn receive(&mut self, end: ConnectionEnd) -> Result<Option<Frame>, ()> {
        let Some(lane) = self.pipes.get_mut(&end) else { return Err(()) };
        if lane.cut {
            return Err(());
        }
        if !self.reachability.is_open(lane.path) {
            return Ok(None);
        }
        if lane.frames.front().is_none_or(|(at, ..)| *at > self.now) {
            return Ok(None);
        }
        let Some((_, frame, bytes)) = lane.frames.pop_front() else { return Ok(None) };
        lane.bytes -= bytes;
        if lane.bytes < ROOM_BYTES / 2 && std::mem::take(&mut lane.full) {
            let sender = self.pipes.get(&end.other()).map(|lane| lane.path.to);
            if let Some(sender) = sender {
                self.later(sender, SimEvent::Frames { end: end.other() });
            }
        }
        Ok(Some(frame))
    }

    /// Bytes that this end may still send. If that is 0, the end gets an event once there is room.
    pub fn room(&mut self, end: ConnectionEnd) -> usize {
        let Some(lane) = self.pipes.get_mut(&end.other()) else { return ROOM_BYTES };
        let room = ROOM_BYTES.saturating_sub(lane.bytes);
        lane.full |= room == 0;
        room
    }

    /// Closes this end, and notifies the other.
    pub fn close(&mut self, end: ConnectionEnd) {
        self.pipes.remove(&end);
        if let Some(lane) = self.pipes.get_mut(&end.other()) {
            // Frames in flight still arrive before the close.
            let (owner, at) = (lane.path.to, (self.now + self.faults.latency_min).max(lane.last));
            self.arrive(at, owner, SimEvent::Frames { end: end.other() });
        }
    }

    /// True if the other end has closed, the close could reach this end, and no frames are left.
    pub fn is_over(&self, end: ConnectionEnd) -> bool {
        let is_told = |lane: &Pipe| lane.frames.is_empty() && self.reachability.is_open(lane.path);
        !self.pipes.contains_key(&end.other()) && self.pipes.get(&end).is_none_or(is_told)
    }

    /// Cuts all connections between two endpoints, and blocks both directions until `join`.
    pub fn part(&mut self, one: SocketAddr, other: SocketAddr) {
        self.set_way(one, other, false);
        self.set_way(other, one, false);
        self.cut_connections(|path| path.hops().any(|way| way == (one, other)));
    }

    /// Opens both directions between two endpoints.
    pub fn join(&mut self, one: SocketAddr, other: SocketAddr) {
        self.set_way(one, other, true);
        self.set_way(other, one, true);
    }

    /// Opens or blocks one direction. Blocked frames wait until it opens or their link times out.
    pub fn set_way(&mut self, from: SocketAddr, to: SocketAddr, is_open: bool) {
        self.reachability.set(from, to, is_open, self.now, self.now + self.faults.silence);
        if is_open {
            self.notify_ends(|path| path.hops().any(|way| way == (from, to)));
        }
    }

    /// Switches an endpoint's machine on or off. Peers learn that its links have closed only when it is on again.
    pub fn set_power(&mut self, address: SocketAddr, is_on: bool) {
        let others = self.pipes.values().map(|lane| lane.path.to).filter(|to| *to != address).collect();
        self.reachability.set_power(address, is_on, others, self.now, self.now + self.faults.silence);
        if is_on {
            self.cut_connections(|path| path.hops().any(|way| way.0 == address));
        }
    }

    fn notify_ends(&mut self, which: impl Fn(Path) -> bool) {
        let chosen = self.pipes.iter().filter(|(_, lane)| which(lane.path));
        let ends: Vec<(ConnectionEnd, SocketAddr)> = chosen.map(|(end, lane)| (*end, lane.path.to)).collect();
        ends.into_iter().for_each(|(end, owner)| self.later(owner, SimEvent::Frames { end }));
    }

    fn cut_connections(&mut self, which: impl Fn(Path) -> bool) {
        let chosen = self.pipes.iter().filter(|(_, lane)| which(lane.path));
        let cables: Vec<u64> = chosen.map(|(end, _)| end.connection).collect();
        cables.into_iter().for_each(|cable| self.cut_connection(cable));
    }

    fn cut_connection(&mut self, connection: u64) {
        for dialled in [false, true] {
            let end = ConnectionEnd { connection, dialled };
            let delay = self.delay(0);
            let Some(lane) = self.pipes.get_mut(&end) else { continue };
            (lane.cut, lane.frames) = (true, VecDeque::new());
            let owner = lane.path.to;
            self.arrive(self.now + delay, owner, SimEvent::Frames { end });
        }
    }

    fn delay(&mut self, bytes: usize) -> Duration {
        let FaultSettings { latency_min, latency_max, bytes_per_second, .. } = self.faults;
        let spread = latency_max.saturating_sub(latency_min).as_nanos() as u64;
        let jitter = self.prng.below(spread + 1);
        let length = (bytes as u64).saturating_mul(1_000_000_000) / bytes_per_second.max(1);
        latency_min + Duration::from_nanos(jitter + length)
    }

    /// Postpones an event for a paused endpoint until `at`.
    pub fn postpone(&mut self, at: Time, to: SocketAddr, arrival: SimEvent) {
        self.arrive(at, to, arrival);
    }

    fn later(&mut self, to: SocketAddr, arrival: SimEvent) {
        let delay = self.delay(0);
        self.arrive(self.now + delay, to, arrival);
    }

    fn arrive(&mut self, at: Time, to: SocketAddr, arrival: SimEvent) {
        self.number += 1;
        self.events.insert((at, self.number), (to, arrival));
    }
}
