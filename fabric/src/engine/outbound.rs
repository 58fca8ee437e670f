//! An outbound peer: the client-side session with a peer that this endpoint calls, and the paths to it.
//!
//! ```text
//!  each lane of a path:  idle -> setting up -> up
//!                         ^         |          |
//!                         +-backoff<+----------+      backoff: 20, 40, .. 250 ms, while the lane is needed
//! ```
//!
//! Invariant: a lane's calls use one link at a time, its primary link, which is of the best rank that is up. Transfers use all
//! links of that rank (the active links).

use super::routes::Route;
use crate::provider::{LinkError, Provider, TrafficCounters};
use crate::session::{CallId, Caller, Lane, LinkId, OutgoingRequest};
use crate::transfer::Initiator;
use crate::{Limits, Peer};
use base::time::Time;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Whether a path is relayed, and its transport. Lower is better.
pub type Rank = (bool, Provider);

/// The address that a path dials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathAddress {
    /// The peer's network address.
    Inet(SocketAddr),
    /// The peer's Unix socket on this host.
    Unix(PathBuf),
    /// The address of another node, which relays the connection.
    Relay(SocketAddr),
}

impl std::fmt::Display for PathAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PathAddress::Inet(address) => address.fmt(f),
            PathAddress::Unix(path) => path.display().fmt(f),
            PathAddress::Relay(by) => write!(f, "by way of {by}"),
        }
    }
}

/// The connection state of one lane (urgent or bulk) on one path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneState {
    /// Not dialled.
    Idle,
    /// Being connected by the setup with this number.
    Setup(u64),
    /// Connected.
    Up(LinkId),
    /// Failed; not redialled before this time.
    Backoff(Time),
}

/// One path to a peer: an address on one network, and a transport.
#[derive(Debug)]
pub struct PeerPath {
    pub provider: Provider,
    pub address: PathAddress,
    pub lanes: [LaneState; 2],
    /// For each lane, the number of the connection setup that will replace its current link after a key change.
    pub renewals: [Option<u64>; 2],
    /// The backoff after the next failure.
    pub backoff: Duration,
    /// The peer cannot or will not use this path, so it is not dialled again.
    pub unusable: bool,
    /// The last dial found no listener, or a different endpoint.
    pub no_listener: bool,
    /// Why RDMA fails on this path while the peer is reachable.
    pub fallback: Option<String>,
}

impl PeerPath {
    pub fn new(provider: Provider, address: PathAddress, limits: &Limits) -> PeerPath {
        let (lanes, renewals) = ([LaneState::Idle; 2], [None; 2]);
        PeerPath {
            provider,
            address,
            lanes,
            renewals,
            backoff: limits.reconnect_min,
            unusable: false,
            no_listener: false,
            fallback: None,
        }
    }

    /// The path's rank: of the paths that are up, the lowest are used. A relayed path ranks last.
    pub fn rank(&self) -> Rank {
        (self.is_relayed(), self.provider)
    }

    /// The link that is up in this lane.
    pub fn link(&self, lane: Lane) -> Option<LinkId> {
        match self.lanes[lane as usize] {
            LaneState::Up(link) => Some(link),
            _ => None,
        }
    }

    /// True if this lane is up, or being set up.
    pub fn is_used(&self, lane: Lane) -> bool {
        matches!(self.lanes[lane as usize], LaneState::Up(_) | LaneState::Setup(_))
    }

    /// True if this path goes through a relay node.
    pub fn is_relayed(&self) -> bool {
        matches!(self.address, PathAddress::Relay(_))
    }
}

/// How recently an operation has begun with a peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PeerUse {
    /// One has begun since the last sweep of `idle_rdma.rs`.
    Recent,
    Idle,
    /// The peer is idle, and RDMA links to it were closed.
    Dormant,
}

/// A peer that this endpoint calls.
pub struct OutboundPeer {
    /// `None` for a peer that is known only by its address.
    pub peer: Option<Peer>,
    /// The id of this end's session with the peer.
    pub session: u64,
    /// The session's RPC state.
    pub caller: Caller,
    /// The session's one-sided transfers.
    pub initiator: Initiator,
    /// Requests that did not fit into the queues of `caller`.
    pub overflow: VecDeque<OutgoingRequest>,
    /// The addresses set through the API.
    pub addresses: Vec<SocketAddr>,
    /// The paths to the peer, those with configured addresses first.
    pub paths: Vec<PeerPath>,
    /// The link that carries each lane's calls.
    pub primary: [Option<LinkId>; 2],
    pub links: Vec<LinkId>,
    /// The peer is marked down.
    pub down: bool,
    /// The link is redialled even when no call is pending.
    pub keep_connected: bool,
    /// The last published event was `Connected`.
    pub reported_connected: bool,
    /// Total of submitted calls.
    pub calls: u64,
    /// Total traffic of the peer's closed links.
    pub closed_traffic: TrafficCounters,
    /// The session incarnation that the peer reported in the last handshake.
    pub incarnation: u64,
    /// The negotiated protocol version.
    pub version: u16,
    /// When the redial timer is due.
    pub redial: Option<Time>,
    /// Why the first link was lost. Kept only for a peer that is known by its address.
    pub first_loss: Option<LinkError>,
    /// How many routes the peer accepts, by its last handshake.
    pub routes_max: usize,
    /// Bytes that have found no idle route since the last one was opened.
    pub crowded_bytes: usize,
    pub usage: PeerUse,
    /// In a shard: the route that this session is.
    pub route: Option<Arc<Route>>,
}

