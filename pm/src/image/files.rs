//! Recognises the same file on two nodes: on the cluster filesystem by its inode number, elsewhere by its content.

pub mod locks;
pub mod renamed;
pub mod reopen;

use super::lender::Lender;
use super::lender::namespace::Borrower;
use super::process::{Process, shown};
use super::{Error, ErrorContext};
use crate::sys::inject;
use crate::wire::Credentials;
use crate::wire::process_image::FileId;
use rustix::fs::{AtFlags, CWD, Dev, Mode, OFlags, StatxFlags, makedev, statx};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Kernel filesystems, whose files describe whichever node reads them.
const KERNEL_FILESYSTEMS: [&str; 3] = ["/proc", "/sys", crate::procfs::LOCAL_PROC];
/// What procfs shows for the descriptor and the mappings of an io_uring.
pub const RING_PATH: &[u8] = b"anon_inode:[io_uring]";

pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub fn is_of_kernel(path: &[u8]) -> bool {
    KERNEL_FILESYSTEMS.iter().any(|root| as_path(path).starts_with(root))
}

/// Opens the file behind a descriptor anew.
pub fn reopen(file: &impl AsRawFd, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let path = Process::own().path(&format!("fd/{}", file.as_raw_fd()));
    rustix::fs::open(
        path,
        flags.difference(OFlags::NOFOLLOW) | OFlags::CLOEXEC | OFlags::NOCTTY,
        Mode::empty(),
    )
}

pub type Digests = BTreeMap<(u64, u64, u64, i64), Vec<u8>>;

pub fn digest_key(metadata: &Metadata) -> (u64, u64, u64, i64) {
    (metadata.dev(), metadata.ino(), metadata.size(), modified_ns(metadata))
}

/// Why an open file has no known path.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum PathLookupError {
    #[error("deleted")]
    Deleted,
    #[error("renamed on another node (list its new path on this node first)")]
    Renamed,
    #[error("opened through a directory that its user may not search now")]
    Unsearchable,
}

#[derive(Debug, Default)]
pub struct FileResolver {
    mount: Option<PathBuf>,
    shared: crate::procfs::SharedPaths,
    /// The other node is another machine, so node-local files need digests.
    pub compares_content: bool,
    /// Cached digests, by device, inode, size and modification time.
    pub digests: Digests,
    /// The new paths of renamed files, by inode.
    renamed: BTreeMap<u64, PathBuf>,
    /// The time spent so far searching for renamed files.
    search_time: Duration,
    /// Set on the source and on the target of a move. Without them, nothing can stay on another node.
    pub lender: Option<Lender>,
    pub borrower: Option<Rc<Borrower>>,
}

impl FileResolver {
    /// `mount` is where the cluster filesystem is.
    pub fn new(mount: Option<PathBuf>) -> FileResolver {
        FileResolver { mount, shared: crate::procfs::SharedPaths::own(), ..FileResolver::default() }
    }

    pub fn is_shared(&self, path: &[u8]) -> bool {
        self.mount.as_ref().is_some_and(|mount| as_path(path).starts_with(mount))
            || self.shared.contains(as_path(path))
    }

