//! The sessions, lockspaces and orphans of one node. Pure: calls and effects in; replies, notices and events out.
//!
//! Invariant: client lock ids are unique among existing locks. Permissions and limits are checked here, before a call reaches the
//! lock table.

mod lockspaces;
mod purge;
mod resume;

use super::completions::EffectOutcome;
use super::cycles::client_cycles;
use super::orphans::OrphanLocks;
use super::recovery_state::{ClientRecord, StateChange};
use super::remote::{RemoteLockListing, WaitSnapshot};
use super::session::{PeerCredentials, Session};
use super::spaces::Lockspaces;
use crate::client::status;
use crate::client::wire::{Call, LockRow, Operation, Reply};
use crate::event::{Effect, Event, Owner};
use base::{NodeId, Prng, Time};
use std::collections::BTreeMap;

/// Maximum rows per reply.
const ROWS_MAX: usize = 1_024;
/// Maximum locks per user on this node. Root and the daemon's user are exempt.
const LOCKS_OF_USER_MAX: usize = 131_072;

/// The outputs of one call.
#[derive(Debug, Default)]
pub struct CallOutcome {
    /// The reply to the client, possibly in several parts.
    pub replies: Vec<Reply>,
    /// Events for the lock manager.
    pub events: Vec<Event>,
    /// Changes to save before the replies are sent.
    pub changes: Vec<StateChange>,
}

/// The server's state for all local clients.
#[derive(Debug)]
pub struct ClientRegistry {
    node: NodeId,
    sessions: BTreeMap<u64, Session>,
    spaces: Lockspaces,
    orphans: OrphanLocks,
    last_lkid: u32,
    /// Clients of the previous run that have not resumed, by ticket.
    expected: BTreeMap<u64, ClientRecord>,
    tickets: Prng,
    changes: Vec<StateChange>,
}

/// An accepted call's client lock id and its events, or the status code of a refusal.
type AcceptResult = Result<(u32, Vec<Event>), u32>;

impl ClientRegistry {
    /// An empty registry. `owner` is the daemon's uid, and `seed` the secret for resume tickets.
    pub fn new(node: NodeId, owner: u32, seed: u64) -> ClientRegistry {
        ClientRegistry {
            node,
            sessions: BTreeMap::new(),
            spaces: Lockspaces::new(owner),
            orphans: OrphanLocks::default(),
            last_lkid: 0,
            expected: BTreeMap::new(),
            tickets: Prng::new(seed),
            changes: Vec::new(),
        }
    }

    /// Adds the session of a new connection.
    pub fn enter(&mut self, owner: Owner, peer: PeerCredentials) {
        self.sessions.insert(owner.holder, Session::new(owner, peer));
    }

    /// Removes a session. The caller must remove its owner from the lock manager and save the returned changes.
    pub fn leave(&mut self, holder: u64, now: Time) -> Vec<StateChange> {
        let Some(session) = self.sessions.remove(&holder) else { return Vec::new() };
        let lasting = session.persistent_locks(now);
        let mut changes: Vec<StateChange> =
            lasting.iter().map(|(_, row)| StateChange::Orphan(row.clone())).collect();
        changes.extend(session.ticket.map(StateChange::NoProgram));
        self.orphans.add(session.owner, lasting, now);
        changes
    }

    /// Applies an effect to its owner's session.
    pub fn effect(&mut self, holder: u64, effect: Effect, now: Time) -> EffectOutcome {
        let adopted = match &effect {
            Effect::Granted(grant) => self.orphans.adopted(grant.lock),
            _ => None,
        };
        let output = self.sessions.get_mut(&holder).map(|session| session.effect(effect, now));
        EffectOutcome {
            changes: adopted.map(StateChange::NoOrphan).into_iter().collect(),
            ..output.unwrap_or_default()
        }
    }

