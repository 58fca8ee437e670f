//! Removing names: unlink, rmdir.

use crate::model::{EntryName, Error, Inode};
use crate::namespace::change::named;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::MetaReply;
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    /// rmdir(2) if it `is_directory`, and otherwise unlink(2).
    pub(crate) fn remove(&mut self, place: &EntryName, is_directory: bool) -> Result<MetaReply, Error> {
        let place = named(Some(place))?;
        let mut directory = self.directory(place.parent)?;
        let link = self.link_at(directory.ino, &place.name)?.ok_or(Errno::NOENT)?;
        let mut inode = self.inode(link.ino)?;
        check_removable(&inode, is_directory)?;
        self.note_names(&mut inode, Some(place), None)?;
        self.keep_in_trash(&directory, &place.name, &mut inode);
        self.remove_name(&mut directory, &place.name, &link);
        directory.nlink = directory.nlink.saturating_sub(is_directory.into());
        self.put(&directory);
        self.drop_link(inode)?;
        Ok(MetaReply::default())
    }
}

pub(super) fn check_removable(target: &Inode, as_directory: bool) -> Result<(), Error> {
    match (as_directory, target.is_directory()) {
        (true, false) => Err(Errno::NOTDIR.into()),
        (false, true) => Err(Errno::ISDIR.into()),
        (true, true) if target.entries > 0 => Err(Errno::NOTEMPTY.into()),
        _ if target.has_snapshots => Err(Errno::BUSY.into()),
        _ => Ok(()),
    }
}
