//! The names of directories whose locks were revoked. The next grant brings only what has changed, so a large directory can pass
//! between nodes cheaply. Until then they answer nothing. Pure.

use super::records::CachedInode;
use crate::model::Inode;
use crate::rpc::{ListingUpdate, RetainedListing};
use std::collections::VecDeque;

const DIRECTORIES_MAX: usize = 16;

struct Listing {
    directory: u64,
    version: RetainedListing,
    names: CachedInode,
}

/// The latest listings, oldest first.
#[derive(Default)]
pub struct RetainedListings(VecDeque<Listing>);

impl RetainedListings {
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|listing| listing.names.bytes()).sum()
    }

    /// Keeps the names of an entry that has no unflushed changes.
    pub fn retain(&mut self, directory: &Inode, mut names: CachedInode) {
        if directory.entries == 0 || names.listed == 0 {
            return;
        }
        names.keep_listing(directory.next_cookie - 1);
        let version = RetainedListing { removed: directory.names_version().removed, listed: names.listed };
        self.0.retain(|listing| listing.directory != directory.ino);
        if self.0.len() == base::limits::shrinkable(DIRECTORIES_MAX, 1) {
            self.0.pop_front();
        }
        self.0.push_back(Listing { directory: directory.ino, version, names });
    }

    pub fn version(&self, directory: u64) -> Option<RetainedListing> {
        self.0.iter().find(|listing| listing.directory == directory).map(|listing| listing.version)
    }

    /// Updates the directory's retained names and moves them into its `entry`, unless either has changed since the request.
    pub fn restore(&mut self, directory: u64, entry: &mut CachedInode, update: ListingUpdate) {
        let is_meant = |listing: &Listing| (listing.directory, listing.version) == (directory, update.from);
        if entry.inode(directory).is_none_or(|inode| inode.names_version() == update.to)
            && let Some(at) = self.0.iter().position(is_meant)
            && let Some(Listing { mut names, .. }) = self.0.remove(at)
        {
            update.names.into_iter().for_each(|row| names.update_listed_name(directory, row));
            entry.add_listing(names);
        }
    }
}
