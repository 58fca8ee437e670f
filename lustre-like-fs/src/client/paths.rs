//! Paths and inodes for the commands that act with a user's rights, and do not go through the kernel.

use super::Client;
use super::access::SEARCH;
use crate::model::{Attr, EntryName, Error, Inode, ROOT};
use crate::rpc::{Entry, MetadataCall, NamespaceOp, Readdir};
use rustix::io::Errno;
use std::collections::HashMap;

const NAMES_PER_PAGE: u32 = 1_024;

/// The user for whom a command runs. The supplementary groups are those of [`Client::in_groups`].
#[derive(Clone, Copy)]
pub struct User {
    /// 0 for every administrator.
    pub uid: u32,
    pub gid: u32,
}

impl User {
    pub fn is_root_or(self, uid: u32) -> bool {
        self.uid == 0 || self.uid == uid
    }
}

pub fn components(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect()
}

/// Joins a name to a path that is empty or begins with a slash.
pub fn joined(path: &[u8], name: &[u8]) -> Vec<u8> {
    [path, b"/", name].concat()
}

/// Turns the error of something that does not exist into `None`.
pub fn if_present<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Errno(Errno::NOENT | Errno::NOTDIR)) => Ok(None),
        result => result.map(Some),
    }
}

impl Client {
    pub(super) async fn describe(&self, ino: u64) -> Result<Option<Inode>, Error> {
        let response = if_present(self.peers.metadata(MetadataCall::Describe(ino)).await)?;
        Ok(response.and_then(|response| response.inode).map(|inode| *inode))
    }

    /// What has this name, with the size that was last recorded.
    pub(crate) async fn find(&self, parent: u64, name: &[u8]) -> Result<Option<Attr>, Error> {
        let reply = self.ask(NamespaceOp::Lookup(EntryName { parent, name: name.to_vec() })).await;
        Ok(if_present(reply)?.and_then(|reply| reply.attr))
    }

    /// Whether the user has the `wanted` permissions on a directory.
    pub(super) async fn allows(&self, user: User, wanted: u32, directory: &Attr) -> Result<bool, Error> {
        match self.check_access(wanted, directory, user.uid, user.gid).await {
            Err(Error::Errno(Errno::ACCESS | Errno::NOENT)) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// As [`Client::resolve`], for a path of any bytes.
    pub(crate) async fn resolve_for(&self, user: User, path: &[&[u8]]) -> Result<Attr, Error> {
        let mut attr = self.getattr(ROOT).await?;
        for name in path {
            (attr.mode & libc::S_IFMT == libc::S_IFDIR).then_some(()).ok_or(Errno::NOTDIR)?;
            self.check_access(SEARCH, &attr, user.uid, user.gid).await?;
            attr = self.find(attr.ino, name).await?.ok_or(Errno::NOENT)?;
        }
        Ok(attr)
    }

    /// A directory's entries after a cookie; none at its end, or if it is gone.
    pub(super) async fn entries_after(&self, ino: u64, after: u64) -> Result<Vec<Entry>, Error> {
        let reply = self.ask(NamespaceOp::Readdir(Readdir { ino, after, limit: NAMES_PER_PAGE })).await;
        Ok(if_present(reply)?.unwrap_or_default().entries)
    }

    /// The name of a directory. Those of format 1 do not record it.
    async fn name_of(&self, directory: &Inode) -> Result<Option<Vec<u8>>, Error> {
        if let Some(place) = &directory.last_name {
            return Ok(Some(place.name.clone()));
        }
        let mut after = 0;
        loop {
            let entries = self.entries_after(directory.parent, after).await?;
            let Some(last) = entries.last() else { return Ok(None) };
            after = last.cookie;
            if let Some(entry) = entries.into_iter().find(|entry| entry.ino == directory.ino) {
                return Ok(Some(entry.name));
            }
        }
    }
}

/// Finds the paths of directories below one of them, and remembers them.
pub struct PathFinder<'a> {
    client: &'a Client,
    user: User,
    /// The permissions that the user needs on each directory of a path.
    wanted: u32,
    top: u64,
    known: HashMap<u64, Option<Vec<u8>>>,
}

impl PathFinder<'_> {
    pub fn new(client: &Client, user: User, wanted: u32, top: u64) -> PathFinder<'_> {
        PathFinder { client, user, wanted, top, known: HashMap::new() }
    }

    /// Empty for the top. `None` if the directory is gone, is elsewhere, or is hidden from the user.
    pub async fn path_of(&mut self, mut ino: u64) -> Result<Option<Vec<u8>>, Error> {
        let mut below = Vec::new();
        while !self.known.contains_key(&ino) {
            // This entry also ends a loop, which renames during the search can make.
            self.known.insert(ino, None);
            let Some(inode) = self.client.describe(ino).await?.filter(Inode::is_directory) else { break };
            if !self.client.allows(self.user, self.wanted, &inode.attr()).await? {
                break;
            }
            if ino == self.top {
                self.known.insert(ino, Some(Vec::new()));
            } else if let Some(name) = self.client.name_of(&inode).await? {
                below.push((ino, name));
                ino = inode.parent;
            }
        }
        let mut path = self.known[&ino].clone();
        for (ino, name) in below.into_iter().rev() {
            path = path.map(|path| joined(&path, &name));
            self.known.insert(ino, path.clone());
        }
        Ok(path)
    }
}
