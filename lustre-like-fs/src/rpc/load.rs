//! How busy the metadata's leader is, and who causes that.

#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct LeaderLoad {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The share of the last 10 to 20 s for which the leader's lock was held. All rates cover that time.
    #[prost(double, tag = "2")]
    pub utilisation: f64,
    #[prost(double, tag = "3")]
    pub requests_per_second: f64,
    /// This field and the next two count from the leader's election.
    #[prost(double, tag = "4")]
    pub busy_seconds: f64,
    #[prost(uint64, tag = "5")]
    pub requests: u64,
    #[prost(uint64, tag = "6")]
    pub recalled_locks: u64,
    #[prost(uint64, tag = "7")]
    pub locks: u64,
    #[prost(uint64, tag = "8")]
    pub locks_max: u64,
    /// Those with most requests, in that order.
    #[prost(message, repeated, tag = "9")]
    pub nodes: Vec<RequestSource>,
    #[prost(message, repeated, tag = "10")]
    pub users: Vec<RequestSource>,
}

#[derive(Clone, Copy, PartialEq, prost::Message, serde::Serialize)]
pub struct RequestSource {
    /// A node's id, or a uid.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
}

/// One of the leader's background loops, since its election.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WorkerStatus {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The steps that are under way.
    #[prost(uint32, tag = "2")]
    pub running: u32,
    /// No step has succeeded since the last error.
    #[prost(bool, tag = "3")]
    pub is_failing: bool,
    #[prost(uint64, tag = "4")]
    pub errors: u64,
    #[prost(string, optional, tag = "5")]
    pub last_error: Option<String>,
    /// Absent for a loop that has no queue in memory.
    #[prost(uint64, optional, tag = "6")]
    pub backlog: Option<u64>,
}

impl WorkerStatus {
    pub const STATES: [&str; 3] = ["idle", "busy", "failing"];

    pub fn state(&self) -> &'static str {
        WorkerStatus::STATES[if self.is_failing { 2 } else { usize::from(self.running > 0) }]
    }
}
