//! Predicts the inodes that a client will use next while it walks a tree.

use super::grants::SMALL_DIRECTORY;
use super::{Coordinator, Requester};
use crate::model::{Error, Inode, ListingRecord, record};
use crate::namespace::Store;
use crate::rpc::ClientId;
use dlm::Mode;

/// Inodes that go with a listing.
pub const LISTED_INODES_MAX: usize = 256;
/// Even in a walk, a directory with more names is often listed for the names alone.
pub const MEDIUM_DIRECTORY: u64 = 1_024;
/// A prediction ends when it has read this many names that the client has already. Each directory counts for four more.
const KNOWN_NAMES_MAX: usize = 1_024;

/// In reverse, for a stack.
fn subdirectories(names: Vec<(u64, ListingRecord)>) -> impl Iterator<Item = u64> {
    names.into_iter().rev().filter(|(_, name)| name.kind == record::DIRECTORY).map(|(_, name)| name.ino)
}

impl<S: Store> Coordinator<S> {
    /// The entries of a small directory and of those that follow it in depth-first order, within its parent.
    pub(super) fn continue_walk(
        &self,
        Requester { client, request }: Requester<'_>,
        directory: &Inode,
    ) -> Result<Vec<u64>, Error> {
        let is_lacking = |ino: &u64| {
            self.table.holder(*ino, client).is_none_or(|held| request.removes && held.mode == Mode::PR)
        };
        let (mut inos, mut stack, mut known, mut failure) = (Vec::new(), vec![directory.ino], 0, None);
        let mut has_siblings = false;
        while inos.len() < LISTED_INODES_MAX && known < KNOWN_NAMES_MAX {
            if stack.is_empty() && !std::mem::replace(&mut has_siblings, true) {
                stack = self.siblings_in_walk(client, directory)?;
            }
            let Some(ino) = stack.pop() else { break };
            let names = self.namespace.shared_inode(ino).and_then(|inode| match inode {
                Some(inode) if (1..=SMALL_DIRECTORY).contains(&inode.entries) => {
                    self.names_after(ino, 0, SMALL_DIRECTORY as usize)
                }
                _ => Ok(Vec::new()),
            });
            // Going on after an error finds the reads that the other directories lack, too.
            let names = names.map_err(|error| failure = Some(error)).unwrap_or_default();
            let lacking = Vec::from_iter(names.iter().map(|(_, name)| name.ino).filter(is_lacking));
            known += 4 + names.len() - lacking.len();
            if !lacking.is_empty() || !has_siblings {
                stack.extend(subdirectories(names));
            }
            inos.extend(lacking);
        }
        failure.map_or(Ok(inos), Err)
    }

    /// A stack of the directories beside this one, with the later ones on top. A program that sorts the names, as ls
    /// does, may have the earlier ones left too.
    fn siblings_in_walk(&self, client: ClientId, directory: &Inode) -> Result<Vec<u64>, Error> {
        let Some(place) = &directory.last_name else { return Ok(Vec::new()) };
        let (parent, link) = (self.namespace.inode(place.parent), self.link(place.parent, &place.name)?);
        let Some((parent, link)) = parent?.zip(link) else { return Ok(Vec::new()) };
        let mut names = match parent.entries <= MEDIUM_DIRECTORY {
            true => self.names_after(parent.ino, 0, MEDIUM_DIRECTORY as usize)?,
            false => self.names_after(parent.ino, link.cookie, LISTED_INODES_MAX)?,
        };
        let earlier = names.partition_point(|(cookie, _)| *cookie < link.cookie);
        names.rotate_left(earlier);
        // A walk that has begun above this directory has locks on its siblings.
        Ok(subdirectories(names)
            .filter(|ino| *ino != directory.ino && self.table.holder(*ino, client).is_some())
            .collect())
    }
}
