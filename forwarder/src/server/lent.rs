//! What is special about a directory or file that is lent to a moved process.

use super::Server;
use super::files::OpenFile;
use super::inodes::Inode;
use super::shared_offset::SharedOffset;
use super::tree::{Job, Tree, TreeKind};
use crate::wire::{Credentials, Handle, Reply, RunId, TreeId};
use fuse::{Operation, abi};
use parking_lot::Mutex;
use pm::loans::{LockUse, ObjectId};
use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::{Errno, Result, fcntl_dupfd_cloexec};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use zerocopy::IntoBytes;

/// Begins the handle of a mount point. A kernel's handle begins with its small length, and a serial number is shorter.
const MOUNT_POINT: &[u8] = b"mount point:";

/// What was lent, and for whom.
pub struct Terms {
    original: OwnedFd,
    user: Credentials,
    /// Those that the borrower has made.
    fifos: Mutex<HashSet<Handle>>,
    offset: Option<Arc<SharedOffset>>,
    has_given_offset: AtomicBool,
}

pub struct LentTree {
    tree: Arc<Tree>,
    terms: Arc<Terms>,
}

fn lock_use(fd: &OwnedFd) -> LockUse {
    std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))
        .map_or(LockUse::Other, |info| LockUse::of(&info))
}

/// Shows a mount below a lent directory as a directory on which the borrower can mount. Any other use gives EXDEV.
pub fn mount_point(parent: &[u8], name: &OsStr) -> Reply {
    let attr = abi::AttrOut { ino: u64::MAX, mode: libc::S_IFDIR | 0o555, nlink: 1, ..Default::default() };
    Reply { inode: [MOUNT_POINT, parent, name.as_bytes()].concat().into(), ..Reply::with(attr.as_bytes()) }
}

pub fn is_mount_point(handle: &[u8]) -> bool {
    handle.starts_with(MOUNT_POINT)
}

pub fn on_mount_point(job: &Job) -> Result<Reply> {
    match job.operation {
        Operation::GetAttr { .. } => Ok(mount_point(&[], "".as_ref())),
        Operation::GetXattr { .. } => Err(Errno::NODATA),
        _ => Err(Errno::XDEV),
    }
}

impl Server {
    pub fn lend(&self, id: TreeId, lent: &LentTree) {
        self.trees.lock().insert(id, Some(lent.tree.clone()));
    }

    pub fn end_loan(&self, id: TreeId) {
        self.trees.lock().remove(&id);
    }
}

impl LentTree {
    pub fn new(
        original: OwnedFd,
        user: Credentials,
        offset: Option<Arc<SharedOffset>>,
    ) -> io::Result<LentTree> {
        let mut tree = Tree::new(original.try_clone()?, original.try_clone()?, TreeKind::Fixed)?;
        let (fifos, has_given_offset) = Default::default();
        let terms =
            tree.loan.insert(Arc::new(Terms { original, user, fifos, offset, has_given_offset })).clone();
        Ok(LentTree { tree: Arc::new(tree), terms })
    }

    pub fn original(&self) -> &OwnedFd {
        &self.terms.original
    }

    /// For an output file that processes of this node write too.
    pub fn shared_offset(&self) -> Option<&SharedOffset> {
        self.terms.offset.as_deref()
    }

    /// True if it is this file, lent with a shared offset.
    pub fn shares_offset_in(&self, file: ObjectId) -> bool {
        self.terms.offset.is_some() && self.tree.inodes.root.identity == (file.device, file.number)
    }

    /// The description for a process that returns with `flags`. `None` if it must go on using the loan.
    pub fn take_back(&self, flags: OFlags) -> Result<Option<OwnedFd>> {
        let description = match &self.terms.offset {
            None => self.original(),
            // A lock that the process has taken meanwhile is on another description.
            Some(shared) if lock_use(self.original()) == LockUse::Unlocked => {
                shared.follow_flags(flags)?;
                &shared.description
            }
            Some(_) => return Ok(None),
        };
        fcntl_dupfd_cloexec(description, 0).map(Some)
    }

    pub fn user(&self) -> Credentials {
        self.terms.user.clone()
    }

    pub fn parent(&self) -> Result<OwnedFd> {
        fs::openat(self.original(), "..", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
    }

    fn files(&self, client: RunId, inode: u64) -> Vec<Arc<OpenFile>> {
        let is_it =
            |file: &OpenFile| self.tree.inode_number(file.inode.identity.0, file.inode.identity.1) == inode;
        let files = self.tree.files.lock();
        files
            .iter()
            .filter(|(id, file)| id.0 == client && is_it(file))
            .map(|(_, file)| file.clone())
            .collect()
    }

    pub fn open_file(&self, client: RunId, inode: u64) -> Result<OwnedFd> {
        fcntl_dupfd_cloexec(&self.files(client, inode).first().ok_or(Errno::NOENT)?.fd, 0)
    }

    pub fn locks(&self, client: RunId, inode: u64) -> LockUse {
        let is_locked = |fd: &OwnedFd| lock_use(fd) != LockUse::Unlocked;
        match &self.files(client, inode)[..] {
            [first, ..] if first.inode.locks.lock().descriptions(client).any(is_locked) => LockUse::Other,
            [only] => lock_use(&only.fd),
            // The client cannot tell which of them is the process's.
            files if files.iter().any(|file| is_locked(&file.fd)) => LockUse::Other,
            _ => LockUse::Unlocked,
        }
    }
}

impl Terms {
    /// The first open is the mover's, and stands for the original description. A later one has an offset of its own.
    pub fn take_offset(&self) -> Option<Arc<SharedOffset>> {
        self.offset.clone().filter(|_| !self.has_given_offset.swap(true, Relaxed))
    }

    pub fn note_created(&self, inode: &Inode) {
        self.fifos.lock().extend((inode.kind == FileType::Fifo).then(|| inode.handle.clone()));
    }

    /// The borrower's kernel would open a FIFO itself, and wait for ever for a peer on the host. Opening a socket fails instead.
    pub fn shown_mode(&self, inode: &Inode, mode: u32) -> u32 {
        let is_foreign = inode.kind == FileType::Fifo && !self.fifos.lock().contains(&inode.handle);
        if is_foreign { mode & !libc::S_IFMT | libc::S_IFSOCK } else { mode }
    }

    /// The descriptor and the writer's credentials for a file that `caller` has opened. That may be a mover, whose privileges must
    /// not lift the user's quota. A lent file's lock is on its original descriptor.
    pub fn adapt(&self, fd: OwnedFd, caller: &Credentials, is_root: bool) -> Result<(OwnedFd, Credentials)> {
        let access = |fd| fs::fcntl_getfl(fd).map(|flags| flags & OFlags::ACCMODE);
        let has_lock = is_root
            && access(&fd) == access(&self.original)
            && lock_use(&self.original) == LockUse::WholeFile;
        let writer = match caller.uid {
            _ if is_root => self.user.clone(),
            0 => caller.clone(),
            _ => Credentials { capabilities: 0, ..caller.clone() },
        };
        Ok((if has_lock { fcntl_dupfd_cloexec(&self.original, 0)? } else { fd }, writer))
    }
}
