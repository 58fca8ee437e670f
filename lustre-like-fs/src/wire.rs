//! The requests and replies of the namespace, as [`crate::Client`] takes and returns them.
//!
//! Every request may be sent twice: a change carries an [`OperationId`] by which the server recognises it.

mod metadata;

pub use metadata::*;

#[doc(hidden)]
pub use crate::compat::wire::*;

/// The id of one change: the same for every attempt at it, also after a restart of the daemon that sends it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct OperationId {
    /// The asking node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// For requests of the mount the node's incarnation; for the daemon's own requests a random number.
    #[prost(fixed64, tag = "2")]
    pub source: u64,
    /// For requests of the mount the kernel's number of the FUSE request; otherwise counted up.
    #[prost(fixed64, tag = "3")]
    pub sequence: u64,
}

/// Space on an object server's disk.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct DiskSpace {
    /// The disk's size in bytes.
    #[prost(uint64, tag = "1")]
    pub total: u64,
    /// Bytes free.
    #[prost(uint64, tag = "2")]
    pub free: u64,
    /// Bytes free to ordinary users.
    #[prost(uint64, tag = "3")]
    pub available: u64,
}
