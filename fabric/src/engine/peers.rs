//! Manages outbound peers: their addresses, their down and keep-connected marks, and their calls when links are lost.

use super::outbound::{LaneState, OutboundPeer, PathAddress, PeerPath};
use super::{Engine, TimerEvent};
use crate::provider::{LinkError, Provider};
use crate::session::{Lane, LinkId};
use crate::{CallTarget, Error, LinkEvent, Peer};
use base::time::Time;
use std::net::SocketAddr;
use std::sync::Arc;

impl Engine {
    /// The index of the outbound peer with which an operation begins.
    pub fn outbound_index(&mut self, peer: Peer) -> usize {
        let at = self.find_or_add(peer);
        self.note_use(at);
        at
    }

    /// The index of an outbound peer, which is created if it is unknown.
    fn find_or_add(&mut self, peer: Peer) -> usize {
        if let Some((_, at)) = self.last_found.filter(|(found, _)| *found == peer) {
            return at;
        }
        let at = match self.by_peer.get(&peer) {
            Some(at) => *at,
            None => {
                let session = self.random();
                let at = self.outbound.insert(OutboundPeer::new(Some(peer), session, &self.limits));
                self.by_peer.insert(peer, at);
                at
            }
        };
        self.last_found = Some((peer, at));
        at
    }

    /// Creates a temporary outbound peer that is known only by its address. Remove it with `remove_anonymous`.
    pub fn add_anonymous(&mut self, address: SocketAddr) -> usize {
        self.add_anonymous_path(self.inet_provider(), PathAddress::Inet(address))
    }

    /// As `add_anonymous`, for a path that the status report names. `None` if the path goes through a relay.
    pub fn add_probe(&mut self, provider: Provider, place: &str) -> Option<usize> {
        let address = match provider {
            Provider::Shm => PathAddress::Unix(place.into()),
            _ => PathAddress::Inet(place.parse().ok()?),
        };
        Some(self.add_anonymous_path(provider, address))
    }

    fn add_anonymous_path(&mut self, provider: Provider, address: PathAddress) -> usize {
        let session = self.random();
        let mut remote = OutboundPeer::new(None, session, &self.limits);
        remote.paths.push(PeerPath::new(provider, address, &self.limits));
        self.outbound.insert(remote)
    }

    /// Why a temporary peer first lost a link, if it has.
    pub fn first_loss(&self, at: usize) -> Option<LinkError> {
        self.outbound.get(at)?.first_loss.clone()
    }

    /// Closes and removes a temporary peer.
    pub fn remove_anonymous(&mut self, at: usize) {
        self.disconnect(at, &Error::Closed);
        self.outbound.try_remove(at);
    }

    /// Handles the loss of an outbound link.
    pub(super) fn outbound_link_lost(&mut self, at: usize, id: LinkId, error: &LinkError, now: Time) {
        let remote = &mut self.outbound[at];
        tracing::debug!(peer = ?remote.peer, %error, "link lost");
        if remote.peer.is_none() {
            remote.first_loss.get_or_insert_with(|| error.clone());
        }
        remote.caller.link_lost(id);
        remote.initiator.link_lost(id);
        remote.links.retain(|link| *link != id);
        let lane = remote.path_of_link(id).map(|(path, lane)| {
            // If a replacement for the lost link is already being connected, the lane waits for that connection.
            let renewal = remote.paths[path].renewals[lane as usize].take();
            remote.paths[path].lanes[lane as usize] = renewal.map_or(LaneState::Idle, LaneState::Setup);
            lane
        });
        remote.choose_primary_links();
        let primaries = remote.primary;
        for primary in primaries.into_iter().flatten() {
            self.links.mark_dirty(primary);
        }
        self.mark_active_links(at, Lane::Bulk);
        // A transfer may have been waiting only for this link to release its memory.
        self.complete_calls(at);
        self.publish_link_event(at);
        let Some(lane) = lane else { return };
        if self.needs_lane(at, lane) {
            // Redial at once if calls are pending; a link that is only kept connected backs off first.
            if self.calls.count(at) > 0 {
                self.dial_lane(at, lane, true, now);
            } else {
                self.timers.set(now + self.limits.reconnect_min, TimerEvent::Dial(at));
            }
        } else if self.is_up(at, lane) {
            // Redial, so that the path is used again when it recovers.
            self.timers.set(now + self.limits.reconnect_min, TimerEvent::Dial(at));
        }
    }

    /// True if this lane (urgent or bulk) to the peer should have a link.
    pub(super) fn needs_lane(&self, at: usize, lane: Lane) -> bool {
        let Some(remote) = self.outbound.get(at) else { return false };
        if remote.down || self.closed {
            return false;
        }
        let busy = || self.calls.to_peer(at).iter().any(|(_, info)| Lane::of(info.channel) == lane);
        remote.keep_connected && lane == Lane::Urgent || busy()
    }

