//! A request of the kernel, decoded and owned.

use crate::abi::FileLock;
use bytes::Bytes;
use std::ffi::OsString;

/// A request's header: its id, its inode and the caller's credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kernel's id of this request.
    pub unique: u64,
    /// The inode that the request concerns ([`crate::ROOT_ID`] is the root); the parent directory if the request has a name.
    pub nodeid: u64,
    /// The caller's file system user id, in the mounter's user namespace.
    pub uid: u32,
    /// The caller's file system group id, in the mounter's user namespace.
    pub gid: u32,
    /// The caller's *thread* id in the mounter's pid namespace; 0 if it has none there.
    pub pid: u32,
}

/// Seconds and nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    /// Whole seconds; negative before 1970.
    pub seconds: i64,
    /// Nanoseconds, below 10^9.
    pub nanos: u32,
}

/// A time to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    /// The server's current time.
    Now,
    /// The given time.
    At(Timestamp),
}

/// The attributes that SETATTR changes; `None` leaves an attribute unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// The file handle, if the call was made on an open file (ftruncate).
    pub fh: Option<u64>,
    /// Permission bits and type.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length in bytes.
    pub size: Option<u64>,
    /// The access time.
    pub atime: Option<SetTime>,
    /// The modification time.
    pub mtime: Option<SetTime>,
    /// The status change time (only with a write-back cache).
    pub ctime: Option<Timestamp>,
}

/// One entry of FORGET or BATCH_FORGET: the kernel has dropped `nlookup` references to `nodeid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForgetEntry {
    /// The inode's node id.
    pub nodeid: u64,
    /// The number of references dropped. Each entry reply for the inode added one.
    pub nlookup: u64,
}

/// A byte range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: u32,
    /// The holder's process id.
    pub pid: u32,
}

impl From<FileLock> for Lock {
    fn from(FileLock { start, end, kind, pid }: FileLock) -> Lock {
        Lock { start, end, kind, pid }
    }
}

impl From<Lock> for FileLock {
    fn from(Lock { start, end, kind, pid }: Lock) -> FileLock {
        FileLock { start, end, kind, pid }
    }
}

/// The operation of a request. Each variant names the method of [`crate::Reply`] that answers it; [`crate::Reply::error`] answers
/// any.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are those of the system call of the same name")]
pub enum Operation {
    /// Look up `name` in the directory. Reply with `entry`.
    Lookup { name: OsString },
    /// The kernel has dropped inode references (FORGET and BATCH_FORGET). Reply with `none`.
    Forget { forgotten: Vec<ForgetEntry> },
    /// Get attributes. Reply with `attr`.
    GetAttr { fh: Option<u64> },
    /// Change attributes. Reply with `attr`.
    SetAttr(SetAttr),
    /// Read a symbolic link's target. Reply with `data`.
    ReadLink,
    /// Create a symbolic link. Reply with `entry`.
    SymLink { name: OsString, target: OsString },
    /// Create a node; `mode` holds the type, and the umask is not yet applied (DONT_MASK). Reply with `entry`.
    MkNod { name: OsString, mode: u32, rdev: u32, umask: u32 },
    /// Create a directory. Reply with `entry`.
    MkDir { name: OsString, mode: u32, umask: u32 },
    /// Remove a name that is not a directory. Reply with `empty`.
    Unlink { name: OsString },
    /// Remove an empty directory. Reply with `empty`.
    RmDir { name: OsString },
    /// Move `name` to `new_name` in `new_parent`, with `flags` as for renameat2(2). Reply with `empty`.
    Rename { name: OsString, new_parent: u64, new_name: OsString, flags: u32 },
    /// Create a hard link to the inode `existing` in the header's directory. Reply with `entry`.
    Link { existing: u64, new_name: OsString },
    /// Open a file. Reply with `opened`.
    Open { flags: u32 },
    /// Read up to `size` bytes; fewer means end of file. Reply with `data`.
    Read { fh: u64, offset: u64, size: u32, flags: u32, lock_owner: Option<u64> },
    /// Write data. `cached`: this is write-back from the page cache, so the header's ids are not the writer's. Reply with
    /// `written`.
    Write { fh: u64, offset: u64, data: Bytes, flags: u32, lock_owner: Option<u64>, cached: bool },
    /// Get file system statistics. Reply with `statfs`.
    StatFs,
    /// The last descriptor of an open file was closed. Reply with `empty`.
    Release { fh: u64, flags: u32, lock_owner: Option<u64> },
    /// Make a file's changes durable. Reply with `empty`.
    Fsync { fh: u64, datasync: bool },
    /// Set an extended attribute. Reply with `empty`.
    SetXattr { name: OsString, value: Bytes, flags: u32 },
    /// Get an extended attribute. Reply with `xattr_size` if `size` is 0, else with `data` (ERANGE if it does not fit).
    GetXattr { name: OsString, size: u32 },
    /// List the names of the extended attributes, each NUL-terminated. Reply as for `GetXattr`.
    ListXattr { size: u32 },
    /// Remove an extended attribute. Reply with `empty`.
    RemoveXattr { name: OsString },
    /// A descriptor of an open file was closed, not necessarily the last. Reply with `empty`.
    Flush { fh: u64, lock_owner: u64 },
    /// Open a directory. Reply with `opened`.
    OpenDir { flags: u32 },
    /// Read the directory entries after `offset`. Reply with `directory`.
    ReadDir { fh: u64, offset: u64, size: u32 },
    /// Read directory entries with their attributes. Reply with `directory`.
    ReadDirPlus { fh: u64, offset: u64, size: u32 },
    /// Close an open directory. Reply with `empty`.
    ReleaseDir { fh: u64, flags: u32 },
    /// Make a directory's changes durable. Reply with `empty`.
    FsyncDir { fh: u64, datasync: bool },
    /// Check permissions for access(2); sent only without `default_permissions`. Reply with `empty`.
    Access { mask: u32 },
    /// Create and open a file. Reply with `created`.
    Create { name: OsString, mode: u32, umask: u32, flags: u32 },
    /// Create and open an unnamed file (O_TMPFILE). Reply with `created`.
    TmpFile { mode: u32, umask: u32, flags: u32 },
    /// The caller of request `unique` got a signal, so answer that request soon, possibly with EINTR. Reply with `none`.
    Interrupt { unique: u64 },
    /// The file system is being unmounted. Reply with `empty`.
    Destroy,
    /// Allocate or deallocate space, as fallocate(2). Reply with `empty`.
    Fallocate { fh: u64, offset: u64, length: u64, mode: u32 },
    /// Seek with SEEK_DATA or SEEK_HOLE. Reply with `seeked`.
    Lseek { fh: u64, offset: u64, whence: u32 },
    /// Copy a range between files on the server. Reply with `written`.
    CopyFileRange {
        fh_in: u64,
        offset_in: u64,
        nodeid_out: u64,
        fh_out: u64,
        offset_out: u64,
        length: u64,
        flags: u64,
    },
    /// Run an ioctl(2) command. Reply with `ioctl`.
    Ioctl { fh: u64, flags: u32, command: u32, argument: u64, input: Bytes, out_size: u32 },
    /// Poll an open file for events. Reply with `polled`.
    Poll { fh: u64, kh: u64, flags: u32, events: u32 },
    /// Find a lock that conflicts with `lock`. Reply with `lock`.
    GetLock { fh: u64, owner: u64, lock: Lock, flock: bool },
    /// Lock or unlock; with `wait`, block until the lock is granted. Reply with `empty`.
    SetLock { fh: u64, owner: u64, lock: Lock, flock: bool, wait: bool },
}
