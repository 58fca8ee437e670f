//! The requests and replies of the namespace, as [`crate::Client`] takes and returns them.
//!
//! Every request may be sent twice: a change carries an [`OperationId`] by which the server recognises it.

use crate::model::{Layout, StripePattern};

pub use crate::model::{Attr, DiskSpace, EntryName, Handle, OperationId};

#[doc(hidden)]
pub use crate::compat::wire::*;

/// A request to the metadata server.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetaRequest {
    /// The id of the change; unset for read-only requests.
    #[prost(message, optional, tag = "1")]
    pub operation: Option<OperationId>,
    /// The caller's user.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The caller's group.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    /// The requested operation.
    #[prost(
        oneof = "NamespaceOp",
        tags = "4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22"
    )]
    pub verb: Option<NamespaceOp>,
}

/// An operation on names, attributes or handles.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum NamespaceOp {
    /// The inode behind a name.
    #[prost(message, tag = "4")]
    Lookup(EntryName),
    /// The attributes (and layout) of an inode.
    #[prost(uint64, tag = "5")]
    Getattr(u64),
    /// Change attributes.
    #[prost(message, tag = "6")]
    Setattr(Setattr),
    /// The target of a symbolic link.
    #[prost(uint64, tag = "7")]
    Readlink(u64),
    /// Make a file, directory, symbolic link or special file; open it as well if `handle` is set.
    #[prost(message, tag = "8")]
    Create(Create),
    /// Remove a name that is no directory.
    #[prost(message, tag = "9")]
    Unlink(EntryName),
    /// Remove an empty directory.
    #[prost(message, tag = "10")]
    Rmdir(EntryName),
    /// Move a name.
    #[prost(message, tag = "11")]
    Rename(Rename),
    /// Give an inode another name.
    #[prost(message, tag = "12")]
    Link(Link),
    /// Note that a file is open: it outlives its last name until the release.
    #[prost(message, tag = "13")]
    Open(Handle),
    /// The handle is closed.
    #[prost(message, tag = "14")]
    Release(Handle),
    /// Names in a directory.
    #[prost(message, tag = "15")]
    Readdir(Readdir),
    /// Set an extended attribute.
    #[prost(message, tag = "16")]
    Setxattr(Setxattr),
    /// The value of an extended attribute.
    #[prost(message, tag = "17")]
    Getxattr(EntryName),
    /// The names of extended attributes, each ended by a zero byte.
    #[prost(uint64, tag = "18")]
    Listxattr(u64),
    /// Remove an extended attribute.
    #[prost(message, tag = "19")]
    Removexattr(EntryName),
    /// Reply when everything answered so far is on disk.
    #[prost(message, tag = "20")]
    Sync(()),
    /// Set the striping pattern that a directory hands to new files.
    #[prost(message, tag = "21")]
    SetPattern(SetPattern),
    /// How many inodes there are.
    #[prost(message, tag = "22")]
    Statfs(()),
}

/// A time to be set.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetTime {
    /// Use the server's current time, and ignore `at`.
    #[prost(bool, tag = "1")]
    pub now: bool,
    /// Nanoseconds since 1970.
    #[prost(sint64, tag = "2")]
    pub at: i64,
}

/// Which attributes to change.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Setattr {
    /// The inode.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// Permission bits (07777).
    #[prost(uint32, optional, tag = "2")]
    pub mode: Option<u32>,
    /// Owner.
    #[prost(uint32, optional, tag = "3")]
    pub uid: Option<u32>,
    /// Group.
    #[prost(uint32, optional, tag = "4")]
    pub gid: Option<u32>,
    /// The file is about to be cut or stretched: check that it may, and stamp mtime and ctime.
    #[prost(bool, tag = "5")]
    pub resized: bool,
    /// Access time.
    #[prost(message, optional, tag = "6")]
    pub atime: Option<SetTime>,
    /// Modification time.
    #[prost(message, optional, tag = "7")]
    pub mtime: Option<SetTime>,
}

/// The arguments of create, mkdir, mknod and symlink.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Create {
    /// The new name.
    #[prost(message, optional, tag = "1")]
    pub place: Option<EntryName>,
    /// Kind and permission bits, the umask already taken off.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// The device number of a device node.
    #[prost(uint32, tag = "3")]
    pub rdev: u32,
    /// The target of a symbolic link.
    #[prost(bytes = "vec", tag = "4")]
    pub target: Vec<u8>,
    /// Also open the new file, under this handle.
    #[prost(message, optional, tag = "5")]
    pub handle: Option<Handle>,
    /// A pattern chosen for this file alone.
    #[prost(message, optional, tag = "6")]
    pub pattern: Option<StripePattern>,
}

/// The arguments of a rename.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rename {
    /// The old name.
    #[prost(message, optional, tag = "1")]
    pub from: Option<EntryName>,
    /// The new name.
    #[prost(message, optional, tag = "2")]
    pub to: Option<EntryName>,
    /// RENAME_NOREPLACE (1) or RENAME_EXCHANGE (2), as in renameat2(2).
    #[prost(uint32, tag = "3")]
    pub flags: u32,
}

/// Another name for `ino`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Link {
    /// The inode.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The inode's new name.
    #[prost(message, optional, tag = "2")]
    pub to: Option<EntryName>,
}

/// A request for part of a directory's listing.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Readdir {
    /// The directory.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// Names after this cookie.
    #[prost(uint64, tag = "2")]
    pub after: u64,
    /// The most names to return.
    #[prost(uint32, tag = "3")]
    pub limit: u32,
}

/// One extended attribute.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Setxattr {
    /// The inode and the attribute's name.
    #[prost(message, optional, tag = "1")]
    pub place: Option<EntryName>,
    /// The attribute's value.
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
    /// XATTR_CREATE (1), XATTR_REPLACE (2), as in setxattr(2).
    #[prost(uint32, tag = "3")]
    pub flags: u32,
}

/// A directory's pattern.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPattern {
    /// The directory.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// How files made in it from now on are laid out.
    #[prost(message, optional, tag = "2")]
    pub pattern: Option<StripePattern>,
}

/// A name in a directory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// The inode.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// Its kind: the upper bits of its mode.
    #[prost(uint32, tag = "2")]
    pub kind: u32,
    /// Its place in the order of the directory; never 0, 1 or 2.
    #[prost(uint64, tag = "3")]
    pub cookie: u64,
    /// The name.
    #[prost(bytes = "vec", tag = "4")]
    pub name: Vec<u8>,
}

/// The metadata server's answer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MetaReply {
    /// 0 on success, or else the error number.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// The inode in question.
    #[prost(message, optional, tag = "2")]
    pub attr: Option<Attr>,
    /// Where its bytes lie, if it is a regular file.
    #[prost(message, optional, tag = "3")]
    pub layout: Option<Layout>,
    /// A link's target, an attribute's value, a list of attributes.
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
    /// Names of a directory.
    #[prost(message, repeated, tag = "5")]
    pub entries: Vec<Entry>,
    /// The directory above (of a directory).
    #[prost(uint64, tag = "6")]
    pub parent: u64,
    /// The pattern that a directory hands down.
    #[prost(message, optional, tag = "7")]
    pub pattern: Option<StripePattern>,
    /// Inodes in use.
    #[prost(uint64, tag = "8")]
    pub inodes: u64,
}
