//! Looks up, lists, creates and removes the names in a directory.

use super::credentials::set_umask;
use super::files::{FileId, OpenFile, open_flags};
use super::inodes::{Inode, reopen};
use super::tree::{Job, Tree, TreeKind};
use super::{devices, orphans};
use crate::wire::Reply;
use fuse::{DirBuffer, Operation};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, RawDir, RenameFlags, ResolveFlags, SeekFrom};
use rustix::io::{Errno, Result};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// How often a create tries again while others create and remove the same name.
const CREATE_ATTEMPTS_MAX: usize = 16;
const LISTING_BYTES_MAX: u32 = 64 << 10;

/// True for one component that leads downwards.
fn is_child(name: &OsStr) -> bool {
    !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().contains(&b'/')
}

impl Tree {
    fn is_hidden(&self, parent: &Inode, name: &OsStr) -> bool {
        parent.handle.is_empty()
            && match self.kind {
                TreeKind::Fixed => false,
                TreeKind::Movable => name == orphans::DIRECTORY,
                TreeKind::Devices => devices::HIDDEN.iter().any(|hidden| name == *hidden),
            }
    }

    fn checked<'a>(&self, parent: &Inode, name: &'a OsStr) -> Result<&'a OsStr> {
        if is_child(name) && !self.is_hidden(parent, name) { Ok(name) } else { Err(Errno::PERM) }
    }

    pub fn look_up(&self, parent: &Inode, name: &OsStr) -> Result<Arc<Inode>> {
        self.look_up_with(parent, name, ResolveFlags::empty())
    }

    pub fn look_up_with(&self, parent: &Inode, name: &OsStr, resolve: ResolveFlags) -> Result<Arc<Inode>> {
        let name = self.checked(parent, name).map_err(|_| Errno::NOENT)?;
        let is_devices = self.kind == TreeKind::Devices;
        let resolve = if is_devices { resolve } else { resolve | ResolveFlags::NO_XDEV };
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inode = self.inodes.insert(fs::openat2(&parent.fd, name, flags, Mode::empty(), resolve)?)?;
        if is_devices && devices::shown_type(inode.kind).is_none() { Err(Errno::NOENT) } else { Ok(inode) }
    }

    pub fn list(&self, directory: &OpenFile, offset: u64, size: u32) -> Result<Reply> {
        let size = size.min(LISTING_BYTES_MAX);
        fs::seek(&directory.fd, SeekFrom::Start(offset))?;
        let (mut space, mut listing) = (Vec::with_capacity(size as usize), DirBuffer::new(size));
        let mut entries = RawDir::new(&directory.fd, space.spare_capacity_mut());
        // The C library takes the ENOENT of a removed directory for its end, so the whole export would look empty.
        let is_root = directory.inode.identity == self.inodes.root.identity;
        let told = |errno| if is_root && errno == Errno::NOENT { Errno::STALE } else { errno };
        while let Some(entry) = entries.next().transpose().map_err(told)? {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            let kind = match self.kind {
                _ if self.is_hidden(&directory.inode, name) => None,
                TreeKind::Devices => {
                    // A device may be bound over a regular file, as in a container.
                    let stat = fs::statat(&directory.fd, name, AtFlags::SYMLINK_NOFOLLOW);
                    stat.ok().and_then(|stat| devices::shown_type(FileType::from_raw_mode(stat.st_mode)))
                }
                _ => Some(entry.file_type()),
            };
            let Some(kind) = kind.map(|kind| fuse::FileType::of_mode(kind.as_raw_mode())) else { continue };
            let number = self.inode_number(directory.inode.identity.0, entry.ino());
            if !listing.add(number, entry.next_entry_cookie(), kind, name) {
                break;
            }
        }
        Ok(Reply::with(listing.as_bytes()))
    }

    pub fn change_directory(&self, job: &Job, parent: &Inode) -> Result<Reply> {
        let (caller, dir) = (job.caller()?, &parent.fd);
        let add = |name, umask, make: &dyn Fn(&OsStr) -> Result<()>| {
            set_umask(umask)?;
            // No other client removes the name before it is looked up.
            let _adding = parent.contents.read();
            caller.apply(|| make(self.checked(parent, name)?))?;
            let inode = self.look_up(parent, name)?;
            self.loan.iter().for_each(|terms| terms.note_created(&inode));
            self.describe(&inode)
        };
        let remove = |work: &dyn Fn() -> Result<()>| {
            let _removing = parent.contents.write();
            caller.apply(work).map(|()| Reply::default())
        };
        let reply = match job.operation {
            Operation::Create { ref name, mode, umask, flags } => {
                set_umask(umask)?;
                return self.create(
                    job,
                    parent,
                    self.checked(parent, name)?,
                    Mode::from_raw_mode(mode),
                    flags,
                );
            }
            Operation::MkDir { ref name, mode, umask } => {
                add(name, umask, &|name| fs::mkdirat(dir, name, Mode::from_raw_mode(mode)))
            }
            Operation::MkNod { ref name, mode, rdev, umask } => add(name, umask, &|name| {
                fs::mknodat(dir, name, FileType::from_raw_mode(mode), Mode::from_raw_mode(mode), rdev.into())
            }),
            Operation::SymLink { ref name, ref target } => {
                add(name, 0, &|name| fs::symlinkat(target, dir, name))
            }
            Operation::Link { ref new_name, .. } => {
                let existing = self.inodes.get(&job.request.other)?;
                add(new_name, 0, &|name| fs::linkat(CWD, existing.path(), dir, name, AtFlags::SYMLINK_FOLLOW))
            }
            Operation::RmDir { ref name } => {
                remove(&|| fs::unlinkat(dir, self.checked(parent, name)?, AtFlags::REMOVEDIR))
            }
            Operation::Unlink { ref name } => {
                self.displace(parent, name, || remove(&|| fs::unlinkat(dir, name, AtFlags::empty())))
            }
            Operation::Rename { ref name, ref new_name, flags, .. } => {
                let (name, to) = (self.checked(parent, name)?, self.inodes.get(&job.request.other)?);
                let flags = RenameFlags::from_bits_retain(flags);
                self.displace(&to, new_name, || {
                    remove(&|| fs::renameat_with(dir, name, &to.fd, new_name, flags))
                })
            }
            _ => Err(Errno::OPNOTSUPP),
        }?;
        self.commit(parent).map(|()| reply)
    }

    /// Runs `work`, which takes `name` away from the file that has it, if any.
    fn displace(&self, parent: &Inode, name: &OsStr, work: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        let name = self.checked(parent, name)?;
        let (reply, displaced) = {
            let _in_turn = self.orphans.as_ref().map(|orphans| orphans.removals.lock());
            let displaced =
                self.look_up(parent, name).ok().filter(|inode| inode.kind == FileType::RegularFile);
            if let Some((orphans, inode)) = self.orphans.as_ref().zip(displaced.as_ref()) {
                orphans.keep(inode);
            }
            (work()?, displaced)
        };
        displaced.into_iter().for_each(|inode| self.free_if_removed(inode));
        Ok(reply)
    }

    pub fn free_if_removed(&self, inode: Arc<Inode>) {
        if !inode.is_linked() && inode.is_large() {
            let identity = inode.identity;
            drop(inode);
            self.inodes.evict(|cached, _| cached.identity == identity);
        }
    }

    /// Always creates with `O_EXCL`, so as never to open a link, FIFO or device that has appeared meanwhile.
    fn create(&self, job: &Job, parent: &Inode, name: &OsStr, mode: Mode, flags: u32) -> Result<Reply> {
        let (caller, exclusive) = (job.caller()?, OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC);
        for _ in 0..CREATE_ATTEMPTS_MAX {
            match caller.apply(|| fs::openat(&parent.fd, name, open_flags(flags) | exclusive, mode)) {
                Ok(fd) => {
                    let inode = self.inodes.insert(reopen(&fd, OFlags::PATH)?)?;
                    let id = FileId(job.client(), job.request.file);
                    self.register(id, job.mount(), inode.clone(), fd, caller.clone());
                    return self
                        .commit(parent)
                        .and_then(|()| self.describe(&inode))
                        .inspect_err(|_| self.close(id));
                }
                Err(Errno::EXIST) if flags & OFlags::EXCL.bits() == 0 => match self.look_up(parent, name) {
                    Ok(inode) if inode.kind == FileType::RegularFile => {
                        return self.open(job, inode.clone(), flags).and_then(|_| self.describe(&inode));
                    }
                    Err(Errno::NOENT) => {}
                    _ => break,
                },
                Err(errno) => return Err(errno),
            }
        }
        Err(Errno::STALE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_takes_one_step_down_and_follows_no_link() {
        let top = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(top.path().join("root/inner")).unwrap();
        std::os::unix::fs::symlink("..", top.path().join("root/link")).unwrap();
        let open = || std::fs::File::open(top.path().join("root")).unwrap().into();
        let tree = Tree::new(open(), open(), TreeKind::Fixed).unwrap();
        let find = |name: &str| tree.look_up(&tree.inodes.root, name.as_ref());
        for name in ["", ".", "..", "/", "inner/..", "link/root"] {
            assert_eq!(find(name).err(), Some(Errno::NOENT), "{name}");
        }
        assert_eq!(find("inner").unwrap().kind, FileType::Directory);
        assert_eq!(tree.look_up(&find("link").unwrap(), "root".as_ref()).err(), Some(Errno::NOTDIR));
    }
}
