//! The cluster-wide process list, for `ssi ps` and `ssi top`.

/// Maximum number of processes in one reply.
pub const PROCESSES_MAX: usize = 4_096;
/// Command lines are truncated to this many bytes.
pub const COMMAND_BYTES_MAX: usize = 512;

/// A request for one page of the process list.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ProcessesRequest {
    /// List only processes with a pid larger than this.
    #[prost(uint32, tag = "1")]
    pub after: u32,
    /// Also report each process's job, at the cost of reading one more file per process.
    #[prost(bool, tag = "2")]
    pub jobs: bool,
}

/// Processes in the order of their pids.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProcessList {
    /// At most [`PROCESSES_MAX`].
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<Process>,
    /// More processes with larger pids follow this page.
    #[prost(bool, tag = "2")]
    pub more: bool,
    /// Nodes that are alive and did not answer in time: their processes are missing.
    #[prost(uint32, repeated, tag = "3")]
    pub silent: Vec<u32>,
}

/// One process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Process {
    /// The node where it runs.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its pid.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// Its parent's pid.
    #[prost(uint32, tag = "3")]
    pub parent: u32,
    /// Its process group.
    #[prost(uint32, tag = "4")]
    pub group: u32,
    /// Its session.
    #[prost(uint32, tag = "5")]
    pub session: u32,
    /// The user it runs as.
    #[prost(uint32, tag = "6")]
    pub uid: u32,
    /// `R`, `S`, `D`, ... as ps(1) has it.
    #[prost(string, tag = "7")]
    pub state: String,
    /// Processor time that it has used, milliseconds.
    #[prost(uint64, tag = "8")]
    pub cpu_ms: u64,
    /// How long it has been running, milliseconds.
    #[prost(uint64, tag = "9")]
    pub age_ms: u64,
    /// Resident memory, bytes.
    #[prost(uint64, tag = "10")]
    pub resident: u64,
    /// The number of threads.
    #[prost(uint32, tag = "11")]
    pub threads: u32,
    /// Its nice value.
    #[prost(sint32, tag = "12")]
    pub nice: i32,
    /// Its command line; the name in brackets if it has none.
    #[prost(string, tag = "13")]
    pub command: String,
    /// The process's job, if it has one and the request set `jobs`.
    #[prost(string, tag = "14")]
    pub job: String,
    /// Used only between nodes. This row describes a shadow (the local stand-in of a remote process), and supplies that process's
    /// parent, group and session.
    #[prost(bool, tag = "15")]
    pub shadow: bool,
    /// The group it runs as.
    #[prost(uint32, tag = "16")]
    pub gid: u32,
}
