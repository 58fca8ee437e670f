//! An endpoint's status report, for operators and tests.

use crate::provider::{Provider, TrafficCounters};
use crate::session::Lane;
use crate::{Peer, Priority, Refusal};
use std::net::SocketAddr;

/// A snapshot of an endpoint.
#[derive(Clone, Debug)]
pub struct Status {
    /// The endpoint's identity.
    pub local: Peer,
    /// The primary listening address.
    pub address: SocketAddr,
    /// The outbound peers, sorted.
    pub peers: Vec<PeerStatus>,
    /// Authenticated inbound connections.
    pub accepted: usize,
    /// Inbound connections that are not authenticated yet.
    pub half_open: usize,
    /// Connections that were refused, by cause.
    pub refused: RefusalCounts,
}

/// The status of one outbound peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The peer.
    pub peer: Peer,
    /// The peer's first configured address.
    pub address: Option<SocketAddr>,
    /// True while the link to the peer is up.
    pub connected: bool,
    /// True while the peer is marked down.
    pub down: bool,
    /// Calls to the peer that are queued or wait for a reply.
    pub in_flight: usize,
    /// Total of calls to the peer.
    pub calls: u64,
    /// Total of bytes sent on the wire, on links that this end dialled.
    pub bytes_sent: u64,
    /// Total of bytes received, on links that this end dialled.
    pub bytes_received: u64,
    /// The urgent and the bulk link of each path to the peer.
    pub links: Vec<LinkStatus>,
    /// The free slots and credit of each channel.
    pub channels: Vec<ChannelStatus>,
}

/// The state of one link (urgent or bulk) on one path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RailState {
    /// Not needed, so not dialled.
    Idle,
    /// Being set up.
    Connecting,
    /// Failed, and in backoff before the next attempt.
    Failed,
    /// Up, but a better provider is in use.
    Standby,
    /// Carries its share of one-sided transfers.
    Bulk,
    /// Carries the lane's calls.
    Calls,
}

/// The status of one link (urgent or bulk) on one path to a peer.
#[derive(Clone, Debug)]
pub struct LinkStatus {
    /// The transport.
    pub provider: Provider,
    /// The address that the path dials.
    pub place: String,
    /// Urgent or bulk.
    pub lane: Lane,
    /// The lane's state.
    pub state: RailState,
    /// The traffic of the current link.
    pub traffic: TrafficCounters,
}

/// The free slots and credit of one channel to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelStatus {
    /// The channel.
    pub channel: Priority,
    /// Calls that may still be sent at once.
    pub slots: u16,
    /// KiB of requests that may still be sent.
    pub credit_kib: u32,
}

/// Connections refused by the accepting side, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RefusalCounts {
    /// [`Refusal::Stranger`].
    pub stranger: u64,
    /// [`Refusal::WrongKey`].
    pub wrong_key: u64,
    /// [`Refusal::WrongCluster`].
    pub wrong_cluster: u64,
    /// [`Refusal::Version`].
    pub version: u64,
    /// [`Refusal::Garbage`].
    pub garbage: u64,
    /// [`Refusal::TooSlow`].
    pub too_slow: u64,
    /// [`Refusal::Crowded`].
    pub crowded: u64,
}

impl RefusalCounts {
    /// The sum over all causes.
    pub fn total(&self) -> u64 {
        let RefusalCounts { stranger, wrong_key, wrong_cluster, version, garbage, too_slow, crowded } = self;
        stranger + wrong_key + wrong_cluster + version + garbage + too_slow + crowded
    }

    /// Counts a refusal. Causes that do not concern an inbound connection are ignored.
    pub(crate) fn count(&mut self, why: Refusal) {
        let counter = match why {
            Refusal::Stranger => &mut self.stranger,
            Refusal::WrongKey => &mut self.wrong_key,
            Refusal::WrongCluster => &mut self.wrong_cluster,
            Refusal::Version => &mut self.version,
            Refusal::Garbage => &mut self.garbage,
            Refusal::TooSlow => &mut self.too_slow,
            Refusal::Crowded => &mut self.crowded,
            Refusal::WrongPeer | Refusal::NoService | Refusal::Crashed => return,
        };
        *counter += 1;
    }
}
