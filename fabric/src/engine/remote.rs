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

use crate::provider::{Provider, Traffic};
use crate::session::{Caller, Lane, LinkId, Outgoing, Ticket};
use crate::transfer::Initiator;
use crate::{Limits, Peer};
use base::time::Time;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The address that a path dials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// The peer's network address.
    Inet(SocketAddr),
    /// The peer's Unix socket on this host.
    Unix(PathBuf),
    /// The address of another node, which relays the connection.
    Round(SocketAddr),
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Place::Inet(address) => address.fmt(f),
            Place::Unix(path) => path.display().fmt(f),
            Place::Round(by) => write!(f, "by way of {by}"),
        }
    }
}

/// The state of one lane of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneState {
    /// Not dialled.
    Idle,
    /// Being connected by the setup with this number.
    Setup(u64),
    /// Connected.
    Up(LinkId),
    /// Failed; not redialled before this time.
    Rest(Time),
}

/// One path to a peer: a rail and a provider.
#[derive(Debug)]
pub struct Way {
    pub provider: Provider,
    pub place: Place,
    pub lanes: [LaneState; 2],
    /// For each lane that is up, the setup of the link that will replace its link.
    pub renewals: [Option<u64>; 2],
    /// The backoff after the next failure.
    pub rest: Duration,
    /// The peer cannot or will not use this path, so it is not dialled again.
    pub useless: bool,
    /// The last dial found no listener, or a different endpoint.
    pub deserted: bool,
    /// Why RDMA fails on this path while the peer is reachable.
    pub fallback: Option<String>,
}

impl Way {
    pub fn new(provider: Provider, place: Place, limits: &Limits) -> Way {
        let (lanes, renewals) = ([LaneState::Idle; 2], [None; 2]);
        Way {
            provider,
            place,
            lanes,
            renewals,
            rest: limits.reconnect_min,
            useless: false,
            deserted: false,
            fallback: None,
        }
    }

    /// The path's rank: of the paths that are up, the lowest are used. A relayed path ranks last.
    pub fn rank(&self) -> (bool, Provider) {
        (self.is_round(), self.provider)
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
    pub fn is_round(&self) -> bool {
        matches!(self.place, Place::Round(_))
    }
}

/// A peer that this endpoint calls.
pub struct Remote {
    /// `None` for a peer that is known only by its address.
    pub peer: Option<Peer>,
    /// The id of this end's session with the peer.
    pub session: u64,
    /// The session's RPC state.
    pub caller: Caller,
    /// The session's one-sided transfers.
    pub initiator: Initiator,
    /// Requests that did not fit into the queues of `caller`.
    pub queue: VecDeque<Outgoing>,
    /// The addresses set through the API.
    pub given: Vec<SocketAddr>,
    /// The paths to the peer, those with configured addresses first.
    pub ways: Vec<Way>,
    /// The link that carries each lane's calls.
    pub home: [Option<LinkId>; 2],
    pub links: Vec<LinkId>,
    /// The peer is marked down.
    pub down: bool,
    /// The link is redialled even when no call is pending.
    pub kept: bool,
    /// The last published event was `Connected`.
    pub told_connected: bool,
    /// Total of submitted calls.
    pub calls: u64,
    /// Total traffic of the peer's closed links.
    pub carried: Traffic,
    /// The session incarnation in the peer's last welcome.
    pub life: u64,
    /// The negotiated protocol version.
    pub version: u16,
    /// When the redial timer is due.
    pub redial: Option<Time>,
}

impl Remote {
    pub fn new(peer: Option<Peer>, session: u64, limits: &Limits) -> Remote {
        Remote {
            peer,
            session,
            caller: Caller::new(limits.calls_waiting),
            initiator: Initiator::new(),
            queue: VecDeque::new(),
            given: Vec::new(),
            ways: Vec::new(),
            home: [None; 2],
            links: Vec::new(),
            down: false,
            kept: false,
            told_connected: false,
            calls: 0,
            carried: Traffic::default(),
            life: 0,
            version: 0,
            redial: None,
        }
    }

