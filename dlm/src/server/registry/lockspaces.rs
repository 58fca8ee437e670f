//! Opening and releasing lockspaces.
//!
//! Invariant: this node is a member of a lockspace while its local creations outnumber its releases, or a local client or orphan
//! uses it.

use super::{AcceptResult, CallOutcome, ClientRegistry};
use crate::client::status;
use crate::client::wire::{Open, Release, Reply};
use crate::event::{Event, Owner, PurgeCause};
use crate::server::recovery_state::{ClientRecord, StateChange};
use crate::server::session::Session;
use crate::server::spaces::{LockspacePermissions, is_builtin, is_valid_name};

impl ClientRegistry {
    /// Prepares the lookup of a lockspace's cluster-wide record. Returns the attributes to create it with, or `None` if the call
    /// does not create.
    ///
    /// # Errors
    /// The call needs no lookup: it will be refused, or it opens a built-in lockspace.
    pub fn lookup_attributes(&self, holder: u64, open: &Open) -> Result<Option<LockspacePermissions>, u32> {
        let session = self.sessions.get(&holder).ok_or(status::DISCONNECTED)?;
        if session.space.is_some() || !is_valid_name(&open.name) || is_builtin(&open.name) {
            return Err(status::INVALID);
        }
        if !open.create {
            return Ok(None);
        }
        self.spaces.attributes(&session.peer, open.mode).map(Some)
    }

    /// Adds a lockspace that exists on other nodes, with the attributes from its record.
    ///
    /// # Errors
    /// A status code.
    pub fn add_remote_space(&mut self, name: &[u8], attributes: LockspacePermissions) -> Result<(), u32> {
        self.spaces.add_remote(name, attributes)
    }

    /// Forgets the lockspaces that this node no longer uses, and returns the changes to save.
    pub fn forget_spaces(&mut self) -> Vec<StateChange> {
        let ClientRegistry { spaces, sessions, orphans, expected, .. } = self;
        let is_in =
            |session: &Session, name: &[u8]| session.space.as_ref().is_some_and(|(_, space)| space == name);
        let gone = spaces.forget_unused(|name| {
            orphans.any(|row| row.space == name)
                || sessions.values().any(|session| is_in(session, name))
                || expected.values().any(|program| program.space == name)
        });
        gone.into_iter().map(StateChange::NoSpace).collect()
    }

    /// This node's lockspaces, except the built-in ones.
    pub fn spaces(&self) -> Vec<(Vec<u8>, LockspacePermissions)> {
        self.spaces.all()
    }

    /// True if this node is a member of the lockspace.
    pub fn has_space(&self, name: &[u8]) -> bool {
        self.spaces.has(name)
    }

    pub(super) fn open(&mut self, holder: u64, open: &Open) -> AcceptResult {
        let session = self.sessions.get(&holder).ok_or(status::DISCONNECTED)?;
        if session.space.is_some() {
            return Err(status::INVALID);
        }
        let mut peer = session.peer;
        let space = match open.create {
            true => self.spaces.create(&open.name, &peer, open.mode, open.exclusive)?,
            false => self.spaces.open(&open.name, &peer)?,
        };
        // A client in the process view sees a pid that differs from SO_PEERCRED's. For a client outside the daemon's pid
        // namespace, as on the host of a local cluster, SO_PEERCRED gives 0.
        let on_host = peer.pid == 0 || open.pid == 0 || open.pid == peer.pid;
        if open.pid != 0 {
            peer.pid = open.pid;
        }
        // Ticket 0 means none.
        let ticket = open.keeps.then(|| self.tickets.next_u64() | 1);
        let program = ticket.map(|ticket| ClientRecord {
            ticket,
            pid: peer.pid,
            uid: peer.uid,
            space: space.name.clone(),
            on_host,
        });
        // Save the client's record first. If saving the lockspace then fails, the rollback only deletes a file, which works on a
        // full disk.
        self.changes.extend(program.map(StateChange::Program));
        if !is_builtin(&open.name) {
            self.changes.push(StateChange::Space(space.clone()));
        }
        let session = self.session(holder)?;
        session.on_host = on_host;
        (session.space, session.peer, session.ticket) = (Some((space.number(), space.name)), peer, ticket);
        Ok((0, Vec::new()))
    }

    /// Undoes and refuses a resumable `Open` whose state could not be saved.
    pub fn undo_open(&mut self, holder: u64, tag: u64, open: &Open) -> CallOutcome {
        if open.create {
            self.spaces.undo_create(&open.name);
        }
        let session = self.sessions.get_mut(&holder);
        let ticket = session.and_then(|session| {
            session.space = None;
            session.ticket.take()
        });
        let refused = Reply { tag, status: status::NOT_PERSISTED, ..Reply::default() };
        let changes = ticket.map(StateChange::NoProgram).into_iter().collect();
        CallOutcome { replies: vec![refused], changes, ..CallOutcome::default() }
    }

    /// Releases a lockspace. The caller's own locks are dropped even if the lockspace remains, since the client closes its
    /// handle.
    pub(super) fn release(&mut self, holder: u64, release: &Release) -> AcceptResult {
        let Release { name, force } = release;
        let session = self.sessions.get(&holder).ok_or(status::DISCONNECTED)?;
        let (peer, own) = (session.peer, session.owner);
        let is_in = |session: &&Session| session.space.as_ref().is_some_and(|(_, space)| space == name);
        let others: Vec<Owner> = self
            .sessions
            .values()
            .filter(|session| session.owner != own && session.has_locks())
            .filter(is_in)
            .map(|session| session.owner)
            .collect();
        let is_used = !others.is_empty() || self.orphans.any(|row| row.space == *name);
        let is_gone = self.spaces.release(name, &peer, is_used, *force)?;
        self.changes.push(match self.spaces.find(name) {
            Some(space) => StateChange::Space(space.clone()),
            None => StateChange::NoSpace(name.clone()),
        });
        let mut events = vec![Event::Gone(PurgeCause::Holder(own)), Event::Gone(PurgeCause::OrphansOf(own))];
        if is_gone {
            events.extend(others.into_iter().map(|owner| Event::Gone(PurgeCause::Holder(owner))));
            let orphans = self.take_orphans(|row| row.space == *name);
            events.extend(orphans.into_iter().map(|owner| Event::Gone(PurgeCause::OrphansOf(owner))));
            for session in self.sessions.values_mut() {
                if session.space.as_ref().is_some_and(|(_, space)| space == name) {
                    session.clear();
                    session.space = None;
                }
            }
        }
        Ok((0, events))
    }
}