impl OutboundPeer {
    pub fn new(peer: Option<Peer>, session: u64, limits: &Limits) -> OutboundPeer {
        OutboundPeer {
            peer,
            session,
            caller: Caller::new(limits.calls_waiting),
            initiator: Initiator::new(),
            overflow: VecDeque::new(),
            addresses: Vec::new(),
            paths: Vec::new(),
            primary: [None; 2],
            links: Vec::new(),
            down: false,
            keep_connected: false,
            reported_connected: false,
            calls: 0,
            closed_traffic: TrafficCounters::default(),
            incarnation: 0,
            version: 0,
            redial: None,
            first_loss: None,
            routes_max: 0,
            crowded_bytes: 0,
            usage: PeerUse::Recent,
            route: None,
        }
    }

    /// Submits a request to the session, or appends it to the overflow queue.
    pub fn submit(&mut self, request: OutgoingRequest) {
        if self.overflow.is_empty() {
            if let Err(request) = self.caller.submit(request) {
                self.overflow.push_back(request);
            }
        } else {
            self.overflow.push_back(request);
        }
    }

    /// True if requests are in the overflow queue.
    pub fn is_full(&self) -> bool {
        !self.overflow.is_empty()
    }

    /// Moves requests from the overflow queue into the session while it has room.
    pub fn refill(&mut self) {
        while let Some(request) = self.overflow.pop_front() {
            if let Err(request) = self.caller.submit(request) {
                self.overflow.push_front(request);
                return;
            }
        }
    }

    /// Cancels a call.
    pub fn withdraw(&mut self, ticket: CallId) {
        if self.overflow.is_empty() {
            self.caller.cancel(ticket);
            return;
        }
        let waiting = self.overflow.len();
        self.overflow.retain(|request| request.ticket != ticket);
        if self.overflow.len() == waiting {
            self.caller.cancel(ticket);
        }
    }

    /// The rank of the best paths that have a link up in this lane.
    pub fn best_up(&self, lane: Lane) -> Option<Rank> {
        self.paths.iter().filter(|path| path.link(lane).is_some()).map(PeerPath::rank).min()
    }

    /// A lane's active links: those of the best paths that are up.
    pub fn active_links(&self, lane: Lane) -> impl Iterator<Item = LinkId> + '_ {
        let best = self.best_up(lane);
        self.paths
            .iter()
            .filter(move |path| Some(path.rank()) == best)
            .filter_map(move |path| path.link(lane))
    }

    /// True if no usable path has the peer listening.
    pub fn has_no_listener(&self) -> bool {
        self.paths.iter().any(|path| path.no_listener)
            && self.paths.iter().all(|path| path.unusable || path.no_listener)
    }

    /// True if this lane is being set up on any path.
    pub fn is_dialling(&self, lane: Lane) -> bool {
        self.paths.iter().any(|path| matches!(path.lanes[lane as usize], LaneState::Setup(_)))
    }

    /// True if a lane has no link and none is being set up.
    pub fn is_cut_off(&self, lane: Lane) -> bool {
        self.primary[lane as usize].is_none() && !self.is_dialling(lane)
    }

    /// Chooses each lane's primary link. The session id picks among equal links, which spreads the load over the rails.
    pub fn choose_primary_links(&mut self) {
        for lane in [Lane::Urgent, Lane::Bulk] {
            let carrying: Vec<LinkId> = self.active_links(lane).collect();
            let keep = self.primary[lane as usize].filter(|primary| carrying.contains(primary));
            let pick = (self.session as usize).checked_rem(carrying.len()).map(|at| carrying[at]);
            self.primary[lane as usize] = keep.or(pick);
        }
    }

    /// The path and lane of a setup.
    pub fn path_of_setup(&mut self, setup: u64) -> Option<(usize, Lane)> {
        self.find(LaneState::Setup(setup)).or_else(|| {
            self.paths.iter().enumerate().find_map(|(at, path)| {
                let lane = [Lane::Urgent, Lane::Bulk]
                    .into_iter()
                    .find(|lane| path.renewals[*lane as usize] == Some(setup))?;
                Some((at, lane))
            })
        })
    }

    /// The path and lane of a link.
    pub fn path_of_link(&mut self, link: LinkId) -> Option<(usize, Lane)> {
        self.find(LaneState::Up(link))
    }

    fn find(&self, state: LaneState) -> Option<(usize, Lane)> {
        self.paths.iter().enumerate().find_map(|(at, path)| {
            let lane =
                [Lane::Urgent, Lane::Bulk].into_iter().find(|lane| path.lanes[*lane as usize] == state)?;
            Some((at, lane))
        })
    }
}
