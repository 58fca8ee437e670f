//! Replies to requests. One [`Reply`] answers one request, once, from any thread.

use crate::abi;
use crate::directory::DirBuffer;
use crate::journal::Slot;
use crate::operation::{Lock, Timestamp};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;
use zerocopy::IntoBytes;

/// A file's attributes, as stat(2) shows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attr {
    /// Inode number.
    pub ino: u64,
    /// The size in bytes.
    pub size: u64,
    /// Blocks of 512 bytes in use.
    pub blocks: u64,
    /// The access time.
    pub atime: Timestamp,
    /// The modification time.
    pub mtime: Timestamp,
    /// The status change time.
    pub ctime: Timestamp,
    /// Type and permission bits.
    pub mode: u32,
    /// The number of hard links.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The device number, for a device node.
    pub rdev: u32,
    /// The preferred I/O size, in bytes.
    pub blksize: u32,
}

impl Attr {
    fn raw(&self) -> abi::AttrOut {
        abi::AttrOut {
            ino: self.ino,
            size: self.size,
            blocks: self.blocks,
            atime: self.atime.seconds.cast_unsigned(),
            mtime: self.mtime.seconds.cast_unsigned(),
            ctime: self.ctime.seconds.cast_unsigned(),
            atimensec: self.atime.nanos,
            mtimensec: self.mtime.nanos,
            ctimensec: self.ctime.nanos,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            blksize: self.blksize,
            flags: 0,
        }
    }
}

/// The result of a lookup: the inode that a name refers to, and how long the kernel may cache it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryOut {
    /// The inode's node id. 0 with a nonzero `entry_valid` makes the kernel cache a negative entry.
    pub nodeid: u64,
    /// Distinguishes inodes that reuse the same node id.
    pub generation: u64,
    /// How long the kernel may cache the directory entry.
    pub entry_valid: Duration,
    /// How long the kernel may cache the attributes.
    pub attr_valid: Duration,
    /// The attributes.
    pub attr: Attr,
}

impl EntryOut {
    pub(crate) fn raw(&self) -> abi::Entry {
        abi::Entry {
            nodeid: self.nodeid,
            generation: self.generation,
            entry_valid: self.entry_valid.as_secs(),
            attr_valid: self.attr_valid.as_secs(),
            entry_valid_nsec: self.entry_valid.subsec_nanos(),
            attr_valid_nsec: self.attr_valid.subsec_nanos(),
            attr: self.attr.raw(),
        }
    }
}

/// File system statistics, as statfs(2) reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatFs {
    /// Total blocks, of `frsize` bytes each.
    pub blocks: u64,
    /// Free blocks.
    pub bfree: u64,
    /// Free blocks available to unprivileged users.
    pub bavail: u64,
    /// Total inodes.
    pub files: u64,
    /// Free inodes.
    pub ffree: u64,
    /// The preferred I/O size, in bytes.
    pub bsize: u32,
    /// The maximum length of a file name, in bytes.
    pub namelen: u32,
    /// The unit of the block counts, in bytes.
    pub frsize: u32,
}

/// The handle that answers one request. If it is dropped unused, it replies with EIO.
pub struct Reply {
    device: Arc<OwnedFd>,
    unique: u64,
    /// True while the kernel still waits for an answer.
    owed: bool,
    /// Keeps the request in the journal.
    slot: Slot,
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reply to {}", self.unique)
    }
}

impl Reply {
    pub(crate) fn new(device: Arc<OwnedFd>, unique: u64, owed: bool, slot: Slot) -> Reply {
        Reply { device, unique, owed, slot }
    }

    /// The journal slot that holds the request.
    pub fn slot(&self) -> &Slot {
        &self.slot
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        self.send(errno.raw_os_error(), &[]);
    }

    /// Replies with success and no payload.
    pub fn empty(self) {
        self.send(0, &[]);
    }

    /// Finishes a request that expects no reply (Forget, Interrupt). Any other request gets EIO.
    pub fn none(self) {}

    /// Replies with a directory entry.
    pub fn entry(self, entry: &EntryOut) {
        self.send(0, &[entry.raw().as_bytes()]);
    }

    /// Replies with attributes, which the kernel may cache for `valid`.
    pub fn attr(self, attr: &Attr, valid: Duration) {
        let out = abi::AttrReply {
            attr_valid: valid.as_secs(),
            attr_valid_nsec: valid.subsec_nanos(),
            dummy: 0,
            attr: attr.raw(),
        };
        self.send(0, &[out.as_bytes()]);
    }

    /// Replies with bytes: file data, a link's target or an extended attribute.
    pub fn data(self, data: &[u8]) {
        self.send(0, &[data]);
    }

