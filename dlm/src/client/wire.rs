//! Protobuf messages of the local sockets, one per `base` frame.
//!
//! Invariant: modes, flags and status codes have libdlm's values.

#[doc(hidden)]
pub use crate::compat::client_wire::*;

/// The service name in the hello.
pub const SERVICE: &str = "locks";
/// The protocol version in the hello.
pub const VERSION: u32 = 1;
/// Maximum length of a lockspace name, in bytes.
pub const SPACE_BYTES_MAX: usize = 64;

/// A client's request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Call {
    /// Chosen by the client; echoed in the reply and the completion.
    #[prost(uint64, tag = "1")]
    pub tag: u64,
    /// The operation to perform.
    #[prost(oneof = "Operation", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16")]
    pub what: Option<Operation>,
}

/// The operation of a call.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// Opens a lockspace. Allowed once per connection.
    #[prost(message, tag = "2")]
    Open(Open),
    /// Removes a lockspace, after releasing this connection's locks.
    #[prost(message, tag = "3")]
    Release(Release),
    /// Requests a new lock.
    #[prost(message, tag = "4")]
    Lock(Lock),
    /// Converts a lock to another mode.
    #[prost(message, tag = "5")]
    Convert(Convert),
    /// Releases a lock.
    #[prost(message, tag = "6")]
    Unlock(Unlock),
    /// Cancels the pending request or conversion of this lock.
    #[prost(uint32, tag = "7")]
    Cancel(u32),
    /// Fails the pending request or conversion of this lock as a deadlock victim.
    #[prost(uint32, tag = "8")]
    DeadlockCancel(u32),
    /// Drops this connection's locks, or orphans.
    #[prost(message, tag = "9")]
    Purge(Purge),
    /// Lists the locks of all clients in the cluster.
    #[prost(message, tag = "10")]
    List(()),
    /// Lists the wait-for cycles in the cluster.
    #[prost(message, tag = "11")]
    Waits(()),
    /// Replaces `Open` after a daemon restart: resumes the session that has this ticket.
    #[prost(uint64, tag = "12")]
    Resume(u64),
    /// Between `Resume` and `Resumed`: reclaims a granted or waiting lock. A granted lock gets no completion.
    #[prost(message, tag = "13")]
    Declare(Reclaim),
    /// All locks have been reclaimed.
    #[prost(message, tag = "14")]
    Resumed(()),
    /// Queries the node's id and whether it may grant locks.
    #[prost(message, tag = "15")]
    About(()),
    /// Sets the pid that listings show for this connection, in the client's own pid namespace.
    #[prost(uint32, tag = "16")]
    Process(u32),
}

/// Reclaims a lock that the client had before the daemon restarted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reclaim {
    /// The lock id that the client knows.
    #[prost(uint32, tag = "1")]
    pub lkid: u32,
    /// The original request, with the current mode if the lock is granted.
    #[prost(message, optional, tag = "2")]
    pub lock: Option<Lock>,
    /// False if the lock still waits; it then completes with this call's tag.
    #[prost(bool, tag = "3")]
    pub granted: bool,
    /// The 32-byte value block, if the client read or wrote it in CW or higher and has not converted below CW since.
    #[prost(bytes = "vec", tag = "4")]
    pub value: Vec<u8>,
    /// The fencing token of the last grant.
    #[prost(uint64, tag = "5")]
    pub token: u64,
}

/// Opens or creates a lockspace.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Open {
    /// The lockspace name, 1 to 64 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// Create the lockspace if it does not exist.
    #[prost(bool, tag = "2")]
    pub create: bool,
    /// With `create`: fail if it was already created on this node.
    #[prost(bool, tag = "3")]
    pub exclusive: bool,
    /// With `create`: permission bits as for a file. Access needs both read and write.
    #[prost(uint32, tag = "4")]
    pub mode: u32,
    /// The client's pid in its own pid namespace, for listings.
    #[prost(uint32, tag = "5")]
    pub pid: u32,
    /// The client will resume after a daemon restart, and needs a ticket.
    #[prost(bool, tag = "6")]
    pub keeps: bool,
}

/// Removes a lockspace.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Release {
    /// The lockspace name.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// Remove it even if other clients have locks in it, which they lose.
    #[prost(bool, tag = "2")]
    pub force: bool,
}

/// Requests a new lock.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lock {
    /// The resource name, 1 to 64 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// The requested mode, as libdlm's number.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// Bits of `Flags`.
    #[prost(uint32, tag = "3")]
    pub flags: u32,
    /// The parent lock, granted to this connection; 0 for none.
    #[prost(uint32, tag = "4")]
    pub parent: u32,
    /// The timeout in milliseconds; 0 for none.
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
    /// The transaction, for deadlock detection; 0 makes the lock a transaction of its own.
    #[prost(uint64, tag = "6")]
    pub transaction: u64,
}

/// Converts a lock to another mode.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Convert {
    /// The lock to convert.
    #[prost(uint32, tag = "1")]
    pub lkid: u32,
    /// The new mode, as libdlm's number.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// Bits of `Flags`.
    #[prost(uint32, tag = "3")]
    pub flags: u32,
    /// The value block to write: 32 bytes, or empty.
    #[prost(bytes = "vec", tag = "4")]
    pub value: Vec<u8>,
    /// The timeout in milliseconds; 0 for none.
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
}

/// Releases a lock.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Unlock {
    /// The lock to release.
    #[prost(uint32, tag = "1")]
    pub lkid: u32,
    /// Bits of `Flags`.
    #[prost(uint32, tag = "2")]
    pub flags: u32,
    /// The value block to write: 32 bytes, or empty.
    #[prost(bytes = "vec", tag = "3")]
    pub value: Vec<u8>,
}

