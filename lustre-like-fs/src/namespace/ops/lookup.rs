//! Read-only operations: lookup, readdir, readlink, statfs.

use crate::model::{EntryName, Error, Inode, ListingRecord, SYMLINK};
use crate::namespace::change::check_name;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{Entry, MetaReply, Readdir};
use rustix::io::Errno;

/// Names in one reply, at most.
const NAMES_PER_REPLY_MAX: u32 = 4_096;

impl<S: Store> MetadataTransaction<'_, S> {
    /// The inode behind a name; `.` and `..` mean what they say.
    pub(crate) fn lookup(&mut self, place: &EntryName) -> Result<MetaReply, Error> {
        Ok(Self::reply(&self.inode_at(place)?))
    }

    pub(super) fn inode_at(&self, place: &EntryName) -> Result<Inode, Error> {
        let directory = self.directory(place.parent)?;
        check_name(&place.name)?;
        let ino = match &place.name[..] {
            b"." => directory.ino,
            b".." => directory.parent,
            name => self.link_at(directory.ino, name)?.ok_or(Errno::NOENT)?.ino,
        };
        self.inode(ino)
    }

    /// Names after a cookie, in an order that other changes do not disturb.
    pub(crate) fn readdir(&mut self, readdir: &Readdir) -> Result<MetaReply, Error> {
        let directory = self.directory(readdir.ino)?;
        let limit = readdir.limit.clamp(1, NAMES_PER_REPLY_MAX) as usize;
        let entry = |(cookie, ListingRecord { ino, kind, name })| Entry { ino, kind, cookie, name };
        let entries = self.names_after(&directory, readdir.after, limit)?.into_iter().map(entry).collect();
        Ok(MetaReply { entries, ..Self::reply(&directory) })
    }

    /// Where a symbolic link points.
    pub(crate) fn readlink(&mut self, ino: u64) -> Result<MetaReply, Error> {
        let inode = self.inode(ino)?;
        if inode.kind() != SYMLINK {
            return Err(Errno::INVAL.into());
        }
        Ok(MetaReply { data: inode.target, ..MetaReply::default() })
    }

    /// The inode's most recent path, relative to the root of the filesystem.
    pub(crate) fn path(&mut self, mut ino: u64) -> Result<MetaReply, Error> {
        let mut data = Vec::new();
        while let Some(place) = self
            .stored_inode(ino)?
            .ok_or(Errno::NOENT)?
            .last_name
            .filter(|_| data.len() < libc::PATH_MAX as usize)
        {
            (ino, data) = (place.parent, [b"/", &place.name[..], &data].concat());
        }
        Ok(MetaReply { data, ..MetaReply::default() })
    }

    /// Inodes in use.
    pub(crate) fn statfs(&mut self) -> Result<MetaReply, Error> {
        Ok(MetaReply { inodes: self.counters()?.inodes, ..MetaReply::default() })
    }
}
