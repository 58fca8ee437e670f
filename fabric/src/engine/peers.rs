//! Manages outbound peers: their addresses, their down and keep-connected marks, and their calls when links are lost.

use super::remote::{LaneState, Place, Remote, Way};
use super::{Alarm, Engine};
use crate::provider::LinkError;
use crate::session::{Lane, LinkId};
use crate::{Error, LinkEvent, Peer};
use base::time::Time;
use std::net::SocketAddr;

impl Engine {
    /// The index of an outbound peer, which is created if it is unknown.
    pub(super) fn remote(&mut self, peer: Peer) -> usize {
        if let Some((_, at)) = self.last_found.filter(|(found, _)| *found == peer) {
            return at;
        }
        let at = match self.by_peer.get(&peer) {
            Some(at) => *at,
            None => {
                let session = self.random();
                let at = self.remotes.insert(Remote::new(Some(peer), session, &self.limits));
                self.by_peer.insert(peer, at);
                at
            }
        };
        self.last_found = Some((peer, at));
        at
    }

    /// Creates a temporary outbound peer that is known only by its address. Remove it with `remove_anonymous`.
    pub fn stranger(&mut self, address: SocketAddr) -> usize {
        let session = self.random();
        let mut remote = Remote::new(None, session, &self.limits);
        remote.ways.push(Way::new(self.inet_provider(), Place::Inet(address), &self.limits));
        self.remotes.insert(remote)
    }

    /// Closes and removes a temporary peer.
    pub fn forget_stranger(&mut self, at: usize) {
        self.end_remote(at, &Error::Closed);
        self.remotes.try_remove(at);
    }

    /// Handles the loss of an outbound link.
    pub(super) fn remote_lost(&mut self, at: usize, id: LinkId, error: &LinkError, now: Time) {
        let remote = &mut self.remotes[at];
        tracing::debug!(peer = ?remote.peer, %error, "link lost");
        remote.caller.link_lost(id);
        remote.initiator.link_lost(id);
        remote.links.retain(|link| *link != id);
        let lane = remote.way_of_link(id).map(|(way, lane)| {
            // A replacement that is being set up becomes the lane's setup.
            let renewal = remote.ways[way].renewals[lane as usize].take();
            remote.ways[way].lanes[lane as usize] = renewal.map_or(LaneState::Idle, LaneState::Setup);
            lane
        });
        remote.settle_homes();
        let homes = remote.home;
        for home in homes.into_iter().flatten() {
            self.links.mark(home);
        }
        self.mark_carrying(at, Lane::Bulk);
        // A transfer may have been waiting only for this link to release its memory.
        self.settle_replies(at);
        self.tell(at);
        let Some(lane) = lane else { return };
        if self.wants(at, lane) {
            // Redial at once if calls are pending; a link that is only kept connected backs off first.
            if self.calls.count(at) > 0 {
                self.dial_lane(at, lane, true, now);
            } else {
                self.timers.set(now + self.limits.reconnect_min, Alarm::Dial(at));
            }
        } else if self.is_up(at, lane) {
            // Redial, so that the path is used again when it recovers.
            self.timers.set(now + self.limits.reconnect_min, Alarm::Dial(at));
        }
    }

    /// True if a lane should be up.
    pub(super) fn wants(&self, at: usize, lane: Lane) -> bool {
        let Some(remote) = self.remotes.get(at) else { return false };
        if remote.down || self.closed {
            return false;
        }
        let busy = || self.calls.of(at).iter().any(|(_, about)| Lane::of(about.channel) == lane);
        remote.kept && lane == Lane::Urgent || busy()
    }

    /// Publishes a `LinkEvent` if the peer's connectivity has changed.
    pub(super) fn tell(&mut self, at: usize) {
        let remote = &mut self.remotes[at];
        let (Some(peer), up) = (remote.peer, remote.home[Lane::Urgent as usize].is_some()) else { return };
        if std::mem::replace(&mut remote.told_connected, up) != up {
            self.errands.events.push(if up { LinkEvent::Connected(peer) } else { LinkEvent::Lost(peer) });
        }
    }

