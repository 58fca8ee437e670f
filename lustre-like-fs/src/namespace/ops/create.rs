//! New inodes and new names: create, mkdir, mknod, symlink, link.

use crate::model::{
    DIRECTORY, Error, Inode, KIND_MASK, ObjectMap, REGULAR, SETGID, SYMLINK, StripePattern, record,
};
use crate::namespace::change::named;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{Create, MetaReply, MountCreate, NamespaceOp, wire};
use rustix::io::Errno;

/// The longest target of a symbolic link (PATH_MAX without its end).
const TARGET_BYTES_MAX: usize = 4_095;
/// Names of one inode, at most: as in ext4.
const LINKS_MAX: u32 = 65_000;
/// Device, pipe and socket nodes.
const SPECIAL: [u32; 4] = [0o020_000, 0o060_000, 0o010_000, 0o140_000];

impl<S: Store> MetadataTransaction<'_, S> {
    /// Creates an inode for a mount: with a umask, inline data, and perhaps no name.
    pub(crate) fn make(&mut self, make: &MountCreate) -> Result<MetaReply, Error> {
        let Some(NamespaceOp::Create(create)) = &make.request.verb else { return Err(Errno::INVAL.into()) };
        self.create(create, Some(make))
    }

    /// Makes an inode under a new name; EEXIST if the name is there.
    pub(crate) fn create(&mut self, create: &Create, make: Option<&MountCreate>) -> Result<MetaReply, Error> {
        let (place, unnamed) = (named(create.place.as_ref())?, make.is_some_and(|make| make.unnamed));
        let mut directory = self.directory(place.parent)?;
        if !unnamed && self.link_at(directory.ino, &place.name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        let mut inode = self.new_inode(create, &directory)?;
        self.inherit_acl(&mut inode, &directory, make.map_or(0, |make| make.umask))?;
        self.note_creation(&mut inode, (!unnamed).then_some(place))?;
        if inode.is_directory() {
            directory.nlink = directory.nlink.checked_add(1).ok_or(Errno::MLINK)?;
        }
        if unnamed {
            (inode.nlink, inode.awaits_name) = (0, true);
        } else {
            self.add_name(&mut directory, &place.name, inode.ino, inode.kind());
            self.put(&directory);
        }
        if let Some(map) = &mut inode.objects {
            // A file with an explicit pattern keeps no data inline.
            map.inline.growable = make.is_some()
                && map.objects.is_empty()
                && create.pattern.is_none()
                && directory.pattern.is_none();
            if let Some(handle) = &create.handle {
                let handle = wire::Handle { ino: inode.ino, ..*handle };
                // Assigning an object now saves the first write an RPC. Not for a mount, which would have to flush the
                // assignment first.
                if make.is_none() {
                    self.add_object(&mut inode, 0)?;
                }
                self.add_handle(&mut inode, &handle, true);
            }
        }
        self.put(&inode);
        Ok(Self::reply(&inode))
    }

    fn new_inode(&mut self, create: &Create, directory: &Inode) -> Result<Inode, Error> {
        let kind = create.mode & KIND_MASK;
        let known = [DIRECTORY, REGULAR, SYMLINK].contains(&kind) || SPECIAL.contains(&kind);
        let target_fits = match kind {
            SYMLINK => (1..=TARGET_BYTES_MAX).contains(&create.target.len()),
            _ => create.target.is_empty(),
        };
        if !known || !target_fits {
            return Err(Errno::INVAL.into());
        }
        let inherits = directory.mode & SETGID != 0;
        let pattern = create.pattern.as_ref().or(directory.pattern.as_ref());
        let spare = if kind == REGULAR && pattern.is_none() && directory.copies == 0 {
            self.take_spare()
        } else {
            None
        };
        let ino = spare.as_ref().map_or_else(|| self.allocate(), |spare| Ok(spare.ino))?;
        let mut inode = Inode {
            ino,
            mode: create.mode & (KIND_MASK | 0o7777),
            nlink: 1,
            uid: self.uid,
            gid: if inherits { directory.gid } else { self.gid },
            rdev: create.rdev,
            atime: self.now,
            mtime: self.now,
            ctime: self.now,
            target: create.target.clone(),
            last_name: create.place.clone(),
            never_had_xattrs: true,
            copies: directory.copies,
            tree: directory.tree,
            ..Inode::default()
        };
        match kind {
            DIRECTORY => {
                inode.nlink = 2;
                inode.parent = directory.ino;
                inode.next_cookie = record::COOKIE_FIRST;
                inode.pattern = pattern.cloned();
                inode.mode |= if inherits { SETGID } else { 0 };
            }
            REGULAR if let Some(spare) = spare => {
                (inode.layout, inode.objects) = (spare.layout, spare.objects)
            }
            REGULAR => {
                let pattern = pattern.unwrap_or(&StripePattern::UNSET);
                if !pattern.is_valid() {
                    return Err(Errno::INVAL.into());
                }
                inode.layout = Some(self.topology.layout(ino, pattern).ok_or(Errno::NOTCONN)?);
                inode.objects =
                    Some(ObjectMap { has_chosen_nodes: pattern.start != 0, ..ObjectMap::default() });
            }
            _ => {}
        }
        Ok(inode)
    }

    /// Another name for an inode that is no directory.
    pub(crate) fn link(&mut self, link: &wire::Link) -> Result<MetaReply, Error> {
        let place = named(link.to.as_ref())?;
        let mut inode = self.inode(link.ino)?;
        if inode.is_directory() {
            return Err(Errno::PERM.into());
        }
        if inode.nlink == 0 && !std::mem::take(&mut inode.awaits_name) {
            return Err(Errno::NOENT.into());
        }
        if inode.nlink >= LINKS_MAX {
            return Err(Errno::MLINK.into());
        }
        let mut directory = self.directory(place.parent)?;
        if self.link_at(directory.ino, &place.name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        if inode.tree != directory.tree {
            return Err(Errno::XDEV.into());
        }
        self.note_names(&mut inode, None, Some(place))?;
        inode.nlink += 1;
        inode.last_name = Some(place.clone());
        inode.ctime = self.now;
        self.add_name(&mut directory, &place.name, inode.ino, inode.kind());
        self.put(&directory);
        self.put(&inode);
        Ok(Self::reply(&inode))
    }
}
