//! Inbound peers: the server-side sessions of peers that call this endpoint.
//!
//! Invariant: a session outlives its links for a while, so that a retransmitted request does not execute twice; then it expires.

use super::{Alarm, Engine};
use crate::Peer;
use crate::session::{Callee, Grants, Lane, LinkId};
use crate::transfer::Target;
use base::time::Time;
use slab::Slab;
use std::collections::HashMap;
use std::time::Duration;

/// How long a session is kept after its last link was lost: longer than any outage that a call may survive.
const GUEST_STAYS: Duration = Duration::from_secs(60);

/// One session of a peer with this endpoint.
pub struct Guest {
    pub peer: Peer,
    /// The session id, chosen by the peer.
    pub session: u64,
    /// The session's RPC state.
    pub callee: Callee,
    /// The session's one-sided transfers.
    pub target: Target,
    pub links: Vec<LinkId>,
    /// When its last link was lost.
    pub alone_since: Option<Time>,
    /// Distinguishes this session from one with the same id that expired, or that a former endpoint had.
    pub life: u64,
}

/// All inbound sessions.
#[derive(Default)]
pub struct Guests {
    guests: Slab<Guest>,
    by_session: HashMap<(Peer, u64), usize>,
}

impl Guests {
    /// The index of a session, which is created with the given incarnation if it is unknown.
    pub fn enter(&mut self, peer: Peer, session: u64, grants: &Grants, life: u64) -> usize {
        if let Some(place) = self.by_session.get(&(peer, session)) {
            return *place;
        }
        let place = self.guests.insert(Guest {
            peer,
            session,
            callee: Callee::new(grants),
            target: Target::new(peer),
            links: Vec::new(),
            alone_since: None,
            life,
        });
        self.by_session.insert((peer, session), place);
        place
    }

    /// The index of an existing session.
    pub fn known(&self, peer: Peer, session: u64) -> Option<usize> {
        self.by_session.get(&(peer, session)).copied()
    }

    pub fn at(&mut self, place: usize) -> Option<&mut Guest> {
        self.guests.get_mut(place)
    }

    /// The session at this index, if it still has this incarnation: an expired session may have been recreated with the same id.
    pub fn living(&mut self, place: usize, life: u64) -> Option<&mut Guest> {
        self.guests.get_mut(place).filter(|guest| guest.life == life)
    }

    pub fn remove(&mut self, place: usize) {
        if let Some(guest) = self.guests.try_remove(place) {
            self.by_session.remove(&(guest.peer, guest.session));
        }
    }

    /// The index of a session by its id alone, for timers.
    pub fn find(&self, session: u64) -> Option<usize> {
        self.guests.iter().find(|(_, guest)| guest.session == session).map(|(place, _)| place)
    }

    /// This peer's other sessions that have lost all links. When it opens a new session, they belong to an earlier incarnation.
    pub fn abandoned(&self, peer: Peer, but: u64) -> Vec<usize> {
        // A session that never had a link may still be connecting: all joining machines share one identity.
        let abandoned = |guest: &Guest| {
            guest.peer == peer
                && guest.session != but
                && guest.links.is_empty()
                && guest.alone_since.is_some()
        };
        self.guests.iter().filter(|(_, guest)| abandoned(guest)).map(|(place, _)| place).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Guest> {
        self.guests.iter().map(|(_, guest)| guest)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Guest> {
        self.guests.iter_mut().map(|(_, guest)| guest)
    }
}

impl Engine {
    /// Handles the loss of an inbound link.
    pub(super) fn guest_lost(&mut self, at: usize, id: LinkId, now: Time) {
        let Some(guest) = self.guests.at(at) else { return };
        guest.callee.link_lost(id);
        guest.target.link_lost(id, &mut self.regions);
        guest.links.retain(|link| *link != id);
        let (links, session) = (guest.links.clone(), guest.session);
        if links.is_empty() {
            guest.alone_since = Some(now);
            self.timers.set(now + GUEST_STAYS, Alarm::Guest(session));
        }
        // Its frames continue on the remaining links.
        links.into_iter().for_each(|link| self.links.mark(link));
    }

    /// Spreads the data of a peer's reads over all bulk links of its best provider.
    pub(super) fn share_reads(&mut self, at: usize) {
        let Some(guest) = self.guests.at(at).filter(|guest| guest.links.len() > 1 && guest.target.has_next())
        else {
            return;
        };
        let bulk = |id: &LinkId| self.links.at(*id).filter(|linked| linked.lane == Lane::Bulk);
        let provider = |id: &LinkId| Some(bulk(id)?.link()?.provider());
        let Some(best) = guest.links.iter().filter_map(provider).min() else { return };
        let rails: Vec<LinkId> =
            guest.links.iter().filter(|id| provider(id) == Some(best)).copied().collect();
        rails.into_iter().for_each(|id| self.links.mark(id));
    }

    /// Removes a session that has had no link for the session timeout.
    pub(super) fn forget_guest(&mut self, session: u64, now: Time) {
        let Some(at) = self.guests.find(session) else { return };
        let over = self.guests.at(at).is_some_and(|guest| {
            let alone = guest.alone_since.is_none_or(|since| now.since(since) >= GUEST_STAYS);
            guest.links.is_empty() && alone
        });
        if over {
            self.guests.remove(at);
        }
    }

    /// Adds a link to an inbound session.
    pub(super) fn guest_linked(&mut self, at: usize, id: LinkId) {
        if let Some(guest) = self.guests.at(at) {
            guest.links.push(id);
            guest.alone_since = None;
        }
    }

    /// Sets the expiry timer of a new session, in case its link never comes up.
    pub(super) fn await_guest(&mut self, session: u64) {
        self.timers.set(self.now + GUEST_STAYS, Alarm::Guest(session));
    }
}
