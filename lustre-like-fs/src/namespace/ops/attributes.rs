//! Attributes: getattr, setattr, the striping pattern of a directory.

use crate::model::{Error, KIND_MASK};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{MetaReply, SetHost, SetPattern, SetTime, Setattr};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    /// Attributes, and the layout of a regular file.
    pub(crate) fn getattr(&mut self, ino: u64) -> Result<MetaReply, Error> {
        Ok(Self::reply(&self.inode(ino)?))
    }

    /// chmod, chown, utimensat, and the metadata's half of truncate. The kernel has checked that the caller may.
    pub(crate) fn setattr(&mut self, set: &Setattr) -> Result<MetaReply, Error> {
        let mut inode = self.inode(set.ino)?;
        if set.resized && !inode.is_regular() {
            return Err(if inode.is_directory() { Errno::ISDIR } else { Errno::INVAL }.into());
        }
        // The size and mtime of a regular file are recorded with its contents.
        if inode.is_regular() && set.mode.or(set.uid).or(set.gid).is_none() && set.atime.is_none() {
            self.note_change(&mut inode)?;
        } else {
            self.note_attributes(&mut inode)?;
        }
        if let Some(mode) = set.mode {
            inode.mode = (inode.mode & KIND_MASK) | (mode & 0o7777);
            self.follow_mode(&mut inode)?;
        }
        inode.uid = set.uid.unwrap_or(inode.uid);
        inode.gid = set.gid.unwrap_or(inode.gid);
        if set.resized {
            inode.mtime = self.now;
        }
        let time = |set: SetTime| if set.now { self.now } else { set.at };
        inode.atime = set.atime.map_or(inode.atime, time);
        inode.mtime = set.mtime.map_or(inode.mtime, time);
        if let Some(map) = inode.objects.as_mut().filter(|_| set.mtime.is_some()) {
            map.inline.written = 0;
        }
        inode.ctime = self.now;
        self.put(&inode);
        Ok(Self::reply(&inode))
    }

    pub(crate) fn set_host(&mut self, set: &SetHost) -> Result<MetaReply, Error> {
        let mut inode = self.inode(set.ino)?;
        if inode.kind() == libc::S_IFIFO && inode.rdev == set.from {
            inode.rdev = set.to;
            self.put(&inode);
        }
        Ok(Self::reply(&inode))
    }

    /// Sets a directory's striping pattern. Only its owner and root may.
    pub(crate) fn set_pattern(&mut self, set: &SetPattern) -> Result<MetaReply, Error> {
        let mut inode = self.directory(set.ino)?;
        if self.uid != 0 && self.uid != inode.uid {
            return Err(Errno::PERM.into());
        }
        if !set.pattern.as_ref().is_none_or(|pattern| pattern.is_valid()) {
            return Err(Errno::INVAL.into());
        }
        inode.pattern = set.pattern.clone();
        inode.ctime = self.now;
        self.put(&inode);
        Ok(Self::reply(&inode))
    }
}
