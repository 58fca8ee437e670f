//! Clearing set-id bits and file capabilities as ext4 does, where the kernel leaves that to the filesystem.

use super::Requester;
use crate::model::{Attr, DIRECTORY, Error, KIND_MASK};
use crate::mount::processes;
use crate::rpc::{NamespaceOp, Setattr};
use rustix::io::Errno;

impl Requester<'_> {
    pub fn is_in_group(&self, gid: u32) -> bool {
        self.caller.gid == gid || processes::has_group(&**self.processes, self.header.pid, gid)
    }

    /// The bits that go when a process without privileges changes the file. Set-group-id without group execute stays for
    /// the members of the group.
    fn set_id_bits(&self, attr: &Attr) -> u32 {
        let loses_group =
            attr.mode & libc::S_ISGID != 0 && (attr.mode & libc::S_IXGRP != 0 || !self.is_in_group(attr.gid));
        attr.mode & libc::S_ISUID | if loses_group { libc::S_ISGID } else { 0 }
    }

    /// Clears capabilities and set-id bits before a write or an allocation, under its lock.
    pub async fn drop_privileges(&self, clears_set_id: bool) -> Result<(), Error> {
        let bits = |attr: &Attr| if clears_set_id { self.set_id_bits(attr) } else { 0 };
        self.client.drop_privileges(self.header.nodeid, bits).await
    }

    /// Clears set-group-id on a truncation or a change of owner, where the kernel clears only the bits that grant
    /// something.
    pub async fn drop_set_group_id(&self, change: &mut Setattr) -> Result<(), Error> {
        if self.caller.uid != 0 {
            let attr = self.stored_attributes().await?;
            if attr.mode & KIND_MASK != DIRECTORY && self.set_id_bits(&attr) & libc::S_ISGID != 0 {
                change.mode = Some(change.mode.unwrap_or(attr.mode) & !libc::S_ISGID);
            }
        }
        Ok(())
    }

    /// Clears set-group-id before an ACL is set by a process that the kernel has found not to be in the file's group.
    pub async fn clear_set_group_id(&self) -> Result<(), Error> {
        let Attr { ino, mode, .. } = self.stored_attributes().await?;
        if mode & libc::S_ISGID != 0 {
            let mode = Some(mode & !libc::S_ISGID);
            self.client.ask(NamespaceOp::Setattr(Setattr { ino, mode, ..Setattr::default() })).await?;
        }
        Ok(())
    }

    /// The attributes that the metadata server has, which lack the size of a file that is being written.
    pub async fn stored_attributes(&self) -> Result<Attr, Error> {
        Ok(self.client.ask(NamespaceOp::Getattr(self.header.nodeid)).await?.attr.ok_or(Errno::IO)?)
    }
}
