//! The sessions, lockspaces and orphans of one node. Pure: calls and effects in; replies, notices and events out.
//!
//! Invariant: client lock ids are unique among existing locks. Permissions and limits are checked here, before a call reaches the
//! lock table.

mod opening;
mod purging;
mod resuming;

use super::book::{Page, Program};
use super::circles::circles;
use super::elsewhere::{Listing, Survey};
use super::orphans::Orphans;
use super::session::{Peer, Session};
use super::spaces::Spaces;
use super::told::Told;
use crate::client::status;
use crate::client::wire::{Call, Reply, Row, What};
use crate::event::{Effect, Event, Owner};
use base::{NodeId, Prng, Time};
use std::collections::BTreeMap;

/// Maximum rows per reply.
const ROWS_MAX: usize = 1_024;
/// Maximum locks per user on this node. Root and the daemon's user are exempt.
const LOCKS_OF_USER_MAX: usize = 131_072;

/// The outputs of one call.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The reply to the client, possibly in several parts.
    pub replies: Vec<Reply>,
    /// Events for the lock manager.
    pub events: Vec<Event>,
    /// Changes to save before the replies are sent.
    pub pages: Vec<Page>,
}

/// The server's state for all local clients.
#[derive(Debug)]
pub struct Register {
    node: NodeId,
    sessions: BTreeMap<u64, Session>,
    spaces: Spaces,
    orphans: Orphans,
    last_lkid: u32,
    /// Clients of the previous run that have not resumed, by ticket.
    expected: BTreeMap<u64, Program>,
    tickets: Prng,
    pages: Vec<Page>,
}

/// An accepted call's client lock id and its events, or the status code of a refusal.
type Accepted = Result<(u32, Vec<Event>), u32>;

impl Register {
    /// An empty registry. `owner` is the daemon's uid, and `seed` the secret for resume tickets.
    pub fn new(node: NodeId, owner: u32, seed: u64) -> Register {
        Register {
            node,
            sessions: BTreeMap::new(),
            spaces: Spaces::new(owner),
            orphans: Orphans::default(),
            last_lkid: 0,
            expected: BTreeMap::new(),
            tickets: Prng::new(seed),
            pages: Vec::new(),
        }
    }

    /// Adds the session of a new connection.
    pub fn enter(&mut self, owner: Owner, peer: Peer) {
        self.sessions.insert(owner.holder, Session::new(owner, peer));
    }

    /// Removes a session. The caller must remove its owner from the lock manager and save the returned changes.
    pub fn leave(&mut self, holder: u64, now: Time) -> Vec<Page> {
        let Some(session) = self.sessions.remove(&holder) else { return Vec::new() };
        let lasting = session.lasting(now);
        let mut pages: Vec<Page> = lasting.iter().map(|(_, row)| Page::Orphan(row.clone())).collect();
        pages.extend(session.ticket.map(Page::NoProgram));
        self.orphans.add(session.owner, lasting, now);
        pages
    }

    /// Applies an effect to its owner's session.
    pub fn effect(&mut self, holder: u64, effect: Effect, now: Time) -> Told {
        let adopted = match &effect {
            Effect::Granted(grant) => self.orphans.adopted(grant.lock),
            _ => None,
        };
        let told = self.sessions.get_mut(&holder).map(|session| session.effect(effect, now));
        Told { pages: adopted.map(Page::NoOrphan).into_iter().collect(), ..told.unwrap_or_default() }
    }

    /// Handles a call. `is_late`: the client has too many unread notices, and gets no new locks until it reads them.
    pub fn call(&mut self, holder: u64, call: Call, is_late: bool, now: Time) -> Outcome {
        let tag = call.tag;
        let opens = matches!(call.what, Some(What::Open(_)));
        let accepted = match call.what {
            Some(What::Lock(_) | What::Convert(_)) if is_late => Err(status::NO_ROOM),
            Some(what) => self.accept(holder, tag, what, now),
            None => Err(status::INVALID),
        };
        let (status, lkid, events) = match accepted {
            Ok((lkid, events)) => (status::OK, lkid, events),
            Err(status) => (status, 0, Vec::new()),
        };
        let session = self.sessions.get(&holder).filter(|_| opens);
        let ticket = session.and_then(|session| session.ticket).unwrap_or_default();
        let replies = vec![Reply { tag, status, lkid, ticket, ..Reply::default() }];
        Outcome { replies, events, pages: std::mem::take(&mut self.pages) }
    }

