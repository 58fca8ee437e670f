//! Checks once more that a change of attributes, or a removal from a sticky directory, comes from the file's owner.
//!
//! The kernel checks that against the owner that it has last been told, however long ago. So after another node's chown,
//! it would let the former owner change the mode, or even make the file set-user-id for the new one.

use super::Requester;
use crate::model::{Attr, EntryName, Error};
use crate::rpc::{NamespaceOp, Setattr, idempotent};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use std::fs;
use std::path::Path;

const SET_ID: u32 = libc::S_ISUID | libc::S_ISGID;

/// Whoever may write a file may set its times to now, and makes the kernel clear its set-id bits.
fn needs_owner(change: &Setattr, old: &Attr) -> bool {
    let only_clears = |mode: u32| (mode ^ old.mode) & 0o7777 & !(old.mode & SET_ID) == 0;
    change.uid.or(change.gid).is_some()
        || [change.atime, change.mtime].iter().flatten().any(|time| !time.now)
        || change.mode.is_some_and(|mode| !only_clears(mode))
}

/// Whether a thread that has made a request as `caller` has the rights of `owner`. `None` if it cannot be seen.
fn is_privileged(thread: &Path, caller: u32, owner: u32) -> Option<bool> {
    let status = fs::read_to_string(thread.join("status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().last());
    let capabilities = CapabilitySet::from_bits_retain(u64::from_str_radix(field("CapEff:")?, 16).ok()?);
    // An overlay acts with the rights of whoever has mounted it.
    let is_overlay = field("Uid:")?.parse() != Ok(caller);
    if !is_overlay && !capabilities.intersects(CapabilitySet::FOWNER | CapabilitySet::CHOWN) {
        return Some(false);
    }
    if fs::read_link(thread.join("ns/user")).ok()? == fs::read_link("/proc/self/ns/user").ok()? {
        return Some(true);
    }
    // In a user namespace of its own, it has those rights only over the users that are mapped there.
    let has_owner = |line: &str| {
        let numbers = Vec::from_iter(line.split_whitespace().flat_map(str::parse::<u64>));
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&owner.into()))
    };
    Some(fs::read_to_string(thread.join("uid_map")).ok()?.lines().any(has_owner))
}

impl Requester<'_> {
    fn acts_for(&self, owner: u32) -> bool {
        let (caller, thread) = (self.caller.uid, self.header.pid);
        caller == owner
            || is_privileged(&self.processes.procfs().join(thread.to_string()), caller, owner) == Some(true)
    }

    /// Runs `apply`, which makes the change. EPERM if only the owner may make it, and the caller is not that any more.
    pub async fn as_owner(
        &self,
        change: &Setattr,
        apply: impl Future<Output = Result<Attr, Error>>,
    ) -> Result<Attr, Error> {
        let old = self.stored_attributes().await?;
        if !needs_owner(change, &old) {
            return apply.await;
        }
        self.acts_for(old.uid).then_some(()).ok_or(Errno::PERM)?;
        let new = apply.await?;
        // Another node's chown may have come in between.
        if change.uid.is_none() && change.mode.is_some() && new.uid != old.uid && !self.acts_for(new.uid) {
            let back = Setattr { ino: new.ino, mode: Some(old.mode & !SET_ID), ..Setattr::default() };
            self.client.ask(NamespaceOp::Setattr(back)).await?;
            return Err(Errno::PERM.into());
        }
        Ok(new)
    }

    /// EPERM if the name is in a sticky directory, and the caller owns neither that nor the file.
    pub async fn check_sticky(&self, place: &EntryName) -> Result<(), Error> {
        let (client, uid) = (self.client, self.caller.uid);
        // The previous daemon may have executed a repeated request, and the name may be another file's by now.
        if uid == 0
            || client.cache().is_some_and(|cache| cache.predecessor.has_read(self.caller.operation.sequence))
        {
            return Ok(());
        }
        // The kernel has just checked its permission to write the directory, so what it has of that is current.
        let known = client.cache().and_then(|cache| cache.state().inodes.last_given(place.parent));
        let directory = match known {
            Some(known) => known,
            None => Box::pin(client.getattr(place.parent)).await?,
        };
        if directory.mode & libc::S_ISVTX == 0 || directory.uid == uid {
            return Ok(());
        }
        let file = match Box::pin(client.call(idempotent(NamespaceOp::Lookup(place.clone())))).await {
            Err(Error::Errno(Errno::NOENT)) => return Ok(()),
            found => found?.reply.attr.ok_or(Errno::IO)?,
        };
        Ok(self.acts_for(file.uid).then_some(()).ok_or(Errno::PERM)?)
    }

    /// EPERM if the attribute is an ACL, and the caller is not the owner any more.
    pub async fn check_acl_owner(&self, name: &[u8]) -> Result<(), Error> {
        let may = self.caller.uid == 0
            || !name.starts_with(b"system.posix_acl_")
            || self.acts_for(Box::pin(self.stored_attributes()).await?.uid);
        Ok(may.then_some(()).ok_or(Errno::PERM)?)
    }
}