    /// Handles a call. `is_late`: the client has too many unread notices, and gets no new locks until it reads them.
    pub fn call(&mut self, holder: u64, call: Call, is_late: bool, now: Time) -> CallOutcome {
        let tag = call.tag;
        let opens = matches!(call.what, Some(Operation::Open(_)));
        let accepted = match call.what {
            Some(Operation::Lock(_) | Operation::Convert(_)) if is_late => Err(status::LIMIT_REACHED),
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
        CallOutcome { replies, events, changes: std::mem::take(&mut self.changes) }
    }

    fn accept(&mut self, holder: u64, tag: u64, what: Operation, now: Time) -> AcceptResult {
        match what {
            Operation::Open(open) => self.open(holder, &open),
            Operation::Release(release) => self.release(holder, &release),
            Operation::Purge(purge) => self.purge(holder, &purge),
            Operation::Lock(lock) => {
                let uid = self.session(holder)?.peer.uid;
                if !self.spaces.is_privileged(uid) && self.locks_of(uid) >= LOCKS_OF_USER_MAX {
                    return Err(status::LIMIT_REACHED);
                }
                self.may_adopt(holder, &lock)?;
                let lkid = self.free_lkid();
                let event = self.session(holder)?.lock(tag, lkid, &lock, now)?;
                Ok((lkid, vec![event]))
            }
            Operation::Convert(convert) => {
                let event = self.session(holder)?.convert(tag, &convert, now)?;
                Ok((convert.lkid, vec![event]))
            }
            Operation::Unlock(unlock) => {
                let event = self.session(holder)?.unlock(tag, &unlock)?;
                Ok((unlock.lkid, event.into_iter().collect()))
            }
            // A client may not take pid 0, which means "every process" in a purge.
            Operation::Process(0) => Err(status::INVALID),
            Operation::Process(pid) => {
                self.session(holder)?.peer.pid = pid;
                Ok((0, Vec::new()))
            }
            Operation::Cancel(lkid) => {
                let event = self.session(holder)?.cancel(tag, lkid, false)?;
                Ok((lkid, event.into_iter().collect()))
            }
            Operation::DeadlockCancel(lkid) => {
                let event = self.session(holder)?.cancel(tag, lkid, true)?;
                Ok((lkid, event.into_iter().collect()))
            }
            Operation::Resume(ticket) => self.resume(holder, ticket),
            Operation::Declare(declare) => {
                let is_free = !self.is_taken(declare.lkid) && declare.lkid != 0;
                let session = self.session(holder)?;
                let event = match is_free && session.is_resuming {
                    true => session.reclaim(tag, &declare, now)?,
                    false => return Err(status::INVALID),
                };
                Ok((declare.lkid, vec![event]))
            }
            Operation::Resumed(()) => {
                self.session(holder)?.is_resuming = false;
                Ok((0, Vec::new()))
            }
            // `connection.rs` handles these queries before they reach the registry.
            Operation::List(()) | Operation::Waits(()) | Operation::About(()) => Err(status::INVALID),
        }
    }

    fn session(&mut self, holder: u64) -> Result<&mut Session, u32> {
        self.sessions.get_mut(&holder).ok_or(status::DISCONNECTED)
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
        sessions.map(Session::locks).sum::<usize>() + self.orphans.count_for(uid)
    }

    /// The locks of this node's clients.
    pub fn rows(&self, now: Time) -> Vec<LockRow> {
        let mut rows: Vec<LockRow> = self.sessions.values().flat_map(|session| session.rows(now)).collect();
        rows.extend(self.orphans.rows(now));
        rows
    }

    /// Builds the reply to `List` from the local locks and the other nodes' listing.
    pub fn list(&self, tag: u64, elsewhere: RemoteLockListing, now: Time) -> Vec<Reply> {
        let mut rows = self.rows(now);
        rows.extend(elsewhere.rows);
        rows.sort_by(|a, b| (&a.space, &a.name, a.node, a.lkid).cmp(&(&b.space, &b.name, b.node, b.lkid)));
        let parts = rows.chunks(ROWS_MAX).map(|rows| Reply { tag, rows: rows.to_vec(), ..Reply::default() });
        in_parts(tag, parts.collect(), &elsewhere.silent)
    }

    /// Builds the reply to `Waits`: the wait-for cycles between clients.
    pub fn waits(&self, tag: u64, seen: WaitSnapshot, now: Time) -> Vec<Reply> {
        let mut rows = self.rows(now);
        rows.extend(seen.elsewhere.rows);
        let waits = client_cycles(&seen.sightings, &rows);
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