    /// The regular file or directory that has this path now.
    pub fn identify(&mut self, path: &[u8]) -> Option<FileId> {
        let handle = rustix::fs::open(as_path(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        self.describe(path, &handle.into())
    }

    /// The file that a process has open, whose path is `path` according to this node's kernel.
    pub fn locate(&mut self, path: &[u8], metadata: &Metadata) -> Result<FileId, PathLookupError> {
        let inode = metadata.ino();
        let known = self.renamed.get(&inode).filter(|_| self.is_shared(path)).cloned();
        let mut candidates =
            std::iter::once(path).chain(known.iter().map(|path| path.as_os_str().as_bytes()));
        if let Some(file) = candidates.find_map(|path| self.identify(path).filter(|file| file.inode == inode))
        {
            return Ok(file);
        }
        if metadata.nlink() > 0 && rustix::fs::stat(as_path(path)).is_err_and(|errno| errno == Errno::ACCESS)
        {
            return Err(PathLookupError::Unsearchable);
        }
        let mount = self
            .mount
            .as_ref()
            .filter(|_| self.is_shared(path) && metadata.nlink() > 0)
            .ok_or(PathLookupError::Deleted)?;
        let began = Instant::now();
        let deadline = began + renamed::SEARCH_TIME_MAX.saturating_sub(self.search_time);
        let found = renamed::search(mount, as_path(path), inode, deadline);
        self.search_time += began.elapsed();
        self.renamed.extend(found.clone().map(|path| (inode, path)));
        let file = found.and_then(|path| self.identify(path.as_os_str().as_bytes()));
        file.filter(|file| file.inode == inode).ok_or(PathLookupError::Renamed)
    }

    fn describe(&mut self, path: &[u8], handle: &File) -> Option<FileId> {
        let metadata = handle.metadata().ok().filter(|found| found.is_file() || found.is_dir())?;
        let mut id = FileId {
            path: path.to_vec(),
            shared: self.is_shared(path),
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified_ns: modified_ns(&metadata),
            digest: Vec::new(),
            is_directory: metadata.is_dir(),
            ..FileId::default()
        };
        if self.compares_content && !id.shared && metadata.is_file() {
            let key = digest_key(&metadata);
            if let std::collections::btree_map::Entry::Vacant(unknown) = self.digests.entry(key) {
                unknown.insert(digest(reopen(handle, OFlags::RDONLY).ok()?.into()).ok()?);
            }
            id.digest.clone_from(&self.digests[&key]);
        }
        Some(id)
    }

    /// Opens this node's instance of `wanted`. A node-local file must be accessible to `user`; a shared one is the very file that the
    /// process has open, whatever its mode is now.
    pub fn open(&mut self, wanted: &FileId, flags: OFlags, user: &Credentials) -> Result<OwnedFd, Error> {
        if !wanted.is_plain() {
            return self.borrower()?.open(wanted, flags, user);
        }
        if wanted.shared {
            // A directory leads to the mounts of the namespace in which it was opened.
            return match self.borrower.clone().filter(|_| wanted.is_directory) {
                Some(borrower) => borrower.inside(|| self.open_same(wanted, flags)),
                None => self.open_same(wanted, flags),
            };
        }
        as_user(user, || self.open_same(wanted, flags))
    }

    pub fn borrower(&self) -> Result<Rc<Borrower>, Error> {
        self.borrower
            .clone()
            .ok_or_else(|| Error::refused("it has left files, pipes or children on another node"))
    }

    /// Opens a working directory, in the process's namespace. A node-local one that is not lent need only exist, as for a remote command.
    pub fn open_directory(&mut self, wanted: &FileId, user: &Credentials) -> Result<OwnedFd, Error> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        if wanted.shared || wanted.is_lent {
            return self.open(wanted, flags, user);
        }
        let open = || {
            as_user(user, || rustix::fs::open(as_path(&wanted.path), flags, Mode::empty()))
                .context(format!("enter the working directory {}", shown(&wanted.path)))
        };
        self.borrower.as_ref().map_or_else(open, |borrower| borrower.inside(open))
    }

    fn open_same(&mut self, wanted: &FileId, flags: OFlags) -> Result<OwnedFd, Error> {
        let what = || format!("open {}", shown(&wanted.path));
        let handle = rustix::fs::open(as_path(&wanted.path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let handle = File::from(handle.context(what())?);
        let is_same = self.describe(&wanted.path, &handle).is_some_and(|found| match wanted.shared {
            // A symbolic link may have taken the place of a directory in the path.
            true => found.inode == wanted.inode && Some(found.device) == self.device(),
            false if self.compares_content => !found.digest.is_empty() && found.digest == wanted.digest,
            false => found == *wanted,
        });
        if !is_same {
            return Err(Error::refused(format!("{} is a different file there", shown(&wanted.path))));
        }
        reopen(&handle, flags).context(what())
    }

    /// The device number of the cluster filesystem on this node, read without a request to its daemon.
    pub fn device(&self) -> Option<Dev> {
        let found = statx(CWD, self.mount.as_ref()?, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        Some(makedev(found.stx_dev_major, found.stx_dev_minor))
    }
}

/// Runs `work` with the file permissions of `user`.
pub fn as_user<T>(user: &Credentials, work: impl FnOnce() -> T) -> T {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    if user.uid == uid {
        return work();
    }
    inject::access_files_as(user.uid, user.gid, &user.groups);
    let outcome = work();
    inject::access_files_as(uid, gid, &[]);
    outcome
}

pub fn modified_ns(metadata: &Metadata) -> i64 {
    metadata.mtime().wrapping_mul(1_000_000_000).wrapping_add(metadata.mtime_nsec())
}

fn digest(mut file: File) -> std::io::Result<Vec<u8>> {
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; 256 << 10]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finalize().to_vec()),
            length => hash.update(&buffer[..length]),
        }
    }
}