    fn accept(&mut self, holder: u64, tag: u64, what: What, now: Time) -> Accepted {
        match what {
            What::Open(open) => self.open(holder, &open),
            What::Release(release) => self.release(holder, &release),
            What::Purge(purge) => self.purge(holder, &purge),
            What::Lock(lock) => {
                let uid = self.session(holder)?.peer.uid;
                if !self.spaces.is_privileged(uid) && self.locks_of(uid) >= LOCKS_OF_USER_MAX {
                    return Err(status::NO_ROOM);
                }
                self.may_adopt(holder, &lock)?;
                let lkid = self.free_lkid();
                let event = self.session(holder)?.lock(tag, lkid, &lock, now)?;
                Ok((lkid, vec![event]))
            }
            What::Convert(convert) => {
                let event = self.session(holder)?.convert(tag, &convert, now)?;
                Ok((convert.lkid, vec![event]))
            }
            What::Unlock(unlock) => {
                let event = self.session(holder)?.unlock(tag, &unlock)?;
                Ok((unlock.lkid, event.into_iter().collect()))
            }
            // In a purge, pid 0 means every process.
            What::Process(0) => Err(status::INVALID),
            What::Process(pid) => {
                self.session(holder)?.peer.pid = pid;
                Ok((0, Vec::new()))
            }
            What::Cancel(lkid) => {
                let event = self.session(holder)?.cancel(tag, lkid, false)?;
                Ok((lkid, event.into_iter().collect()))
            }
            What::DeadlockCancel(lkid) => {
                let event = self.session(holder)?.cancel(tag, lkid, true)?;
                Ok((lkid, event.into_iter().collect()))
            }
            What::Resume(ticket) => self.resume(holder, ticket),
            What::Declare(declare) => {
                let is_free = !self.is_taken(declare.lkid) && declare.lkid != 0;
                let session = self.session(holder)?;
                let event = match is_free && session.is_resuming {
                    true => session.declare(tag, &declare, now)?,
                    false => return Err(status::INVALID),
                };
                Ok((declare.lkid, vec![event]))
            }
            What::Resumed(()) => {
                self.session(holder)?.is_resuming = false;
                Ok((0, Vec::new()))
            }
            // `connection.rs` handles these.
            What::List(()) | What::Waits(()) | What::About(()) => Err(status::INVALID),
        }
    }

    fn session(&mut self, holder: u64) -> Result<&mut Session, u32> {
        self.sessions.get_mut(&holder).ok_or(status::GONE)
    }

    /// Allocates an unused client lock id.
    fn free_lkid(&mut self) -> u32 {
        loop {
            self.last_lkid = self.last_lkid.checked_add(1).unwrap_or(1);
            if !self.is_taken(self.last_lkid) {
                return self.last_lkid;
            }
        }
    }

    fn is_taken(&self, lkid: u32) -> bool {
        self.orphans.has_lock(lkid) || self.sessions.values().any(|session| session.has_lock(lkid))
    }

    /// The number of this user's granted, waiting and orphaned locks.
    fn locks_of(&self, uid: u32) -> usize {
        let sessions = self.sessions.values().filter(|session| session.peer.uid == uid);
        sessions.map(Session::locks).sum::<usize>() + self.orphans.of(uid)
    }

    /// The locks of this node's clients.
    pub fn rows(&self, now: Time) -> Vec<Row> {
        let mut rows: Vec<Row> = self.sessions.values().flat_map(|session| session.rows(now)).collect();
        rows.extend(self.orphans.rows(now));
        rows
    }

    /// Builds the reply to `List` from the local locks and the other nodes' listing.
    pub fn list(&self, tag: u64, elsewhere: Listing, now: Time) -> Vec<Reply> {
        let mut rows = self.rows(now);
        rows.extend(elsewhere.rows);
        rows.sort_by(|a, b| (&a.space, &a.name, a.node, a.lkid).cmp(&(&b.space, &b.name, b.node, b.lkid)));
        let parts = rows.chunks(ROWS_MAX).map(|rows| Reply { tag, rows: rows.to_vec(), ..Reply::default() });
        in_parts(tag, parts.collect(), &elsewhere.silent)
    }

    /// Builds the reply to `Waits`: the wait-for cycles between clients.
    pub fn waits(&self, tag: u64, seen: Survey, now: Time) -> Vec<Reply> {
        let mut rows = self.rows(now);
        rows.extend(seen.elsewhere.rows);
        let waits = circles(&seen.sightings, &rows);
        let parts =
            waits.chunks(ROWS_MAX).map(|part| Reply { tag, waits: part.to_vec(), ..Reply::default() });
        in_parts(tag, parts.collect(), &seen.elsewhere.silent)
    }
}

/// Makes at least one reply part. All but the last have `more` set, and the last lists the silent nodes.
fn in_parts(tag: u64, mut parts: Vec<Reply>, silent: &[NodeId]) -> Vec<Reply> {
    parts.iter_mut().for_each(|part| part.more = true);
    let mut last = parts.pop().unwrap_or(Reply { tag, ..Reply::default() });
    (last.more, last.silent) = (false, silent.iter().map(|node| node.0).collect());
    parts.push(last);
    parts
}

#[cfg(test)]
mod tests;
