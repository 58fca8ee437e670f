//! Queries for the members of a process group that spans nodes. Each node reports its part.

#[doc(hidden)]
pub use crate::compat::wire_group::*;

/// Requests the receiver's members of a process group.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupQuery {
    /// The group id; 0: a group that is local to another node.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Tasks on the receiver whose shadows (home-node stand-ins) are in the group. Their groups on the receiver count too.
    #[prost(uint32, repeated, tag = "2")]
    pub tasks: Vec<u32>,
}

/// The reply to a `GroupQuery`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupMembers {
    /// The receiver's process groups that match.
    #[prost(uint32, repeated, tag = "1")]
    pub groups: Vec<u32>,
    /// Remote tasks whose shadows (home-node stand-ins) are in these groups.
    #[prost(message, repeated, tag = "2")]
    pub elsewhere: Vec<GroupMember>,
}

/// A process of a group.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GroupMember {
    /// The node on which the member runs.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The member's pid.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
}
