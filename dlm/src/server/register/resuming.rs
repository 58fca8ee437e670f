//! Restores the previous run's state, and resumes its clients.
//!
//! Invariant: a ticket is valid once, and only for the user that it was issued to.

use super::{Accepted, Register};
use crate::client::status;
use crate::client::wire::{self, Row};
use crate::event::{Event, Owner};
use crate::flags::Flags;
use crate::server::book::{Left, Program};
use crate::server::session::Peer;
use base::Time;

impl Register {
    /// Loads the previous run's lockspaces and clients. `reclaim_orphan` handles its orphans.
    pub fn restore(&mut self, left: &Left) {
        left.spaces.iter().for_each(|space| self.spaces.restore(space.clone()));
        self.expected = left.programs.iter().map(|program| (program.ticket, program.clone())).collect();
    }

    /// True once every expected client has finished reclaiming.
    pub fn is_complete(&self) -> bool {
        self.expected.is_empty() && self.sessions.values().all(|session| !session.is_resuming)
    }

    /// Ends the grace period, and returns the clients that did not resume in time.
    pub fn give_up(&mut self) -> Vec<Program> {
        for session in self.sessions.values_mut() {
            session.is_resuming = false;
        }
        std::mem::take(&mut self.expected).into_values().collect()
    }

    pub(super) fn resume(&mut self, holder: u64, ticket: u64) -> Accepted {
        let peer = self.sessions.get(&holder).ok_or(status::GONE)?.peer;
        let program = self.expected.get(&ticket).filter(|program| program.uid == peer.uid);
        let program = program.ok_or(status::GONE)?.clone();
        let space = self.spaces.find(&program.space).ok_or(status::GONE)?;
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
    pub fn declare_orphan(&mut self, owner: Owner, row: &Row, now: Time) -> Result<Event, u32> {
        self.enter(owner, Peer { pid: row.pid, uid: row.uid, gid: 0 });
        if row.parent != 0 {
            return Err(status::INVALID);
        }
        let space = self.spaces.find(&row.space).ok_or(status::NOT_THERE)?;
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
        let declare = wire::Declare { lkid, lock: Some(lock), granted: true, value: Vec::new(), token };
        session.declare(0, &declare, now)
    }
}
