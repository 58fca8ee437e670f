//! Runners' reports of the processes that run away from their origin, the node that allocated their pids.
//!
//! Both messages go, in order, to the owner of that origin's location directory (`core::location_directory`).

use super::StartedTask;

#[doc(hidden)]
pub use crate::compat::wire_location::*;

/// All processes on the sender whose pids belong to one origin. Replaces earlier reports.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LocationReport {
    /// The node that allocates these pids.
    #[prost(uint32, tag = "1")]
    pub origin: u32,
    /// The directory owner's term, as the sender knows it (`core::nodes`).
    #[prost(fixed64, tag = "2")]
    pub term: u64,
    /// The epoch of the membership view that the term comes from.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The processes.
    #[prost(message, repeated, tag = "4")]
    pub processes: Vec<StartedTask>,
    /// The origin's ids that process groups or sessions use on the sender.
    #[prost(uint32, repeated, tag = "5")]
    pub groups: Vec<u32>,
}

/// One process has come to the sender's node, or has ended there.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LocationUpdate {
    /// The process.
    #[prost(message, optional, tag = "1")]
    pub process: Option<StartedTask>,
    /// True for an exit, false for an arrival.
    #[prost(bool, tag = "2")]
    pub ended: bool,
}
