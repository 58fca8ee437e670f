//! Purging orphans, for a client on this node or another.
//!
//! Invariant: only root and the daemon's user may purge another user's orphans.

use super::{AcceptResult, ClientRegistry};
use crate::client::status;
use crate::client::wire::{Lock, LockRow, Purge};
use crate::event::{Event, Owner, PurgeCause};
use crate::flags::Flags;
use crate::server::PurgeRequest;
use crate::server::recovery_state::StateChange;
use base::NodeId;

impl ClientRegistry {
    /// If the purge targets another node, returns that node and the request for it.
    ///
    /// # Errors
    /// A status code: the client may not make this purge.
    pub fn remote_purge(&self, holder: u64, purge: &Purge) -> Result<Option<(NodeId, PurgeRequest)>, u32> {
        if purge.node == 0 || purge.node == self.node.0 {
            return Ok(None);
        }
        let session = self.sessions.get(&holder).ok_or(status::DISCONNECTED)?;
        let (_, space) = session.space.clone().ok_or(status::INVALID)?;
        if purge.pid == session.peer.pid {
            // Refuse a remote purge of the caller's own pid: the client library would wrongly conclude that its own locks were dropped.
            return Err(status::INVALID);
        }
        let order = PurgeRequest { space, pid: purge.pid, uid: session.peer.uid };
        Ok(Some((NodeId(purge.node), order)))
    }

    pub(super) fn purge(&mut self, holder: u64, purge: &Purge) -> AcceptResult {
        let session = self.sessions.get_mut(&holder).ok_or(status::DISCONNECTED)?;
        let (owner, peer) = (session.owner, session.peer);
        let (_, space) = session.space.clone().ok_or(status::INVALID)?;
        if purge.pid == peer.pid {
            session.clear();
            return Ok((
                0,
                vec![Event::Gone(PurgeCause::Holder(owner)), Event::Gone(PurgeCause::OrphansOf(owner))],
            ));
        }
        let events = self.purge_orphans(&PurgeRequest { space, pid: purge.pid, uid: peer.uid })?;
        Ok((0, events))
    }

    /// Only the orphan's own user, root or the daemon's user may adopt it.
    pub(super) fn may_adopt(&mut self, holder: u64, lock: &Lock) -> Result<(), u32> {
        let session = self.session(holder)?;
        let uid = session.peer.uid;
        let space = session.space.as_ref().map(|(_, space)| space.clone()).unwrap_or_default();
        if !Flags(lock.flags).has(Flags::ORPHAN) || self.spaces.is_privileged(uid) {
            return Ok(());
        }
        let is_it = |row: &LockRow| row.space == space && row.name == lock.name;
        let is_others = self.orphans.any(is_it) && !self.orphans.any(|row| is_it(row) && row.uid == uid);
        if is_others { Err(status::NOT_PERMITTED) } else { Ok(()) }
    }

    /// Purges local orphans.
    ///
    /// # Errors
    /// [`status::NOT_PERMITTED`] if all matching orphans belong to other users.
    pub fn purge_orphans(&mut self, order: &PurgeRequest) -> Result<Vec<Event>, u32> {
        let may = self.spaces.is_privileged(order.uid);
        let is_meant = |row: &LockRow| row.space == order.space && (order.pid == 0 || row.pid == order.pid);
        let owners = self.take_orphans(|row| is_meant(row) && (may || row.uid == order.uid));
        if owners.is_empty() && self.orphans.any(is_meant) {
            return Err(status::NOT_PERMITTED);
        }
        Ok(owners.into_iter().map(|owner| Event::Gone(PurgeCause::OrphansOf(owner))).collect())
    }

    pub(super) fn take_orphans(&mut self, wanted: impl Fn(&LockRow) -> bool) -> Vec<Owner> {
        let (owners, lkids) = self.orphans.take(wanted);
        self.changes.extend(lkids.into_iter().map(StateChange::NoOrphan));
        owners
    }

    /// Takes the changes to save that were made outside a call.
    pub fn take_changes(&mut self) -> Vec<StateChange> {
        std::mem::take(&mut self.changes)
    }
}
