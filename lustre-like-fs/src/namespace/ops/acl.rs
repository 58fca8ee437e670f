//! POSIX ACLs. The kernel enforces them; the server keeps them in step with the mode and hands default ACLs down.

use crate::model::{Error, Inode, SETGID, SYMLINK, record};
use crate::namespace::{MetadataTransaction, Store};
use rustix::io::Errno;

pub const ACCESS: &[u8] = b"system.posix_acl_access";
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The attribute that gives a program capabilities. Like the ACLs, it is always cached with its inode.
pub const CAPABILITIES: &[u8] = b"security.capability";

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const OWNER: u16 = 0x01;
const NAMED_USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// An attribute's value: the version, then for each entry tag:2 permissions:2 id:4.
pub(crate) struct Acl {
    value: Vec<u8>,
    /// The offsets of the entries that correspond to the mode's owner, group and other bits.
    places: [usize; 3],
}

impl Acl {
    pub(crate) fn parse(value: Vec<u8>) -> Result<Acl, Errno> {
        let (entries, []) = value.strip_prefix(&VERSION).ok_or(Errno::INVAL)?.as_chunks::<8>() else {
            return Err(Errno::INVAL);
        };
        let place = |tag: u16| {
            let index = entries.iter().position(|entry| entry[..2] == tag.to_le_bytes());
            index.map(|index| VERSION.len() + 8 * index + 2).ok_or(Errno::INVAL)
        };
        let places = [place(OWNER)?, place(MASK).or(place(OWNING_GROUP))?, place(OTHERS)?];
        Ok(Acl { value, places })
    }

    fn mode(&self) -> u32 {
        self.places.iter().fold(0, |mode, &at| mode << 3 | u32::from(self.value[at] & 7))
    }

    fn set_mode(&mut self, mode: u32) {
        for (at, shift) in self.places.into_iter().zip([6, 3, 0]) {
            self.value[at] = (mode >> shift & 7) as u8;
        }
    }

    /// The access check of acl(5), for a user other than the owner. `group` is the file's group.
    pub(crate) fn allows(&self, wanted: u32, uid: u32, group: u32, is_member: impl Fn(u32) -> bool) -> bool {
        let (mask, others) = (self.mode() >> 3, self.mode());
        let covers = |permissions: u32| permissions & wanted == wanted;
        let mut is_in_a_group = false;
        // Named users come before the groups.
        for &[tag0, tag1, permissions, _, ref id @ ..] in self.value[VERSION.len()..].as_chunks::<8>().0 {
            let (tag, id) = (u16::from_le_bytes([tag0, tag1]), u32::from_le_bytes(*id));
            let is_granted = covers(u32::from(permissions) & mask);
            let is_own_group =
                (tag == OWNING_GROUP && is_member(group)) || (tag == NAMED_GROUP && is_member(id));
            if (tag == NAMED_USER && id == uid) || (is_own_group && is_granted) {
                return is_granted;
            }
            is_in_a_group |= is_own_group;
        }
        !is_in_a_group && covers(others)
    }

    /// Whether the ACL says more than a mode can.
    fn is_extended(&self) -> bool {
        self.value.len() > VERSION.len() + 3 * 8
    }
}

impl<S: Store> MetadataTransaction<'_, S> {
    fn acl(&self, inode: &Inode, name: &[u8]) -> Result<Option<Acl>, Error> {
        Ok(self.xattr(inode, name)?.map(Acl::parse).transpose()?)
    }

    /// Stores an ACL. The caller stores the inode.
    pub(crate) fn set_acl(&mut self, inode: &mut Inode, name: &[u8], value: Vec<u8>) -> Result<(), Error> {
        let acl = Acl::parse(value)?;
        if name == ACCESS {
            inode.mode = inode.mode & !0o777 | acl.mode();
            // The caller's further groups are not known here.
            if self.uid != 0 && self.gid != inode.gid && !inode.is_directory() {
                inode.mode &= !SETGID;
            }
        } else if !inode.is_directory() {
            return Err(Errno::ACCESS.into());
        }
        if name == DEFAULT || acl.is_extended() {
            self.put_xattr(inode, name, acl.value);
        } else if !inode.never_had_xattrs {
            self.erase(record::xattr_key(inode.ino, name));
        }
        Ok(())
    }

    /// Updates the ACL after chmod. The caller stores the inode.
    pub(crate) fn follow_mode(&mut self, inode: &mut Inode) -> Result<(), Error> {
        if let Some(mut acl) = self.acl(inode, ACCESS)? {
            acl.set_mode(inode.mode);
            self.put_xattr(inode, ACCESS, acl.value);
        }
        Ok(())
    }

    /// Limits a new inode's mode by the directory's default ACL, or else by the umask. The caller puts the inode.
    pub(crate) fn inherit_acl(
        &mut self,
        inode: &mut Inode,
        directory: &Inode,
        umask: u32,
    ) -> Result<(), Error> {
        if inode.kind() == SYMLINK {
            return Ok(());
        }
        let Some(mut acl) = self.acl(directory, DEFAULT)? else {
            inode.mode &= !(umask & 0o777);
            return Ok(());
        };
        if inode.is_directory() {
            self.put_xattr(inode, DEFAULT, acl.value.clone());
        }
        inode.mode &= !0o777 | acl.mode();
        acl.set_mode(inode.mode);
        if acl.is_extended() {
            self.put_xattr(inode, ACCESS, acl.value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_acl_is_refused_or_keeps_the_mode_it_is_given(
            tags in prop::collection::vec(0u8..6, 0..8), rest in prop::collection::vec(any::<u8>(), 0..2), mode in 0u32..0o1000,
        ) {
            let entries = tags.iter().flat_map(|shift| [1 << shift, 0, 7, 0, 0, 0, 0, 0]);
            let value: Vec<u8> = VERSION.into_iter().chain(entries).chain(rest.iter().copied()).collect();
            let is_whole = rest.is_empty() && tags.contains(&0) && tags.contains(&5) && (tags.contains(&2) || tags.contains(&4));
            let changed = Acl::parse(value).map(|mut acl| {
                acl.set_mode(mode);
                acl.mode()
            });
            prop_assert_eq!(changed, if is_whole { Ok(mode) } else { Err(Errno::INVAL) });
        }
    }
}
