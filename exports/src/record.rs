//! An export or a mount, as the cluster's table stores it.

use base::NodeId;
use forwarder::TreeId;
use membership::View;
use prost::{Enumeration, Message};
use records::{Records, Version};

/// The mount point follows.
const PREFIX: &str = "mounts:";
/// Written with every addition, so that two that overlap conflict.
pub(crate) const ADDITIONS: &str = "mount-additions";

/// What is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Kind {
    /// An export of one node's directory.
    Directory = 0,
    /// An export of a volume.
    Volume = 1,
    /// An export of a disk that several nodes reach.
    Device = 2,
    /// Every node runs mount(8).
    Mount = 3,
}

/// What the administrator has asked for.
#[derive(Clone, PartialEq, Message)]
pub struct Definition {
    /// A [`Kind`].
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// The mount point on every node.
    #[prost(string, tag = "2")]
    pub path: String,
    /// An export's first owner.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// The exported directory: the owner's, or one inside the volume or device.
    #[prost(string, tag = "4")]
    pub directory: String,
    /// The volume, the device, or the source for mount(8).
    #[prost(string, tag = "5")]
    pub source: String,
    /// The nodes that may own a volume's or device's export, by preference; all if it is empty.
    #[prost(uint32, repeated, tag = "6")]
    pub nodes: Vec<u32>,
    /// The type for mount(8).
    #[prost(string, tag = "7")]
    pub filesystem: String,
    /// The options for mount(8).
    #[prost(string, tag = "8")]
    pub options: String,
}

impl Definition {
    /// True for an export with failover.
    pub fn can_move(&self) -> bool {
        matches!(self.kind(), Kind::Volume | Kind::Device)
    }

    pub(crate) fn label(&self, view: &View) -> String {
        let Definition { source, directory, .. } = self;
        match self.kind() {
            Kind::Directory => format!("{}:{directory}", name_of(view, self.node)),
            Kind::Volume | Kind::Device => format!("{source}:{directory}"),
            Kind::Mount => source.clone(),
        }
    }
}

pub(crate) fn name_of(view: &View, node: u32) -> String {
    view.node(NodeId(node)).map_or_else(|| format!("node {node}"), |row| row.name.clone())
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Ownership {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// 0 while the export is only offered to the node, and nobody has its storage mounted.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The node to which it is to move, or 0.
    #[prost(uint32, tag = "3")]
    pub successor: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(message, required, tag = "1")]
    pub definition: Definition,
    #[prost(message, required, tag = "2")]
    pub owner: Ownership,
    /// The UUID of a device's filesystem, or the filesystem and inode of a directory.
    #[prost(string, tag = "3")]
    pub identity: String,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Stored {
    pub id: TreeId,
    pub version: Version,
    pub entry: Entry,
}

pub(crate) fn key(path: &str) -> String {
    format!("{PREFIX}{path}")
}

fn decode(record: &records::Record) -> Option<Stored> {
    let entry =
        Entry::decode(record.value.clone()).ok().filter(|entry| Kind::is_valid(entry.definition.kind))?;
    Some(Stored { id: TreeId(record.created), version: Version(record.version), entry })
}

pub(crate) fn all(records: &Records) -> Vec<Stored> {
    records.with_prefix(PREFIX).filter_map(decode).collect()
}

pub(crate) fn find(records: &Records, path: &str) -> Option<Stored> {
    let key = key(path);
    records.with_prefix(&key).next().filter(|record| record.key == key).and_then(decode)
}
