//! The messages between forwarders. The bulk part of a request is the kernel's FUSE message, and that of a reply is the FUSE
//! reply's payload. Forwarders outlive upgrades, so these messages may only gain fields.

use bytes::Bytes;
use fabric::ServiceId;
use fuse::abi;
use prost::{Enumeration, Message};
use zerocopy::IntoBytes;

/// The only service on the forwarders' endpoints.
pub(crate) const FILES: ServiceId = ServiceId(1);

/// A directory tree that one node serves to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreeId(pub u64);

impl TreeId {
    /// The /dev of whichever node is asked.
    pub(crate) const DEVICES: TreeId = TreeId(0);
}

/// One run of a forwarder: a random number other than 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RunId(pub u64);

/// A server's name for an inode. That of a tree's root is empty.
pub(crate) type Handle = Bytes;

/// Who makes a system call.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs, reason = "as in credentials(7)")]
pub struct Credentials {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    #[prost(uint32, repeated, tag = "3")]
    pub groups: Vec<u32>,
    #[prost(uint64, tag = "4")]
    pub capabilities: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum Purpose {
    /// Run the FUSE request in the bulk part.
    Operate = 0,
    Ping = 1,
    /// From a tree's new owner: stop using earlier owners, and list further open files.
    Recover = 2,
    /// From a writer: update what the kernel has cached of the inode.
    Invalidate = 3,
    /// From a loan's host: send SIGBUS to the processes that have mapped an inode, which is named as for a recall.
    FailMapping = 12,
    /// From a loan's host: write back the pages of the inode that has the id `file` in `mount`. With `invalidation`, drop them too.
    Recall = 13,
    /// About what a moved process has left on a node. The call is in `extension`.
    Loan = 14,
    /// For the [`crate::extension::Extension`].
    Extension = 15,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(enumeration = "Purpose", tag = "1")]
    pub purpose: i32,
    #[prost(fixed64, tag = "2")]
    pub client_run: u64,
    #[prost(fixed64, tag = "3")]
    pub server_run: u64,
    /// The server keeps the reply under this number until it is acknowledged. 0 if the request changes nothing.
    #[prost(uint64, tag = "4")]
    pub number: u64,
    #[prost(uint64, repeated, tag = "5")]
    pub acknowledged: Vec<u64>,
    #[prost(uint64, tag = "6")]
    pub tree: u64,
    #[prost(bytes = "bytes", tag = "7")]
    pub inode: Handle,
    /// The new parent of a rename, or the file to link.
    #[prost(bytes = "bytes", tag = "8")]
    pub other: Handle,
    /// The client's number for the file that the request opens. For [`Purpose::Recover`], the last one listed so far.
    #[prost(uint64, tag = "9")]
    pub file: u64,
    #[prost(message, optional, tag = "10")]
    pub credentials: Option<Credentials>,
    /// The caller has got a signal, so a wait for a device must end.
    #[prost(bool, tag = "11")]
    pub is_interrupted: bool,
    /// For POLL: wait a while for the events.
    #[prost(bool, tag = "12")]
    pub waits: bool,
    /// For IOCTL: what its argument points to.
    #[prost(bytes = "bytes", tag = "13")]
    pub input: Bytes,
    /// For [`Purpose::Recover`].
    #[prost(uint64, tag = "14")]
    pub epoch: u64,
    /// For OPEN: the size that the client's kernel was last told.
    #[prost(uint64, tag = "17")]
    pub cached_size: u64,
    /// For [`Purpose::Invalidate`].
    #[prost(message, optional, tag = "16")]
    pub invalidation: Option<Invalidation>,
    /// For [`Purpose::Invalidate`]: the node that has the device.
    #[prost(uint32, optional, tag = "15")]
    pub device_node: Option<u32>,
    /// The tree is a loan, which never comes back once it has ended.
    #[prost(bool, tag = "30")]
    pub is_lent: bool,
    #[prost(bytes = "bytes", tag = "31")]
    pub extension: Bytes,
    /// For a loan: the device number of the client's mount.
    #[prost(uint64, tag = "32")]
    pub mount: u64,
    /// For a loan's page read: the file is mapped as shared.
    #[prost(bool, tag = "33")]
    pub is_mapped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum Outcome {
    Done = 0,
    /// It is still running: ask again.
    Pending = 1,
    /// Nothing was done, because the node does not serve the tree just now.
    NotServed = 2,
    /// The request is for an earlier run of the server.
    Restarted = 3,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reply {
    #[prost(enumeration = "Outcome", tag = "1")]
    pub outcome: i32,
    #[prost(int32, tag = "2")]
    pub errno: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub inode: Handle,
    /// Travels as the bulk part. For a reply about an inode, it is an [`abi::AttrOut`].
    #[prost(bytes = "bytes", tag = "4")]
    pub payload: Bytes,
    #[prost(bool, tag = "5")]
    pub has_xattrs: bool,
    /// The file that was opened has no position.
    #[prost(bool, tag = "6")]
    pub is_stream: bool,
    #[prost(message, repeated, tag = "7")]
    pub files: Vec<FileState>,
    #[prost(bytes = "bytes", tag = "31")]
    pub extension: Bytes,
    /// The caches of `inode` that the request has outdated.
    #[prost(message, repeated, tag = "8")]
    pub outdated: Vec<Invalidation>,
}

impl Reply {
    pub fn of(outcome: Outcome) -> Reply {
        Reply { outcome: outcome.into(), ..Reply::default() }
    }

    pub fn failed(errno: fuse::Errno) -> Reply {
        Reply { errno: errno.raw_os_error(), ..Reply::default() }
    }

    pub fn with(payload: &[u8]) -> Reply {
        Reply { payload: Bytes::copy_from_slice(payload), ..Reply::default() }
    }
}

/// What a node's kernel must learn about a change of a file.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Invalidation {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(bool, tag = "2")]
    pub drops_pages: bool,
    /// The new size if the file has grown, or else 0.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The kernel takes a size only with data.
    #[prost(uint32, tag = "4")]
    pub last_byte: u32,
}

/// What a new owner needs to open a file again.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct FileState {
    #[prost(uint64, tag = "1")]
    pub file: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub inode: Handle,
    #[prost(uint32, tag = "3")]
    pub flags: u32,
    #[prost(message, required, tag = "4")]
    pub credentials: Credentials,
    #[prost(message, repeated, tag = "5")]
    pub locks: Vec<HeldLock>,
    /// The client has cached pages of the inode since it opened this file.
    #[prost(bool, tag = "6")]
    pub has_pages: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct HeldLock {
    /// The open file through which it was taken.
    #[prost(uint64, tag = "1")]
    pub file: u64,
    #[prost(uint64, tag = "2")]
    pub owner: u64,
    #[prost(bool, tag = "3")]
    pub is_flock: bool,
    #[prost(uint64, tag = "4")]
    pub start: u64,
    /// The last byte.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    #[prost(int32, tag = "6")]
    pub kind: i32,
}

impl HeldLock {
    pub fn new(file: u64, owner: u64, lock: fuse::Lock, is_flock: bool) -> HeldLock {
        HeldLock { file, owner, is_flock, start: lock.start, end: lock.end, kind: lock.kind.cast_signed() }
    }
}

/// A FUSE request that no kernel has sent.
pub(crate) fn fuse_message(opcode: u32, arguments: &[u8]) -> Bytes {
    [abi::InHeader { opcode, ..Default::default() }.as_bytes(), arguments].concat().into()
}