    /// Submits a request to the session, or appends it to the overflow queue.
    pub fn submit(&mut self, request: Outgoing) {
        if self.queue.is_empty() {
            if let Err(request) = self.caller.submit(request) {
                self.queue.push_back(request);
            }
        } else {
            self.queue.push_back(request);
        }
    }

    /// True if requests are in the overflow queue.
    pub fn is_full(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Moves requests from the overflow queue into the session while it has room.
    pub fn refill(&mut self) {
        while let Some(request) = self.queue.pop_front() {
            if let Err(request) = self.caller.submit(request) {
                self.queue.push_front(request);
                return;
            }
        }
    }

    /// Cancels a call.
    pub fn withdraw(&mut self, ticket: Ticket) {
        if self.queue.is_empty() {
            self.caller.cancel(ticket);
            return;
        }
        let waiting = self.queue.len();
        self.queue.retain(|request| request.ticket != ticket);
        if self.queue.len() == waiting {
            self.caller.cancel(ticket);
        }
    }

    /// The rank of the best paths that have a link up in this lane.
    pub fn best_up(&self, lane: Lane) -> Option<(bool, Provider)> {
        self.ways.iter().filter(|way| way.link(lane).is_some()).map(Way::rank).min()
    }

    /// A lane's active links: those of the best paths that are up.
    pub fn carrying(&self, lane: Lane) -> impl Iterator<Item = LinkId> + '_ {
        let best = self.best_up(lane);
        self.ways.iter().filter(move |way| Some(way.rank()) == best).filter_map(move |way| way.link(lane))
    }

    /// True if no usable path has the peer listening.
    pub fn is_deserted(&self) -> bool {
        self.ways.iter().any(|way| way.deserted) && self.ways.iter().all(|way| way.useless || way.deserted)
    }

    /// True if this lane is being set up on any path.
    pub fn is_dialling(&self, lane: Lane) -> bool {
        self.ways.iter().any(|way| matches!(way.lanes[lane as usize], LaneState::Setup(_)))
    }

    /// True if a lane has no link and none is being set up.
    pub fn is_cut_off(&self, lane: Lane) -> bool {
        self.home[lane as usize].is_none() && !self.is_dialling(lane)
    }

    /// Chooses each lane's primary link. The session id picks among equal links, which spreads the load over the rails.
    pub fn settle_homes(&mut self) {
        for lane in [Lane::Urgent, Lane::Bulk] {
            let carrying: Vec<LinkId> = self.carrying(lane).collect();
            let keep = self.home[lane as usize].filter(|home| carrying.contains(home));
            let pick = (self.session as usize).checked_rem(carrying.len()).map(|at| carrying[at]);
            self.home[lane as usize] = keep.or(pick);
        }
    }

    /// The path and lane of a setup.
    pub fn way_of_setup(&mut self, setup: u64) -> Option<(usize, Lane)> {
        self.find(LaneState::Setup(setup)).or_else(|| {
            self.ways.iter().enumerate().find_map(|(at, way)| {
                let lane = [Lane::Urgent, Lane::Bulk]
                    .into_iter()
                    .find(|lane| way.renewals[*lane as usize] == Some(setup))?;
                Some((at, lane))
            })
        })
    }

    /// The path and lane of a link.
    pub fn way_of_link(&mut self, link: LinkId) -> Option<(usize, Lane)> {
        self.find(LaneState::Up(link))
    }

    fn find(&self, state: LaneState) -> Option<(usize, Lane)> {
        self.ways.iter().enumerate().find_map(|(at, way)| {
            let lane =
                [Lane::Urgent, Lane::Bulk].into_iter().find(|lane| way.lanes[*lane as usize] == state)?;
            Some((at, lane))
        })
    }
}