    /// Publishes a `LinkEvent` if the peer's connectivity has changed.
    pub(super) fn publish_link_event(&mut self, at: usize) {
        self.publish_route(at);
        let remote = &mut self.outbound[at];
        let (Some(peer), up) = (remote.peer, remote.primary[Lane::Urgent as usize].is_some()) else { return };
        if std::mem::replace(&mut remote.reported_connected, up) != up {
            self.deferred.events.push(if up { LinkEvent::Connected(peer) } else { LinkEvent::Lost(peer) });
        }
    }

    /// Handles the failure of all paths in a lane. Calls of an established session wait for a path to return; without a session
    /// the lane's calls fail. If the peer is gone, all calls fail.
    pub(super) fn unreachable(&mut self, at: usize, lane: Lane, error: &Error, peer_gone: bool) {
        for (ticket, info) in self.calls.to_peer(at) {
            let waits = Lane::of(info.channel) != lane || self.outbound[at].caller.is_granted();
            if waits && !peer_gone {
                continue;
            }
            self.withdraw(ticket, &info);
            self.calls.complete(ticket, Err(error.clone()), &mut self.deferred.wakes);
        }
        if peer_gone && self.outbound[at].links.is_empty() {
            self.end_routes(at, error);
            self.new_session(at);
        }
    }

    /// Starts a new session with a peer, because the other end of the old one is gone.
    pub(super) fn new_session(&mut self, at: usize) {
        let session = self.random();
        let remote = &mut self.outbound[at];
        remote.session = session;
        remote.caller.drain();
        remote.initiator.drain();
    }

    /// Fails all pending calls and transfers to a peer.
    pub(super) fn fail_all(&mut self, at: usize, error: &Error) {
        for (ticket, _) in self.calls.to_peer(at) {
            self.calls.complete(ticket, Err(error.clone()), &mut self.deferred.wakes);
        }
        self.outbound[at].overflow.clear();
        self.end_routes(at, error);
        self.new_session(at);
    }

    /// Closes all links to a peer and fails its pending calls.
    pub(super) fn disconnect(&mut self, at: usize, error: &Error) {
        self.fail_all(at, error);
        for id in std::mem::take(&mut self.outbound[at].links) {
            self.drop_link(id, true);
        }
        for number in self.outbound[at].setups() {
            self.drop_setup(number);
        }
        for path in &mut self.outbound[at].paths {
            (path.lanes, path.renewals) = ([LaneState::Idle; 2], [None; 2]);
        }
        self.outbound[at].primary = [None; 2];
        self.publish_link_event(at);
    }

    /// Sets the addresses at which a peer is dialled.
    pub fn set_addresses(&mut self, peer: Peer, addresses: &[SocketAddr], now: Time) {
        let provider = self.inet_provider();
        let at = self.find_or_add(peer);
        let remote = &self.outbound[at];
        let known: Vec<SocketAddr> = remote.addresses.clone();
        if known == addresses {
            return;
        }
        let moved = known.iter().any(|address| !addresses.contains(address));
        if moved {
            let source = Arc::new(std::io::Error::other("its address has changed"));
            self.end_routes(at, &Error::Unreachable { target: CallTarget::Peer(peer), source });
            self.close_old_links(at);
        }
        let remote = &mut self.outbound[at];
        remote.addresses = addresses.to_vec();
        if moved {
            remote.paths.clear();
        }
        for address in addresses {
            let place = PathAddress::Inet(*address);
            if !remote.paths.iter().any(|path| path.address == place) {
                remote.paths.push(PeerPath::new(provider, place, &self.limits));
            }
        }
        self.dial_wanted(at, now);
    }

    /// Closes the links to a peer whose address has changed. Its calls continue at the new address.
    fn close_old_links(&mut self, at: usize) {
        let links = std::mem::take(&mut self.outbound[at].links);
        for id in links {
            let remote = &mut self.outbound[at];
            remote.caller.link_lost(id);
            remote.initiator.link_lost(id);
            self.drop_link(id, true);
        }
        let setups = self.outbound[at].setups();
        for number in setups {
            self.drop_setup(number);
        }
        self.outbound[at].primary = [None; 2];
        self.complete_calls(at);
        self.publish_link_event(at);
    }

    /// Marks a peer as down or up.
    pub fn set_down(&mut self, peer: Peer, down: bool, now: Time) {
        let at = self.find_or_add(peer);
        if std::mem::replace(&mut self.outbound[at].down, down) == down {
            return;
        }
        if down {
            self.disconnect(at, &Error::NodeDown(peer));
        } else {
            self.dial_wanted(at, now);
        }
    }

    /// Keeps the link to a peer connected.
    pub fn keep_connected(&mut self, peer: Peer, now: Time) {
        let at = self.find_or_add(peer);
        self.outbound[at].keep_connected = true;
        self.dial_wanted(at, now);
    }

    /// Forgets a peer.
    pub fn forget(&mut self, peer: Peer) {
        let Some(at) = self.by_peer.remove(&peer) else { return };
        self.last_found = None;
        self.disconnect(at, &Error::Closed);
        self.outbound.try_remove(at);
    }
}
