//! Resource usage of finished commands.

/// A request for accounting records.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct UsageRequest {
    /// Only this user's records. Callers other than root and the daemon's owner always get only their own.
    #[prost(uint32, optional, tag = "1")]
    pub uid: Option<u32>,
    /// Return at most this many, the newest.
    #[prost(uint32, tag = "2")]
    pub max: u32,
}

/// A command that has ended: all its tasks together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FinishedCommand {
    /// End time, milliseconds since 1970.
    #[prost(fixed64, tag = "1")]
    pub ended_ms: u64,
    /// The node from which the command was started.
    #[prost(uint32, tag = "2")]
    pub home: u32,
    /// The user who ran it.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// Program and arguments, truncated; empty if no longer known.
    #[prost(bytes = "vec", tag = "4")]
    pub command: Vec<u8>,
    /// Where its tasks ran.
    #[prost(uint32, repeated, tag = "5")]
    pub nodes: Vec<u32>,
    /// Tasks that ran.
    #[prost(uint32, tag = "6")]
    pub tasks: u32,
    /// Tasks whose exit status was lost.
    #[prost(uint32, tag = "7")]
    pub lost: u32,
    /// Run time of the longest task, milliseconds.
    #[prost(uint64, tag = "8")]
    pub elapsed_ms: u64,
    /// User CPU time of all tasks, microseconds.
    #[prost(uint64, tag = "9")]
    pub user_us: u64,
    /// System CPU time of all tasks, microseconds.
    #[prost(uint64, tag = "10")]
    pub system_us: u64,
    /// Largest resident set of one process, KiB.
    #[prost(uint64, tag = "11")]
    pub rss_peak_kib: u64,
    /// The status word (wait(2)) of the first task that did not end with exit code 0; 0 if all did.
    #[prost(uint32, tag = "12")]
    pub wait_status: u32,
}