/// Drops locks without sending completions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Purge {
    /// The node whose orphans to drop; 0 for the local node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The process whose orphans to drop; 0 for all. The connection's own pid drops its locks.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
}

/// The immediate reply to a call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reply {
    /// The call's tag.
    #[prost(uint64, tag = "1")]
    pub tag: u64,
    /// A code from `status`; nonzero if the call was refused.
    #[prost(uint32, tag = "2")]
    pub status: u32,
    /// For `Lock`: the new lock's id, unique among this server's locks.
    #[prost(uint32, tag = "3")]
    pub lkid: u32,
    /// For `List`: one row per lock.
    #[prost(message, repeated, tag = "4")]
    pub rows: Vec<LockRow>,
    /// For `Waits`: the edges of each cycle in order. Each blocker is the next edge's waiter.
    #[prost(message, repeated, tag = "5")]
    pub waits: Vec<WaitRow>,
    /// Another part of this reply follows.
    #[prost(bool, tag = "6")]
    pub more: bool,
    /// For `List` and `Waits`: nodes that did not reply, whose locks are missing.
    #[prost(uint32, repeated, tag = "7")]
    pub silent: Vec<u32>,
    /// For `Open` with `keeps`: the ticket to pass to `Resume`.
    #[prost(uint64, tag = "8")]
    pub ticket: u64,
    /// For `About`: the node's status.
    #[prost(message, optional, tag = "15")]
    pub about: Option<NodeStatus>,
}

/// The status of a node's lock manager.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeStatus {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node holds its lease, so it may grant locks. The lease requires a quorum.
    #[prost(bool, tag = "2")]
    pub serves: bool,
    /// Nodes whose lock managers use an incompatible protocol version, during an upgrade.
    #[prost(uint32, repeated, tag = "3")]
    pub unlike: Vec<u32>,
}

/// One lock in a listing.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LockRow {
    /// The lockspace name.
    #[prost(bytes = "vec", tag = "1")]
    pub space: Vec<u8>,
    /// The resource name.
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
    /// The owner's node.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// The owner's pid.
    #[prost(uint32, tag = "4")]
    pub pid: u32,
    /// The owner's user id.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The lock id that the client knows.
    #[prost(uint32, tag = "6")]
    pub lkid: u32,
    /// The granted mode.
    #[prost(uint32, optional, tag = "7")]
    pub granted: Option<u32>,
    /// The requested mode, while the lock waits or converts.
    #[prost(uint32, optional, tag = "8")]
    pub wanted: Option<u32>,
    /// Milliseconds since the lock was granted or began to wait.
    #[prost(uint64, tag = "9")]
    pub since_ms: u64,
    /// The fencing token of the last grant.
    #[prost(uint64, tag = "10")]
    pub token: u64,
    /// The lock is PERSISTENT and its owner has exited.
    #[prost(bool, tag = "11")]
    pub orphan: bool,
    /// The parent lock; 0 for none.
    #[prost(uint32, tag = "12")]
    pub parent: u32,
    /// The owner runs on the host, outside the cluster's process view, so `pid` is a host pid.
    #[prost(bool, tag = "14")]
    pub on_host: bool,
    /// The lock's id in its node's local table; 0 if not assigned yet.
    #[prost(uint64, tag = "13")]
    pub lock: u64,
}

/// One edge of a wait-for cycle.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WaitRow {
    /// The waiting lock; `None` if a daemon owns it rather than a client.
    #[prost(message, optional, tag = "1")]
    pub waiter: Option<LockRow>,
    /// The lock that blocks it; `None` if a daemon owns it.
    #[prost(message, optional, tag = "2")]
    pub blocker: Option<LockRow>,
    /// The number of the cycle, from 1.
    #[prost(uint32, tag = "3")]
    pub circle: u32,
}

/// An asynchronous notification to a client.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Notice {
    /// The notification. `None` only wakes the client.
    #[prost(oneof = "NoticeKind", tags = "1, 2")]
    pub told: Option<NoticeKind>,
}

/// The kinds of notification.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum NoticeKind {
    /// A call has completed.
    #[prost(message, tag = "1")]
    Completion(Completion),
    /// A lock blocks another request.
    #[prost(message, tag = "2")]
    Blocking(BlockingNotice),
}

/// The final result of a call (the completion AST).
#[derive(Clone, PartialEq, prost::Message)]
pub struct Completion {
    /// The call's tag.
    #[prost(uint64, tag = "1")]
    pub tag: u64,
    /// The lock that the call referred to.
    #[prost(uint32, tag = "2")]
    pub lkid: u32,
    /// A code from `status`.
    #[prost(uint32, tag = "3")]
    pub status: u32,
    /// DEMOTED, VALUE_NOT_VALID and OTHER_MODE, from `status`.
    #[prost(uint32, tag = "4")]
    pub flags: u32,
    /// The lock's granted mode now, if any.
    #[prost(uint32, optional, tag = "5")]
    pub mode: Option<u32>,
    /// For a grant: the fencing token, larger than any issued before.
    #[prost(uint64, tag = "6")]
    pub token: u64,
    /// The 32-byte value block, if the call read it.
    #[prost(bytes = "vec", tag = "7")]
    pub value: Vec<u8>,
}

/// A lock blocks another request (the blocking AST).
#[derive(Clone, PartialEq, prost::Message)]
pub struct BlockingNotice {
    /// The blocking lock.
    #[prost(uint32, tag = "1")]
    pub lkid: u32,
    /// The mode of the blocked request.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
}