    /// Replies with bytes in several pieces (at most [`Reply::PIECES_MAX`]), without concatenating them first.
    pub fn data_vectored(self, pieces: &[&[u8]]) {
        if pieces.len() <= Self::PIECES_MAX {
            self.send(0, pieces);
        } else {
            self.send(0, &[&pieces.concat()]);
        }
    }

    /// The most pieces that [`Reply::data_vectored`] sends without copying.
    pub const PIECES_MAX: usize = 1_000;

    /// Replies with the number of bytes written.
    pub fn written(self, bytes: u32) {
        self.send(0, &[abi::WriteOut { size: bytes, padding: 0 }.as_bytes()]);
    }

    /// Replies to an open with the file handle `fh` and [`crate::open_flags`].
    pub fn opened(self, fh: u64, flags: u32) {
        self.send(0, &[abi::OpenOut { fh, open_flags: flags, backing_id: 0 }.as_bytes()]);
    }

    /// Replies to a create with the new entry, its file handle and [`crate::open_flags`].
    pub fn created(self, entry: &EntryOut, fh: u64, flags: u32) {
        let open = abi::OpenOut { fh, open_flags: flags, backing_id: 0 };
        self.send(0, &[entry.raw().as_bytes(), open.as_bytes()]);
    }

    /// Replies with file system statistics.
    pub fn statfs(self, figures: &StatFs) {
        let StatFs { blocks, bfree, bavail, files, ffree, bsize, namelen, frsize } = *figures;
        let (padding, spare) = (0, [0; 6]);
        let out =
            abi::StatFsOut { blocks, bfree, bavail, files, ffree, bsize, namelen, frsize, padding, spare };
        self.send(0, &[out.as_bytes()]);
    }

    /// Replies with directory entries; an empty buffer marks the end of the directory.
    pub fn directory(self, entries: &DirBuffer) {
        self.send(0, &[entries.as_bytes()]);
    }

    /// Replies with the size of an extended attribute, or of the list of their names.
    pub fn xattr_size(self, bytes: u32) {
        self.send(0, &[abi::GetXattrOut { size: bytes, padding: 0 }.as_bytes()]);
    }

    /// Replies with the offset that LSEEK found.
    pub fn seeked(self, offset: u64) {
        self.send(0, &[abi::LseekOut { offset }.as_bytes()]);
    }

    /// Replies with the poll events that are ready.
    pub fn polled(self, revents: u32) {
        self.send(0, &[abi::PollOut { revents, padding: 0 }.as_bytes()]);
    }

    /// Replies with the return value of ioctl(2) and its output bytes.
    pub fn ioctl(self, result: i32, output: &[u8]) {
        let out = abi::IoctlOut { result, ..Default::default() };
        self.send(0, &[out.as_bytes(), output]);
    }

    /// Replies with the conflicting lock, or with kind `F_UNLCK` if there is none.
    pub fn lock(self, lock: Lock) {
        self.send(0, &[abi::FileLock::from(lock).as_bytes()]);
    }

    pub(crate) fn initialised(self, out: &abi::InitOut) {
        self.send(0, &[out.as_bytes()]);
    }

    fn send(mut self, errno: i32, pieces: &[&[u8]]) {
        if std::mem::take(&mut self.owed) {
            write_reply(&self.device, self.unique, errno, pieces);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if std::mem::take(&mut self.owed) {
            tracing::debug!(
                unique = self.unique,
                "a FUSE request was dropped without an answer; it gets EIO"
            );
            write_reply(&self.device, self.unique, Errno::IO.raw_os_error(), &[]);
        }
    }
}

fn write_reply(device: &OwnedFd, unique: u64, errno: i32, pieces: &[&[u8]]) {
    let body: usize = pieces.iter().map(|piece| piece.len()).sum();
    let length = size_of::<abi::OutHeader>() + body;
    let header = abi::OutHeader { len: length as u32, error: -errno, unique };
    let mut slices = Vec::with_capacity(1 + pieces.len());
    slices.push(IoSlice::new(header.as_bytes()));
    slices.extend(pieces.iter().filter(|piece| !piece.is_empty()).map(|piece| IoSlice::new(piece)));
    match rustix::io::retry_on_intr(|| rustix::io::writev(device.as_fd(), &slices)) {
        Ok(_) => {}
        // The caller was killed meanwhile, or the mount is gone, so the reply is no longer needed.
        Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::PERM) => {}
        Err(refused) if errno != 0 || body == 0 => {
            tracing::error!(unique, errno, "the kernel refuses a FUSE reply: {refused}");
        }
        Err(refused) => {
            // The caller must not hang because the reply was malformed (too long, or a bad error number).
            tracing::error!(unique, length, "the kernel refuses a FUSE reply: {refused}; it gets EIO");
            write_reply(device, unique, Errno::IO.raw_os_error(), &[]);
        }
    }
}
