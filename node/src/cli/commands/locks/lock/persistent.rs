//! `ssi lock -u`: releases a persistent lock, on whichever node it was taken.
//!
//! Invariant: no other lock is released with it.

use super::Lock;
use super::failure::{ExitError, NOT_FOUND};
use super::session::LockSession;
use dlm::client::status;
use dlm::client::wire::{LockRow, Operation, Purge, Unlock};
use dlm::{Flags, Mode};
use std::os::unix::ffi::OsStrExt;

impl Lock {
    /// Finds the orphan lock, adopts it and releases it.
    pub(super) fn release_persistent(&self, mut session: LockSession) -> Result<u8, ExitError> {
        let mut rows = session.call(Operation::List(()))?.rows;
        rows.retain(|row| row.orphan && row.space == self.space().as_bytes());
        let is_meant = |row: &&LockRow| row.name == self.name.as_bytes();
        let Some(row) = rows.iter().find(is_meant) else {
            let words = format!("{}: no such persistent lock", self.name.to_string_lossy());
            return Err(ExitError::new(NOT_FOUND, words));
        };
        let end = match row.granted.and_then(Mode::from_number) {
            Some(mode) => self.take(&mut session, mode, Flags::ORPHAN | Flags::NOQUEUE, 0)?,
            None => return Err(self.refused(status::NOT_FOUND)),
        };
        match end.status {
            status::OK => {}
            status::NOT_FOUND => return self.release_remote(&mut session, row, &rows),
            other => {
                session.warn_if_blocked("was not released");
                return Err(self.refused(other));
            }
        }
        let end = session.complete(Operation::Unlock(Unlock { lkid: end.lkid, ..Unlock::default() }))?;
        match end.status {
            status::UNLOCKED => Ok(0),
            other => Err(self.refused(other)),
        }
    }

    /// Releases a lock held on another node. That purges all orphans of the owning process there, so it is refused if there are
    /// several.
    fn release_remote(
        &self,
        session: &mut LockSession,
        left: &LockRow,
        rows: &[LockRow],
    ) -> Result<u8, ExitError> {
        let LockRow { node, pid, .. } = *left;
        if rows.iter().filter(|row| (row.node, row.pid) == (node, pid)).count() > 1 {
            let name = self.name.to_string_lossy();
            let words =
                format!("{name}: process {pid} left several locks on node {node}: release this one there");
            return Err(ExitError::new(NOT_FOUND, words));
        }
        session.call(Operation::Purge(Purge { node, pid }))?;
        Ok(0)
    }
}
