//! Guards against a rename that another node makes between the kernel's lookups of the old and the new name. The kernel would find
//! one inode under both, and report success without a request, so both nodes would think that they had renamed the file.
//!
//! Only a rename makes two lookups in a row: every other one follows a permission check of its directory.

use super::call::Call;
use super::effect::Effect;
use super::inodes::RemoteInode;
use crate::wire::{Handle, Request, fuse_message};
use fuse::{Errno, abi};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Beyond this, threads that have exited are forgotten.
const THREADS_KEPT: usize = 1024;
/// Each of the two names may be looked up twice.
const RUN_MAX: usize = 4;

#[derive(Clone)]
struct Found {
    parent: RemoteInode,
    name: OsString,
    inode: Handle,
}

/// For each thread, its lookups since its last other request.
#[derive(Default)]
pub struct LookupRuns(HashMap<u32, Vec<Found>>);

impl LookupRuns {
    pub fn end(&mut self, thread: u32) {
        self.0.remove(&thread);
    }

    /// Returns an earlier lookup of the same inode under another name.
    fn add(&mut self, thread: u32, new: Found) -> Option<Found> {
        if self.0.len() > THREADS_KEPT {
            self.0.retain(|thread, _| Path::new(&format!("/proc/{thread}")).exists());
        }
        let run = self.0.entry(thread).or_default();
        let twin = run
            .iter()
            .find(|old| old.inode == new.inode && (&old.parent, &old.name) != (&new.parent, &new.name))
            .cloned();
        run.insert(0, new);
        run.truncate(RUN_MAX);
        twin
    }
}

impl Call {
    /// ENOENT if `inode` has just come to `name` from the caller's old name. The kernel then leaves the rename to the owner.
    pub async fn check_rename(&self, name: &OsStr, inode: &Handle) -> Result<(), Errno> {
        let found =
            Found { parent: self.inode.clone(), name: name.into(), inode: Handle::copy_from_slice(inode) };
        let Some(old) = self.mount.lookups.lock().add(self.header.pid, found) else { return Ok(()) };
        let message = fuse_message(abi::opcode::LOOKUP, &[old.name.as_bytes(), &[0]].concat());
        let again = Call::new(self.mount.clone(), self.header, old.parent, message);
        let is_hard_link = again.send(Effect::None, Request::default()).await?.inode == inode;
        if is_hard_link { Ok(()) } else { Err(Errno::NOENT) }
    }
}