    /// Handles the failure of all paths in a lane. Calls of an established session wait for a path to return; without a session
    /// the lane's calls fail. If the peer is gone, all calls fail.
    pub(super) fn unreachable(&mut self, at: usize, lane: Lane, error: &Error, nobody: bool) {
        for (ticket, about) in self.calls.of(at) {
            let waits = Lane::of(about.channel) != lane || self.remotes[at].caller.is_granted();
            if waits && !nobody {
                continue;
            }
            self.withdraw(ticket, &about);
            self.calls.settle(ticket, Err(error.clone()), &mut self.errands.wakes);
        }
        if nobody && self.remotes[at].links.is_empty() {
            self.new_session(at);
        }
    }

    /// Starts a new session with a peer, because the other end of the old one is gone.
    pub(super) fn new_session(&mut self, at: usize) {
        let session = self.random();
        let remote = &mut self.remotes[at];
        remote.session = session;
        remote.caller.drain();
        remote.initiator.drain();
    }

    /// Fails all pending calls and transfers to a peer.
    pub(super) fn fail_all(&mut self, at: usize, error: &Error) {
        for (ticket, _) in self.calls.of(at) {
            self.calls.settle(ticket, Err(error.clone()), &mut self.errands.wakes);
        }
        self.remotes[at].queue.clear();
        self.new_session(at);
    }

    /// Closes all links to a peer and fails its pending calls.
    fn end_remote(&mut self, at: usize, error: &Error) {
        self.fail_all(at, error);
        for id in std::mem::take(&mut self.remotes[at].links) {
            self.drop_link(id, true);
        }
        for number in self.remotes[at].setups() {
            self.drop_setup(number);
        }
        for way in &mut self.remotes[at].ways {
            (way.lanes, way.renewals) = ([LaneState::Idle; 2], [None; 2]);
        }
        self.remotes[at].home = [None; 2];
        self.tell(at);
    }

    /// Sets the addresses at which a peer is dialled.
    pub fn set_addresses(&mut self, peer: Peer, addresses: &[SocketAddr], now: Time) {
        let provider = self.inet_provider();
        let at = self.remote(peer);
        let remote = &self.remotes[at];
        let known: Vec<SocketAddr> = remote.given.clone();
        if known == addresses {
            return;
        }
        let moved = known.iter().any(|address| !addresses.contains(address));
        if moved {
            self.leave(at);
        }
        let remote = &mut self.remotes[at];
        remote.given = addresses.to_vec();
        if moved {
            remote.ways.clear();
        }
        for address in addresses {
            let place = Place::Inet(*address);
            if !remote.ways.iter().any(|way| way.place == place) {
                remote.ways.push(Way::new(provider, place, &self.limits));
            }
        }
        self.dial_wanted(at, now);
    }

    /// Closes the links to a peer whose address has changed. Its calls continue at the new address.
    fn leave(&mut self, at: usize) {
        let links = std::mem::take(&mut self.remotes[at].links);
        for id in links {
            let remote = &mut self.remotes[at];
            remote.caller.link_lost(id);
            remote.initiator.link_lost(id);
            self.drop_link(id, true);
        }
        let setups = self.remotes[at].setups();
        for number in setups {
            self.drop_setup(number);
        }
        self.remotes[at].home = [None; 2];
        self.settle_replies(at);
        self.tell(at);
    }

    /// Marks a peer as down or up.
    pub fn set_down(&mut self, peer: Peer, down: bool, now: Time) {
        let at = self.remote(peer);
        if std::mem::replace(&mut self.remotes[at].down, down) == down {
            return;
        }
        if down {
            self.end_remote(at, &Error::NodeDown(peer));
        } else {
            self.dial_wanted(at, now);
        }
    }

    /// Keeps the link to a peer connected.
    pub fn keep(&mut self, peer: Peer, now: Time) {
        let at = self.remote(peer);
        self.remotes[at].kept = true;
        self.dial_wanted(at, now);
    }

    /// Forgets a peer.
    pub fn forget(&mut self, peer: Peer) {
        let Some(at) = self.by_peer.remove(&peer) else { return };
        self.last_found = None;
        self.end_remote(at, &Error::Closed);
        self.remotes.try_remove(at);
    }
}
