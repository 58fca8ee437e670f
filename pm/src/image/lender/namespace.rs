//! The mount namespace of a moved process: a copy of the node view, with its lent directories mounted at their paths.

use super::directory;
use super::forwarder::Forwarder;
use crate::image::files::{as_path, as_user, reopen};
use crate::image::process::{Process, shown};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext};
use crate::pid_space::clock;
use crate::procfs::MountTable;
use crate::sys::objects;
use crate::wire::Credentials;
use crate::wire::loans::{Action, Loan, LockUse, ObjectId, Order, StreamRole};
use crate::wire::migration::{DeviceMap, LentDirectory};
use crate::wire::process_image::FileId;
use rustix::fs::{CWD, Dev, Mode, OFlags, ResolveFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

/// True if the process has the node view's mounts, apart from borrowed directories.
pub fn is_of_view(process: Process) -> bool {
    let mounts = |of: Process| MountTable::parse(&of.read("mountinfo").unwrap_or_default());
    process.link("ns/mnt").ok() == Process::own().link("ns/mnt").ok()
        || mounts(process).only_borrows_over(&mounts(Process::own()))
}

/// The target's means to reach what a process has left behind.
#[derive(Debug)]
pub struct Borrower {
    pub forwarder: Forwarder,
    /// The view's own, if nothing needed mounting.
    pub namespace: File,
    /// One for each optional directory that this node has no place for.
    pub warnings: Vec<String>,
    view: File,
    source_devices: DeviceMap,
    devices: RefCell<DeviceMap>,
}

fn current() -> Result<File, Error> {
    File::open(Process::own().path("ns/mnt")).context("open the mount namespace")
}

fn enter(namespace: &File) -> Result<(), Error> {
    rustix::thread::move_into_link_name_space(namespace.as_fd(), None).context("enter a mount namespace")
}

/// The mount point need not be open to the user.
fn open(path: &Path) -> io::Result<OwnedFd> {
    Ok(directory::open(path, &Credentials::default())?)
}

fn attach(mount: OwnedFd, path: &Path) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, c"", open(path)?, c"", flags)?)
}

/// The parent of `path`, if a borrowed directory may hide this node's own.
fn coverable_parent<'a>(path: &'a Path, mounts: &MountTable) -> Option<&'a Path> {
    let is_local = |parent: &&Path| mounts.at(parent).is_some_and(|mount| !mount.is_global);
    path.parent().filter(|parent| !directory::is_of_system(parent)).filter(is_local)
}

/// True if this node has a directory on which to mount `path`, or one of its parents.
fn has_place(path: &Path, mounts: &MountTable) -> bool {
    std::iter::successors(Some(path), |path| coverable_parent(path, mounts)).any(|path| open(path).is_ok())
}

fn is_locked(file: &OwnedFd) -> bool {
    Process::own()
        .text(&format!("fdinfo/{}", file.as_raw_fd()))
        .is_ok_and(|info| LockUse::of(&info) != LockUse::Unlocked)
}

impl Borrower {
    pub fn new(
        node: u32,
        directories: &[LentDirectory],
        source_devices: DeviceMap,
    ) -> Result<Borrower, Error> {
        let mut borrower = Borrower {
            forwarder: Forwarder::new(node),
            namespace: current()?,
            warnings: Vec::new(),
            view: current()?,
            source_devices,
            devices: RefCell::default(),
        };
        let mounts = MountTable::parse(&Process::own().read("mountinfo")?);
        let has_same_mounts = |lent: &LentDirectory| {
            lent.loan.host == node || lent.mounts == lent.digest_mounts(&mounts, directories)
        };
        if directories.iter().all(|lent| borrower.use_own(lent) && has_same_mounts(lent)) {
            return Ok(borrower);
        }
        objects::copy_mount_namespace().context("create a mount namespace")?;
        borrower.namespace = current()?;
        borrower.warnings = borrower.inside(|| {
            let mut warnings = Vec::new();
            for lent in directories.iter().filter(|lent| !(borrower.use_own(lent) && has_same_mounts(lent))) {
                let (path, host) = (shown(&lent.path), lent.loan.host);
                if lent.is_optional && !has_place(as_path(&lent.path), &mounts) {
                    warnings.push(format!(
                        "it cannot use {path} of node {host}; create that directory on the target"
                    ));
                } else {
                    borrower.mount(lent, &mounts).context(format!("mount {path} of node {host}"))?;
                }
            }
            Ok(warnings)
        })?;
        Ok(borrower)
    }

    /// The numbers that the process must see for what has been mounted and opened so far.
    pub fn devices(&self) -> DeviceMap {
        self.devices.borrow().clone()
    }

    /// Shows the loan's filesystem as the source showed `device`. False if it is another machine's, or has another number already: a
    /// program that was executed away from it has seen one for each mount.
    fn use_filesystem(&self, loan: &Loan, device: Dev) -> bool {
        loan.boot_id == clock::boot_id()
            && self.devices.borrow_mut().insert(loan.object.device, self.source_devices.seen(device))
    }

