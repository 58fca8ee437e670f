//! Removing names: unlink, rmdir.

use crate::model::{EntryName, Error};
use crate::namespace::change::named;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::MetaReply;
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    /// Removes a name of something that is no directory.
    pub(crate) fn unlink(&mut self, place: &EntryName) -> Result<MetaReply, Error> {
        let place = named(Some(place))?;
        let mut directory = self.directory(place.parent)?;
        let link = self.link_at(directory.ino, &place.name)?.ok_or(Errno::NOENT)?;
        let mut inode = self.inode(link.ino)?;
        if inode.is_directory() {
            return Err(Errno::ISDIR.into());
        }
        self.keep_in_trash(&directory, &place.name, &mut inode);
        self.remove_name(&mut directory, &place.name, &link);
        self.put(&directory);
        self.drop_link(inode)?;
        Ok(MetaReply::default())
    }

    /// Removes an empty directory.
    pub(crate) fn rmdir(&mut self, place: &EntryName) -> Result<MetaReply, Error> {
        let place = named(Some(place))?;
        let mut directory = self.directory(place.parent)?;
        let link = self.link_at(directory.ino, &place.name)?.ok_or(Errno::NOENT)?;
        let mut inode = self.directory(link.ino)?;
        if inode.entries > 0 {
            return Err(Errno::NOTEMPTY.into());
        }
        if inode.has_snapshots {
            return Err(Errno::BUSY.into());
        }
        self.keep_in_trash(&directory, &place.name, &mut inode);
        self.remove_name(&mut directory, &place.name, &link);
        directory.nlink = directory.nlink.saturating_sub(1);
        self.put(&directory);
        self.drop_link(inode)?;
        Ok(MetaReply::default())
    }
}
