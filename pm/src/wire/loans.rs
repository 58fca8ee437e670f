//! The protocol between a mover and its node's `ssi-forward`.
//!
//! A *loan* is a directory, open file, pipe, socket or child that stays on one node, its *host*, while the process that uses it runs
//! on another. It lasts while a mount, a relay or a mover's connection holds it. Forwarders outlive upgrades, so these messages may
//! only gain fields.
#![allow(missing_docs, reason = "plumbing between two crates")]

use crate::wire::Credentials;
use base::descriptors;
use prost::{Enumeration, Message};
use rustix::fs::{AtFlags, OFlags, StatxFlags, makedev, statx};
use rustix::net::{RecvFlags, SendFlags};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The forwarder's socket, beside the admin socket.
pub const SOCKET: &str = "loans.sock";
/// Its directory in the node view.
pub(crate) const SOCKET_DIRECTORY: &str = "/run/ssi/admin";
/// The service of `ssid` that answers [`Locate`].
pub const SERVICE: &str = "forwarders";
/// The source of a loan's mount.
pub const MOUNT_SOURCE: &str = "ssi-home";
/// A forwarder and `ssi-init` have a socket pair for each moved task, on which they ask each other to deliver its earlier output. Each
/// message is one byte. This is the answer to the oldest request. A forwarder's request is a bit set of the task's streams.
pub const FLUSHED: u8 = 0x80;
/// The requests of `ssi-init`, before it reports the task's end.
pub const EXITED: u8 = 0;
pub const KILLED: u8 = 1;
/// A forwarder's notices, which get no answer: the task's loans may hold stores that their hosts lack, or they do not.
pub const STORES_UNCONFIRMED: u8 = 0x81;
pub const STORES_CONFIRMED: u8 = 0x82;
/// Why such a task stays where it is: its next node would report its exit as a success.
pub(crate) const LOST_STORES: &str =
    "it may have lost stores into a mapped file of another node; run it again";
/// lseek(2) for a file that is lent with a shared offset. It reads and writes three words: the offset, `whence`, and the
/// result, which is a negative error number if the seek has failed.
pub const SEEK_IOCTL: u32 = 0xc018_b953;
/// An open of a borrowed file with these flags has the host recall the pages of this mount's mappings too. A mover does
/// that before the process leaves, so that its next node's open meets no lease.
pub const RETURN_PAGES: OFlags = OFlags::NONBLOCK.union(OFlags::SYNC);
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Asks for a node's forwarder.
#[derive(Clone, PartialEq, Message)]
pub struct Locate {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(bool, tag = "2")]
    pub must_start: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum LoanKind {
    Directory = 0,
    File = 1,
    /// The reading end of a pipe.
    Input = 2,
    /// The writing end of a pipe, or a socket that must not be read.
    Output = 3,
    Socket = 4,
    Child = 5,
}

#[derive(Clone, PartialEq, Message)]
pub struct Loan {
    #[prost(uint32, tag = "1")]
    pub host: u32,
    /// Random.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    #[prost(enumeration = "LoanKind", tag = "3")]
    pub kind: i32,
    /// What it is to the host's kernel.
    #[prost(message, required, tag = "4")]
    pub object: ObjectId,
    #[prost(string, tag = "5")]
    pub boot_id: String,
    #[prost(bool, tag = "6")]
    pub is_noexec: bool,
    #[prost(enumeration = "StreamRole", tag = "7")]
    pub role: i32,
    /// For a child: the bit set of its parent's standard streams to which the children write too.
    #[prost(uint32, tag = "8")]
    pub shared_streams: u32,
}

/// How a stream's output is ordered with the process's other output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum StreamRole {
    Independent = 0,
    /// Another process writes to it too. The loan of a file with this role writes at the offset that they share.
    Shared = 1,
    /// A descendant reads it, so it must not overtake shared output.
    ToChild = 2,
}

/// An inode, a whole mount or a process of one kernel.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub struct ObjectId {
    #[prost(uint64, tag = "1")]
    pub device: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

impl ObjectId {
    pub fn of(file: impl AsFd) -> rustix::io::Result<ObjectId> {
        rustix::fs::fstat(file).map(|stat| ObjectId { device: stat.st_dev, number: stat.st_ino })
    }