    /// False if the directory needs a mount.
    fn use_own(&self, lent: &LentDirectory) -> bool {
        self.use_filesystem(&lent.loan, lent.device)
            && open(as_path(&lent.path)).is_ok_and(|own| ObjectId::of(own) == Ok(lent.loan.object))
    }

    /// A detached mount that shows as the source showed `device`.
    fn mount_as(&self, loan: &Loan, device: Dev) -> io::Result<OwnedFd> {
        let mount = self.forwarder.mount(loan)?;
        let own = ObjectId::cached(&mount, "".as_ref())?.device;
        self.devices.borrow_mut().insert(own, self.source_devices.seen(device));
        Ok(mount)
    }

    /// Runs `work` in the process's namespace.
    pub fn inside<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let outcome = enter(&self.namespace).and_then(|()| work());
        enter(&self.view).and(outcome)
    }

    /// Opens a file that is lent, or is in a lent directory.
    pub fn open(&self, wanted: &FileId, flags: OFlags, user: &Credentials) -> Result<OwnedFd, Error> {
        let what = || format!("open {}", shown(&wanted.path));
        if let Some(loan) = &wanted.loan {
            let is_own = loan.role() != StreamRole::Shared && self.use_filesystem(loan, wanted.device);
            let open = || match is_own.then(|| self.forwarder.take_back(loan, 0)).transpose()?.flatten() {
                // Only the original has the lock. Any other may be the file behind several of the process's descriptions.
                Some(original) if is_locked(&original) => {
                    Ok(rustix::fs::fcntl_setfl(&original, flags).map(|()| original)?)
                }
                Some(original) => Ok(reopen(&original, flags)?),
                None => io::Result::Ok(reopen(&self.mount_as(loan, wanted.device)?, flags)?),
            };
            return open().context(what());
        }
        self.inside(|| {
            as_user(user, || {
                let handle = rustix::fs::openat2(
                    CWD,
                    &wanted.path[..],
                    OFlags::PATH,
                    Mode::empty(),
                    ResolveFlags::NO_SYMLINKS,
                );
                match handle.context(what())? {
                    handle if ObjectId::of(&handle).context(what())?.number == wanted.inode => {
                        reopen(&handle, flags).context(what())
                    }
                    _ => Err(Error::refused(format!("{} was replaced during the move", shown(&wanted.path)))),
                }
            })
        })
    }

    /// The original description of an output file whose offset is shared, if the process returns to it with `flags`.
    pub fn take_back_output(&self, wanted: &FileId, flags: OFlags) -> Result<Option<OwnedFd>, Error> {
        match wanted.loan.as_ref().filter(|loan| loan.role() == StreamRole::Shared) {
            Some(loan) if self.use_filesystem(loan, wanted.device) => self
                .forwarder
                .take_back(loan, flags.bits().into())
                .context(format!("open {}", shown(&wanted.path))),
            _ => Ok(None),
        }
    }

    /// Moves a stub that has one thread into the process's namespace.
    pub fn admit(&self, tracee: &mut Tracee) -> Result<(), Error> {
        let own = File::open(tracee.process.path("ns/mnt")).context("open the mount namespace")?;
        if ObjectId::of(own) == ObjectId::of(&self.namespace) {
            return Ok(());
        }
        let mut calls = tracee.calls();
        crate::image::memory::rebuild::with_file(&mut calls, &self.namespace, |calls, number| {
            calls.must("enter its mount namespace", libc::SYS_setns, &[number, libc::CLONE_NEWNS as u64]);
        });
        tracee.run(tracee.leader(), &calls).map(drop)
    }

    /// If this node has no directory at that path, the nearest parent that it has is borrowed instead.
    fn mount(&self, lent: &LentDirectory, mounts: &MountTable) -> io::Result<()> {
        let (mut path, mut loan) = (as_path(&lent.path), lent.loan.clone());
        while open(path).is_err() {
            let missing =
                || io::Error::other(format!("create the directory {} on this node", path.display()));
            path = coverable_parent(path, mounts).ok_or_else(missing)?;
            loan = self.forwarder.make(&Order::about(&loan, Action::LendParent, 0), &[])?;
        }
        let below = mounts
            .0
            .iter()
            .filter(|mount| mount.is_global && mount.point.starts_with(path) && mount.point != path);
        let copies: Vec<_> = below
            .map(|mount| (open_tree(CWD, &mount.point, OpenTreeFlags::OPEN_TREE_CLONE), &mount.point))
            .collect();
        let is_one_filesystem = loan.object.device == lent.loan.object.device;
        let mount =
            if is_one_filesystem { self.mount_as(&loan, lent.device) } else { self.forwarder.mount(&loan) };
        attach(mount?, path)?;
        for (copy, point) in copies {
            // A mount point that the host lacks was not the process's.
            let _ = copy.map(|copy| attach(copy, point));
        }
        match is_one_filesystem {
            true => Ok(()),
            false => attach(self.mount_as(&lent.loan, lent.device)?, as_path(&lent.path)),
        }
    }
}
