//! Extended attributes: stored as given, except the `system.` ones other than ACLs, which would have a meaning that is not enforced.

use super::acl;
use crate::model::{EntryName, Error, Inode, record};
use crate::namespace::change::NAME_BYTES_MAX;
use crate::namespace::{MetadataTransaction, Row, Store};
use crate::rpc::{MetaReply, Setxattr};
use rustix::io::Errno;

/// The largest value (XATTR_SIZE_MAX).
const VALUE_BYTES_MAX: usize = 65_536;
/// The largest list of names (XATTR_LIST_MAX).
const LIST_BYTES_MAX: usize = 65_536;
/// `setxattr` flag: the attribute must not exist.
const CREATE: u32 = 1;
/// `setxattr` flag: the attribute must exist.
const REPLACE: u32 = 2;

impl<S: Store> MetadataTransaction<'_, S> {
    /// setxattr(2).
    pub(crate) fn setxattr(&mut self, set: &Setxattr) -> Result<MetaReply, Error> {
        let place = set.place.as_ref().ok_or(Errno::INVAL)?;
        check_name(&place.name)?;
        let is_acl = [acl::ACCESS, acl::DEFAULT].contains(&&place.name[..]);
        if place.name.starts_with(b"system.") && !is_acl {
            return Err(Errno::OPNOTSUPP.into());
        }
        if set.value.len() > VALUE_BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }
        let mut inode = self.inode(place.parent)?;
        match (set.flags, self.xattr(&inode, &place.name)?.is_some()) {
            (CREATE, true) => return Err(Errno::EXIST.into()),
            (REPLACE, false) => return Err(Errno::NODATA.into()),
            (0 | CREATE | REPLACE, there) => {
                let names = self.names(&inode)?.len() + place.name.len() + 1;
                if !there && names > LIST_BYTES_MAX {
                    return Err(Errno::NOSPC.into());
                }
            }
            _ => return Err(Errno::INVAL.into()),
        }
        self.note_attributes(&mut inode)?;
        match is_acl {
            true => self.set_acl(&mut inode, &place.name, set.value.clone())?,
            false => self.put_xattr(&mut inode, &place.name, set.value.clone()),
        }
        inode.xattr_bytes =
            self.other_xattr_bytes(&inode, &place.name)? + (place.name.len() + set.value.len()) as u64;
        inode.ctime = self.now;
        self.put(&inode);
        Ok(MetaReply::default())
    }

    /// getxattr(2).
    pub(crate) fn getxattr(&mut self, place: &EntryName) -> Result<MetaReply, Error> {
        check_name(&place.name)?;
        let inode = self.inode(place.parent)?;
        let value = self.xattr(&inode, &place.name)?.ok_or(Errno::NODATA)?;
        Ok(MetaReply { data: value, ..MetaReply::default() })
    }

    /// listxattr(2).
    pub(crate) fn listxattr(&mut self, ino: u64) -> Result<MetaReply, Error> {
        let inode = self.inode(ino)?;
        Ok(MetaReply { data: self.names(&inode)?, ..MetaReply::default() })
    }

    /// removexattr(2).
    pub(crate) fn removexattr(&mut self, place: &EntryName) -> Result<MetaReply, Error> {
        check_name(&place.name)?;
        let mut inode = self.inode(place.parent)?;
        // Removing an ACL that is not there is no error.
        if self.xattr(&inode, &place.name)?.is_none()
            && ![acl::ACCESS, acl::DEFAULT].contains(&&place.name[..])
        {
            return Err(Errno::NODATA.into());
        }
        self.note_attributes(&mut inode)?;
        self.erase(record::xattr_key(inode.ino, &place.name));
        if inode.xattr_bytes > 0 {
            inode.xattr_bytes = self.other_xattr_bytes(&inode, &place.name)?;
        }
        inode.ctime = self.now;
        self.put(&inode);
        Ok(MetaReply::default())
    }

    pub(crate) fn xattr(&self, inode: &Inode, name: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if inode.never_had_xattrs { Ok(None) } else { self.read(&record::xattr_key(inode.ino, name)) }
    }

    pub(crate) fn xattrs(&self, inode: &Inode) -> Result<Vec<Row>, Error> {
        let prefix = record::xattr_key(inode.ino, &[]);
        if inode.never_had_xattrs { Ok(Vec::new()) } else { self.scan(&prefix, &prefix, usize::MAX) }
    }

    /// Stores an attribute. The caller stores the inode.
    pub(crate) fn put_xattr(&mut self, inode: &mut Inode, name: &[u8], value: Vec<u8>) {
        inode.never_had_xattrs = false;
        self.write(record::xattr_key(inode.ino, name), value);
    }

    /// The size of the names and values, without the attribute `name`.
    fn other_xattr_bytes(&self, inode: &Inode, name: &[u8]) -> Result<u64, Error> {
        let (start, rows) = (record::xattr_key(inode.ino, &[]).len(), self.xattrs(inode)?);
        let others = rows.iter().filter(|(key, _)| key[start..] != *name);
        Ok(others.map(|(key, value)| (key.len() - start + value.len()) as u64).sum())
    }

    fn names(&self, inode: &Inode) -> Result<Vec<u8>, Error> {
        let start = record::xattr_key(inode.ino, &[]).len();
        Ok(self.xattrs(inode)?.iter().flat_map(|(key, _)| key[start..].iter().copied().chain([0])).collect())
    }
}

/// Checks an attribute's name. Unlike a file name, it may contain a slash.
fn check_name(name: &[u8]) -> Result<(), Errno> {
    match name.len() {
        1..=NAME_BYTES_MAX if !name.contains(&0) => Ok(()),
        0..=NAME_BYTES_MAX => Err(Errno::INVAL),
        _ => Err(Errno::NAMETOOLONG),
    }
}
