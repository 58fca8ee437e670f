//! Restores the previous run's state, and resumes its clients.
//!
//! Invariant: a ticket is valid once, and only for the user that it was issued to.

use super::{AcceptResult, ClientRegistry};
use crate::client::status;
use crate::client::wire::{self, LockRow};
use crate::event::{Event, Owner};
use crate::flags::Flags;
use crate::server::recovery_state::{ClientRecord, RecoveredState};
use crate::server::session::PeerCredentials;
use base::Time;

impl ClientRegistry {
    /// Loads the previous run's lockspaces and clients. `reclaim_orphan` handles its orphans.
    pub fn restore(&mut self, left: &RecoveredState) {
        left.spaces.iter().for_each(|space| self.spaces.restore(space.clone()));
        self.expected = left.programs.iter().map(|program| (program.ticket, program.clone())).collect();
    }

    /// True once every expected client has finished reclaiming.
    pub fn is_complete(&self) -> bool {
        self.expected.is_empty() && self.sessions.values().all(|session| !session.is_resuming)
    }

    /// Ends the grace period, and returns the clients that did not resume in time.
    pub fn end_grace_period(&mut self) -> Vec<ClientRecord> {
        for session in self.sessions.values_mut() {
            session.is_resuming = false;
        }
        std::mem::take(&mut self.expected).into_values().collect()
    }

    pub(super) fn resume(&mut self, holder: u64, ticket: u64) -> AcceptResult {
        let peer = self.sessions.get(&holder).ok_or(status::DISCONNECTED)?.peer;
        let program = self.expected.get(&ticket).filter(|program| program.uid == peer.uid);
        let program = program.ok_or(status::DISCONNECTED)?.clone();
        let space = self.spaces.find(&program.space).ok_or(status::DISCONNECTED)?;
        let space = (space.number(), space.name.clone());
        let session = self.session(holder)?;
        if session.space.is_some() {
            return Err(status::INVALID);
        }
        (session.space, session.ticket, session.is_resuming) = (Some(space), Some(ticket), true);
        (session.peer.pid, session.on_host) = (program.pid, program.on_host);
        self.expected.remove(&ticket);
        Ok((0, Vec::new()))
    }

    /// Reclaims an orphan of the previous run for a temporary owner, which the caller then removes.
    ///
    /// # Errors
    /// A status code: the lockspace is gone, or the orphan was a child lock, whose parent is no longer known.
    pub fn reclaim_orphan(&mut self, owner: Owner, row: &LockRow, now: Time) -> Result<Event, u32> {
        self.enter(owner, PeerCredentials { pid: row.pid, uid: row.uid, gid: 0 });
        if row.parent != 0 {
            return Err(status::INVALID);
        }
        let space = self.spaces.find(&row.space).ok_or(status::NOT_FOUND)?;
        let space = (space.number(), space.name.clone());
        let lock = wire::Lock {
            name: row.name.clone(),
            mode: row.granted.ok_or(status::INVALID)?,
            flags: Flags::PERSISTENT.0,
            ..wire::Lock::default()
        };
        let (lkid, token) = (row.lkid, row.token);
        let session = self.session(owner.holder)?;
        session.space = Some(space);
        let declare = wire::Reclaim { lkid, lock: Some(lock), granted: true, value: Vec::new(), token };
        session.reclaim(0, &declare, now)
    }
}
