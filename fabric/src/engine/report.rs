//! Builds the status report for operators.

use super::Engine;
use super::outbound::{LaneState, OutboundPeer};
use crate::session::{Lane, LinkId};
use crate::status::{ChannelStatus, LinkStatus, PeerStatus, RailState};
use crate::{Priority, Status};

const CHANNELS: [Priority; 4] = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];

impl Engine {
    /// A snapshot of peers, links and counters.
    pub fn status(&self) -> Status {
        let mut peers: Vec<PeerStatus> =
            self.outbound.iter().filter_map(|(at, remote)| self.peer(at, remote)).collect();
        peers.sort_by_key(|peer| peer.peer);
        Status {
            local: self.identity.local,
            address: self.address(),
            peers,
            accepted: self.inbound.iter().map(|inbound| inbound.links.len()).sum(),
            half_open: self.setups.half_open(),
            refused: self.acceptor.refused(),
        }
    }

    fn peer(&self, at: usize, remote: &OutboundPeer) -> Option<PeerStatus> {
        let links: Vec<LinkStatus> = remote
            .paths
            .iter()
            .flat_map(|path| [(path, Lane::Urgent), (path, Lane::Bulk)])
            .map(|(path, lane)| {
                let (state, link) = match path.lanes[lane as usize] {
                    LaneState::Idle => (RailState::Idle, None),
                    LaneState::Setup(_) => (RailState::Connecting, None),
                    LaneState::Backoff(_) => (RailState::Failed, None),
                    LaneState::Up(link) if remote.primary[lane as usize] == Some(link) => {
                        (RailState::Calls, Some(link))
                    }
                    LaneState::Up(link) if remote.best_up(lane) == Some(path.rank()) => {
                        (RailState::Bulk, Some(link))
                    }
                    LaneState::Up(link) => (RailState::Standby, Some(link)),
                };
                LinkStatus {
                    provider: path.provider,
                    place: path.address.to_string(),
                    lane,
                    state,
                    traffic: link.map(|link| self.traffic(link)).unwrap_or_default(),
                }
            })
            .collect();
        let (sent, received) = links.iter().fold((0, 0), |(sent, received), link| {
            (sent + link.traffic.bytes_sent, received + link.traffic.bytes_received)
        });
        Some(PeerStatus {
            peer: remote.peer?,
            address: remote.addresses.first().copied(),
            connected: remote.primary[Lane::Urgent as usize].is_some(),
            down: remote.down,
            in_flight: self.calls.count(at) + self.routes.load(at),
            calls: remote.calls,
            bytes_sent: remote.closed_traffic.bytes_sent + sent,
            bytes_received: remote.closed_traffic.bytes_received + received,
            links,
            channels: CHANNELS
                .map(|channel| ChannelStatus {
                    channel,
                    slots: remote.caller.slots_left(channel),
                    credit_kib: remote.caller.credit_left(channel),
                })
                .to_vec(),
        })
    }

    fn traffic(&self, link: LinkId) -> crate::provider::TrafficCounters {
        self.links.at(link).map(|linked| linked.traffic()).unwrap_or_default()
    }
}
