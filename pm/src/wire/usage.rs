//! Accounting records of finished commands, which the client's node keeps, and the request for them.

#[doc(hidden)]
pub use crate::compat::wire_usage::*;

/// Bytes of a command line that are kept.
pub const COMMAND_BYTES_MAX: usize = 256;
/// Most records in one node's reply; the newest are sent.
pub const RECORDS_MAX: usize = 10_000;

/// A command that has ended: all tasks of one client (`onnode`, `ssirun`, ...) together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UsageRecord {
    /// The end time, in milliseconds since 1970.
    #[prost(fixed64, tag = "1")]
    pub ended_ms: u64,
    /// The node where the command was given.
    #[prost(uint32, tag = "2")]
    pub home: u32,
    /// The user who ran the command.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// Program and arguments, as far as [`COMMAND_BYTES_MAX`] goes; empty if `ssid` was restarted meanwhile.
    #[prost(bytes = "vec", tag = "4")]
    pub command: Vec<u8>,
    /// The nodes on which the command's tasks ran, each once.
    #[prost(uint32, repeated, tag = "5")]
    pub nodes: Vec<u32>,
    /// The number of tasks that ran.
    #[prost(uint32, tag = "6")]
    pub tasks: u32,
    /// Tasks with unknown exit status: their node went down, or their client abandoned them.
    #[prost(uint32, tag = "7")]
    pub lost: u32,
    /// The run time of the longest task, in milliseconds.
    #[prost(uint64, tag = "8")]
    pub elapsed_ms: u64,
    /// User CPU time of all tasks and the children that they waited for, in microseconds.
    #[prost(uint64, tag = "9")]
    pub user_us: u64,
    /// System CPU time of all tasks and the children that they waited for, in microseconds.
    #[prost(uint64, tag = "10")]
    pub system_us: u64,
    /// Largest resident set of one process, KiB.
    #[prost(uint64, tag = "11")]
    pub rss_peak_kib: u64,
    /// The status word (wait(2)) of the first task that did not end with exit code 0; 0 if all did.
    #[prost(uint32, tag = "12")]
    pub wait_status: u32,
}

/// Selects accounting records.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct UsageRequest {
    /// Select only this user's records.
    #[prost(uint32, optional, tag = "1")]
    pub uid: Option<u32>,
    /// Return at most this many of the newest records.
    #[prost(uint32, tag = "2")]
    pub max: u32,
}
