//! Inbound peers: the server-side sessions of peers that call this endpoint.
//!
//! Invariant: a session outlives its links for a while, so that a retransmitted request does not execute twice; then it expires.

use super::{Engine, TimerEvent};
use crate::Peer;
use crate::session::{Callee, FlowControlLimits, Lane, LinkId};
use crate::setup::{OpenRequest, RouteNumber};
use crate::transfer::Target;
use base::time::Time;
use slab::Slab;
use std::collections::HashMap;
use std::time::Duration;

/// How long a session is kept after its last link was lost: longer than any outage that a call may survive.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// One session of a peer with this endpoint.
pub struct InboundPeer {
    pub peer: Peer,
    /// The session id, chosen by the peer.
    pub session: u64,
    /// Set if the session is one of the peer's routes.
    route: Option<RouteNumber>,
    /// The session's RPC state.
    pub callee: Callee,
    /// The session's one-sided transfers.
    pub target: Target,
    pub links: Vec<LinkId>,
    /// When its last link was lost.
    pub disconnected_since: Option<Time>,
    /// Distinguishes this session from one with the same id that expired, or that a former endpoint had.
    pub incarnation: u64,
}

/// All inbound sessions.
#[derive(Default)]
pub struct InboundPeers {
    sessions: Slab<InboundPeer>,
    by_session: HashMap<(Peer, u64), usize>,
}

impl InboundPeers {
    /// The index of a session, which is created with the given incarnation if it is unknown.
    pub fn find_or_insert(
        &mut self,
        peer: Peer,
        open: &OpenRequest,
        grants: &FlowControlLimits,
        incarnation: u64,
    ) -> usize {
        let session = open.session;
        if let Some(place) = self.by_session.get(&(peer, session)) {
            return *place;
        }
        let place = self.sessions.insert(InboundPeer {
            peer,
            session,
            route: open.route(),
            callee: Callee::new(grants),
            target: Target::new(peer),
            links: Vec::new(),
            disconnected_since: None,
            incarnation,
        });
        self.by_session.insert((peer, session), place);
        place
    }

    /// The index of an existing session.
    pub fn index_of(&self, peer: Peer, session: u64) -> Option<usize> {
        self.by_session.get(&(peer, session)).copied()
    }

    pub fn at(&mut self, place: usize) -> Option<&mut InboundPeer> {
        self.sessions.get_mut(place)
    }

    /// The session at this index, if it still has this incarnation: an expired session may have been recreated with the same id.
    pub fn with_incarnation(&mut self, place: usize, incarnation: u64) -> Option<&mut InboundPeer> {
        self.sessions.get_mut(place).filter(|inbound| inbound.incarnation == incarnation)
    }

    pub fn remove(&mut self, place: usize) {
        if let Some(inbound) = self.sessions.try_remove(place) {
            self.by_session.remove(&(inbound.peer, inbound.session));
        }
    }

    /// The index of a session by its id alone, for timers.
    pub fn find(&self, session: u64) -> Option<usize> {
        self.sessions.iter().find(|(_, inbound)| inbound.session == session).map(|(place, _)| place)
    }

    /// This peer's other sessions that have lost all links. When it opens a new session, they belong to an earlier incarnation.
    /// Its routes and its main session do not replace each other.
    pub fn abandoned(&self, peer: Peer, open: &OpenRequest) -> Vec<usize> {
        let is_rival = |inbound: &InboundPeer| inbound.route == open.route();
        #[cfg(test)]
        let is_rival = |inbound: &InboundPeer| {
            is_rival(inbound)
                || crate::sim::shard_tests::has(crate::sim::shard_tests::CanaryBug::RoutesReplaceEachOther)
        };
        // A session that never had a link may still be connecting: all joining machines share one identity.
        let abandoned = |inbound: &InboundPeer| {
            inbound.peer == peer
                && inbound.session != open.session
                && is_rival(inbound)
                && inbound.links.is_empty()
                && inbound.disconnected_since.is_some()
        };
        self.sessions.iter().filter(|(_, inbound)| abandoned(inbound)).map(|(place, _)| place).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &InboundPeer> {
        self.sessions.iter().map(|(_, inbound)| inbound)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut InboundPeer> {
        self.sessions.iter_mut().map(|(_, inbound)| inbound)
    }
}

impl Engine {
    /// Handles the loss of an inbound link.
    pub(super) fn inbound_link_lost(&mut self, at: usize, id: LinkId, now: Time) {
        let Some(inbound) = self.inbound.at(at) else { return };
        inbound.callee.link_lost(id);
        inbound.target.link_lost(id, &mut self.regions.lock());
        inbound.links.retain(|link| *link != id);
        let (links, session) = (inbound.links.clone(), inbound.session);
        if links.is_empty() {
            inbound.disconnected_since = Some(now);
            self.timers.set(now + SESSION_TIMEOUT, TimerEvent::SessionExpiry(session));
        }
        // The lost link's frames are resent on the session's remaining links.
        links.into_iter().for_each(|link| self.links.mark_dirty(link));
    }

    /// Spreads the data that a peer reads from local regions over all bulk links of the best transport to that peer.
    pub(super) fn share_reads(&mut self, at: usize) {
        let Some(inbound) =
            self.inbound.at(at).filter(|inbound| inbound.links.len() > 1 && inbound.target.has_next())
        else {
            return;
        };
        let bulk = |id: &LinkId| self.links.at(*id).filter(|linked| linked.lane == Lane::Bulk);
        let provider = |id: &LinkId| Some(bulk(id)?.link()?.provider());
        let Some(best) = inbound.links.iter().filter_map(provider).min() else { return };
        let rails: Vec<LinkId> =
            inbound.links.iter().filter(|id| provider(id) == Some(best)).copied().collect();
        rails.into_iter().for_each(|id| self.links.mark_dirty(id));
    }

    /// Removes a session that has had no link for the session timeout.
    pub(super) fn expire_session(&mut self, session: u64, now: Time) {
        let Some(at) = self.inbound.find(session) else { return };
        let over = self.inbound.at(at).is_some_and(|inbound| {
            let alone = inbound.disconnected_since.is_none_or(|since| now.since(since) >= SESSION_TIMEOUT);
            inbound.links.is_empty() && alone
        });
        if over {
            self.inbound.remove(at);
        }
    }

    /// Adds a link to an inbound session.
    pub(super) fn add_inbound_link(&mut self, at: usize, id: LinkId) {
        if let Some(inbound) = self.inbound.at(at) {
            inbound.links.push(id);
            inbound.disconnected_since = None;
        }
    }

    /// Sets the expiry timer of a new session, in case its link never comes up.
    pub(super) fn start_session_timer(&mut self, session: u64) {
        self.timers.set(self.now + SESSION_TIMEOUT, TimerEvent::SessionExpiry(session));
    }
}