    /// Sends no request to a FUSE or network filesystem. An empty `path` means `at` itself.
    pub fn cached(at: impl AsFd, path: &std::path::Path) -> rustix::io::Result<ObjectId> {
        let stat = statx(at, path, AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        Ok(ObjectId { device: makedev(stat.stx_dev_major, stat.stx_dev_minor), number: stat.stx_ino })
    }

    pub fn mount(device: u64) -> ObjectId {
        ObjectId { device, number: 0 }
    }

    pub fn process(pid: u32) -> ObjectId {
        ObjectId { device: 0, number: pid.into() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Action {
    /// Returns the loan for which `object` stands on this node, if any, and holds it. Returns the number 1 if
    /// `object` is a file that this node has lent with a shared offset.
    Find = 0,
    /// Makes a loan of the descriptor. A child has two: its pidfd and its `stat` file. For a file with a shared offset,
    /// `number` has the process's flags, and the number 1 confirms that the forwarder knows this role.
    Lend = 1,
    /// Fails if the loan has ended.
    Probe = 2,
    /// Returns the [`LockUse`] of the inode `number` in a lent tree.
    InspectLocks = 3,
    /// Makes a loan of the open file with the inode `number` in a lent tree.
    LendOpenFile = 4,
    /// Makes a loan of a lent directory's parent.
    LendParent = 5,
    /// Returns the offset up to which the relay `object` has delivered. EAGAIN while it has bytes to send.
    Position = 6,
    /// Returns a detached mount of a directory or file.
    Mount = 7,
    /// Prepares a relay from the offset `number`. Takes its end and the process's.
    Relay = 8,
    /// Prepares to mirror a child. Takes the proxy's input, its pidfd and its parent's.
    Follow = 9,
    /// On the host: returns the lent descriptor, unless it has been read beyond the offset `number`. A child is only held.
    /// For a file with a shared offset, `number` has the process's flags.
    TakeBack = 10,
    /// Starts what this connection has prepared. Without it, closing the connection undoes everything. Takes the socket for [`FLUSHED`].
    /// The number 1 says that `ssi-init` knows [`STORES_UNCONFIRMED`].
    Start = 11,
    /// Takes a pipe, for the pids of this connection's children once their proxies are reaped.
    ReportReaped = 12,
    /// Returns when the parent of the child `object` has no shared output on its way.
    Flush = 13,
    /// Returns the number 1 if the task that has the mount `object` has lost stores in any of its mounts.
    CheckStores = 14,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum LockUse {
    Unlocked = 0,
    /// flock(2), which stays with the open file.
    WholeFile = 1,
    Other = 2,
}

impl LockUse {
    /// From the text of a descriptor's `fdinfo`.
    pub fn of(info: &str) -> LockUse {
        let mut locks = info.lines().filter(|line| line.starts_with("lock:")).peekable();
        match locks.peek().is_some() {
            false => LockUse::Unlocked,
            true if locks.all(|line| line.contains("FLOCK")) => LockUse::WholeFile,
            true => LockUse::Other,
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Order {
    #[prost(enumeration = "Action", tag = "1")]
    pub action: i32,
    #[prost(message, required, tag = "2")]
    pub loan: Loan,
    #[prost(message, required, tag = "3")]
    pub object: ObjectId,
    #[prost(uint64, tag = "4")]
    pub number: u64,
    /// Whose quota applies to a lent file.
    #[prost(message, required, tag = "5")]
    pub user: Credentials,
}

#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    #[prost(int32, tag = "1")]
    pub errno: i32,
    #[prost(message, optional, tag = "2")]
    pub loan: Option<Loan>,
    #[prost(uint64, tag = "3")]
    pub number: u64,
    /// The offset at which a relay began.
    #[prost(uint64, tag = "4")]
    pub start: u64,
}

/// Sends a message with descriptors. The two sides take turns, so it arrives in one piece.
pub fn send(socket: impl AsFd, message: &impl Message, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    descriptors::send(socket.as_fd(), &message.encode_length_delimited_to_vec(), fds, SendFlags::empty())?;
    Ok(())
}

pub fn receive<M: Message + Default>(socket: impl AsFd) -> io::Result<(M, Vec<OwnedFd>)> {
    let mut bytes = vec![0; MESSAGE_BYTES_MAX];
    let received = descriptors::receive(socket.as_fd(), &mut bytes, RecvFlags::empty())?;
    let message =
        M::decode_length_delimited(&bytes[..received.bytes]).map_err(|_| io::ErrorKind::ConnectionAborted)?;
    Ok((message, received.descriptors))
}
