//! The numbers that name object stores: a node, and one of its disks. Also the space of such a disk.

use base::NodeId;
use std::fmt;

const DISK_SHIFT: u32 = 16;

/// One of a node's object stores. Numbers are given in the order in which the disks were added, and are never used
/// again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskNumber(pub u16);

impl DiskNumber {
    /// Every node has a server with this number, even one without storage. Before format 4 it had no other.
    pub const FIRST: DiskNumber = DiskNumber(0);

    /// The number in a field of a message. One that is too large names no disk.
    pub fn of_field(field: u32) -> DiskNumber {
        DiskNumber(field.try_into().unwrap_or(u16::MAX))
    }
}

impl fmt::Display for DiskNumber {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// An object store. The first disk of a node has the node's own number, so records of older formats need no conversion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreNumber(pub u32);

impl StoreNumber {
    /// The store on this disk of this node.
    pub fn of(node: NodeId, disk: DiskNumber) -> StoreNumber {
        StoreNumber(node.0 | u32::from(disk.0) << DISK_SHIFT)
    }

    /// The store on the node's first disk.
    pub fn first_of(node: NodeId) -> StoreNumber {
        StoreNumber::of(node, DiskNumber::FIRST)
    }

    /// The node that has the store.
    pub fn node(self) -> NodeId {
        NodeId(self.0 & u32::from(u16::MAX))
    }

    /// The store's number within its node.
    pub fn disk(self) -> DiskNumber {
        DiskNumber((self.0 >> DISK_SHIFT) as u16)
    }
}

/// `NODE` for a node's first disk, and otherwise `NODE:DISK`.
impl fmt::Display for StoreNumber {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.disk() {
            DiskNumber::FIRST => self.node().fmt(out),
            disk => write!(out, "{}:{disk}", self.node()),
        }
    }
}

/// How many copies these stores count for. While a copy moves between two disks of a node, both have it.
pub fn distinct_nodes(stores: impl IntoIterator<Item = StoreNumber>) -> usize {
    let mut nodes = Vec::from_iter(stores.into_iter().map(StoreNumber::node));
    nodes.sort_unstable();
    nodes.dedup();
    nodes.len()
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
