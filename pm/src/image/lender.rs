//! Decides how a process reaches each node-local file after a move: by its path in a lent directory, or as a loan of its own.

pub mod children;
pub mod directory;
pub mod forwarder;
pub mod namespace;
pub mod relayed;

use super::files::{as_path, as_user};
use super::process::{Process, shown};
use super::{Error, ErrorContext};
use crate::wire::Credentials;
use crate::wire::loans::{Action, Loan, LoanKind, LockUse, ObjectId, Order, StreamRole};
use crate::wire::process_image::FileId;
use directory::Directories;
use forwarder::Forwarder;
use rustix::fs::{Access, AtFlags, Mode, OFlags, ResolveFlags};
use std::fs::Metadata;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

/// The source's means to leave things behind.
#[derive(Debug)]
pub struct Lender {
    pub forwarder: Forwarder,
    pub user: Credentials,
    pub directories: Directories,
    /// The process will leave a shadow here, with which children can stay.
    pub leaves_shadow: bool,
    root: OwnedFd,
}

pub fn access_of(flags: OFlags) -> Access {
    match flags & OFlags::RWMODE {
        OFlags::RDONLY => Access::READ_OK,
        OFlags::WRONLY => Access::WRITE_OK,
        _ => Access::READ_OK | Access::WRITE_OK,
    }
}

impl FileId {
    /// True if it is a loan whose offset stays on the host.
    pub(crate) fn has_shared_offset(&self) -> bool {
        self.loan.as_ref().is_some_and(|loan| loan.role() == StreamRole::Shared)
    }
}

impl Lender {
    pub fn new(process: Process, node: u32, user: Credentials, leaves_shadow: bool) -> Result<Lender, Error> {
        let forwarder = Forwarder::new(node);
        let root =
            rustix::fs::open(process.path("root"), OFlags::PATH, Mode::empty()).context("open its root")?;
        let directories = Directories::collect(process, &user, &forwarder)?;
        Ok(Lender { forwarder, user, directories, leaves_shadow, root })
    }

    /// The loan whose mount has this device number.
    pub fn borrowed(&self, device: u64) -> Result<Option<Loan>, Error> {
        if rustix::fs::major(device) == 0 { self.forwarder.find(ObjectId::mount(device)) } else { Ok(None) }
    }

    /// False if the forwarder cannot tell, as that of an older release.
    pub fn has_lost_stores(&self) -> bool {
        let Directories { lent, lost } = &self.directories;
        let devices = lost.iter().map(|(_, device)| *device).chain(lent.iter().map(|lent| lent.device));
        devices.filter(|device| rustix::fs::major(*device) == 0).any(|device| {
            let check = Order::for_object(ObjectId::mount(device), Action::CheckStores);
            self.forwarder.call(&check, &[]).is_ok_and(|(answer, _)| answer.number == 1)
        })
    }

    /// Opens a path as the process would.
    pub fn open(&self, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        as_user(&self.user, || rustix::fs::openat2(&self.root, path, flags, Mode::empty(), resolve))
    }

    /// The file with this inode, if the user can open it again under `path` in a lent directory.
    pub fn by_path(&self, path: &[u8], inode: u64, access: Access) -> Option<FileId> {
        let device = self.directories.around(path)?.device;
        let found = ObjectId::of(self.open(path, OFlags::PATH).ok()?).ok()?;
        as_user(&self.user, || rustix::fs::accessat(&self.root, &path[1..], access, AtFlags::EACCESS))
            .ok()?;
        let file = FileId { path: path.to_vec(), inode, device, is_lent: true, ..FileId::default() };
        (found == ObjectId { device, number: inode }).then_some(file)
    }

    /// Lends an output file whose offset other processes share. `fd` is a copy of its descriptor once the process is frozen.
    pub fn shared_output(
        &self,
        path: &[u8],
        metadata: &Metadata,
        flags: OFlags,
        fd: Option<OwnedFd>,
    ) -> Result<FileId, Error> {
        let loan = match fd {
            Some(fd) => self.forwarder.lend_with_offset(&fd, flags, &self.user),
            None => {
                Ok(Loan { host: self.forwarder.node, role: StreamRole::Shared.into(), ..Loan::default() })
            }
        };
        let loan = Some(loan.context(format!("keep {} within its reach", shown(path)))?);
        Ok(FileId {
            path: path.to_vec(),
            inode: metadata.ino(),
            device: metadata.dev(),
            loan,
            ..FileId::default()
        })
    }

    /// How the target gets an open regular file. `None` if its own copy with the same content will do. `info` is the descriptor's
    /// `fdinfo`, and `fd` a copy of it once the process is frozen.
    pub fn file(
        &self,
        path: &[u8],
        metadata: &Metadata,
        flags: OFlags,
        info: &str,
        fd: Option<OwnedFd>,
    ) -> Result<Option<FileId>, Error> {
        let (inode, borrowed) = (metadata.ino(), self.borrowed(metadata.dev())?);
        let what = || format!("keep {} within its reach", shown(path));
        let locks = match &borrowed {
            Some(loan) => {
                let (answer, _) = self
                    .forwarder
                    .call(&Order::about(loan, Action::InspectLocks, inode), &[])
                    .context(what())?;
                LockUse::try_from(answer.number as i32).unwrap_or(LockUse::Other)
            }
            None => LockUse::of(info),
        };
        let is_named_here = borrowed.is_none() && metadata.nlink() > 0;
        let is_read_only = flags & OFlags::RWMODE == OFlags::RDONLY;
        match (locks, self.by_path(path, inode, access_of(flags))) {
            (LockUse::Other, _) => {
                return Err(Error::refused("a node-local file with a record lock or lease"));
            }
            (LockUse::Unlocked, Some(file)) if file.device == metadata.dev() => return Ok(Some(file)),
            (LockUse::Unlocked, _)
                if is_named_here && is_read_only && self.directories.around(path).is_none() =>
            {
                return Ok(None);
            }
            _ if is_named_here && as_path(path).parent().is_none_or(directory::is_of_system) => {
                return Err(Error::refused("a writable or locked file in a system directory"));
            }
            _ => {}
        }
        let loan = match (fd, borrowed) {
            (None, _) => Ok(Loan::default()),
            (Some(fd), None) => self.forwarder.lend(LoanKind::File, &fd, &self.user),
            (Some(fd), Some(mut tree)) => {
                // The process may have opened the file again, with an offset of its own.
                if rustix::fs::tell(&fd).is_ok() {
                    tree.set_role(StreamRole::Independent);
                }
                self.forwarder.make(&Order::about(&tree, Action::LendOpenFile, inode), &[])
            }
        };
        let (path, device) = (path.to_vec(), metadata.dev());
        Ok(Some(FileId { path, inode, device, loan: Some(loan.context(what())?), ..FileId::default() }))
    }
}
