//! What every read, write and `stat` needs of an inode. Pure.
//!
//! Decoding the record takes time for each of the file's stripes, and happens under the cache's mutex.

use crate::model::{Attr, Inode};

#[derive(Debug, PartialEq)]
pub struct InodeSummary {
    pub attr: Attr,
    /// The objects may have a newer size and mtime than `attr`.
    pub is_stale: bool,
    /// The handles that are open for writing, on all nodes.
    pub writers: u32,
    pub has_inline_data: bool,
    /// It has a set-id bit, or may have capabilities.
    pub may_be_privileged: bool,
    /// The bytes of one stripe on each of the file's stores.
    pub stripe_width: u64,
    pub stripe_bytes: u64,
}

impl InodeSummary {
    pub fn of(inode: &Inode) -> InodeSummary {
        let layout = inode.layout.as_ref();
        InodeSummary {
            attr: inode.attr(),
            is_stale: inode.objects.as_ref().is_some_and(|map| map.stale),
            writers: inode.writers,
            has_inline_data: inode.inline().length > 0,
            may_be_privileged: inode.mode & (libc::S_ISUID | libc::S_ISGID) != 0 || !inode.never_had_xattrs,
            stripe_bytes: layout.map_or(0, |layout| layout.stripe_size),
            stripe_width: layout.map_or(0, |layout| layout.stripe_size.saturating_mul(layout.count().into())),
        }
    }
}
