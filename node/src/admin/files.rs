//! The service `files` of the data daemon's socket: one request and one response for each connection.

use crate::config::StateDir;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const SERVICE: &str = "files";
/// A node stops after this time whether its stores are synced or not.
const STOP_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    #[prost(oneof = "Call", tags = "1, 2, 3, 4, 5")]
    pub call: Option<Call>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Call {
    #[prost(message, tag = "1")]
    SyncCluster(()),
    #[prost(message, tag = "2")]
    SyncNode(()),
    #[prost(message, tag = "3")]
    Stats(()),
    #[prost(uint32, tag = "4")]
    FilesOn(u32),
    /// The node is about to stop.
    #[prost(message, tag = "5")]
    Leave(()),
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// Has the tag of the error with which an older daemon refuses this service.
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(message, required, tag = "100")]
    pub stats: Stats,
    #[prost(uint64, tag = "101")]
    pub files: u64,
}

/// See [`lustre_like_fs::Traffic`] and [`lustre_like_fs::CacheStats`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct Stats {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(uint64, tag = "2")]
    pub requests: u64,
    #[prost(uint64, tag = "3")]
    pub local_bytes: u64,
    #[prost(uint64, tag = "4")]
    pub inline_bytes: u64,
    #[prost(uint64, tag = "5")]
    pub one_sided_bytes: u64,
    #[prost(string, tag = "6")]
    pub disk_io: String,
    /// Why stores of this node are out of service.
    #[prost(string, repeated, tag = "7")]
    pub errors: Vec<String>,
    #[prost(uint64, tag = "8")]
    pub cache_hits: u64,
    #[prost(uint64, tag = "9")]
    pub cache_misses: u64,
    #[prost(uint64, tag = "10")]
    pub revocations: u64,
    #[prost(uint64, tag = "11")]
    pub flushes: u64,
    #[prost(uint64, tag = "12")]
    pub cache_locks: u64,
    #[prost(uint64, tag = "13")]
    pub cache_bytes: u64,
    #[prost(uint64, tag = "14")]
    pub dirty_bytes: u64,
    #[prost(uint64, tag = "15")]
    pub uptime_ms: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("no response from the data daemon at {}: {source}; check that the node is running, and its ssid-data.log", socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("{0}")]
    Failed(String),
}

/// Blocks until the response arrives, or for at most `timeout`.
pub fn call(socket: &Path, call: Call, timeout: Option<Duration>) -> Result<Response, CallError> {
    let exchange = || {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(timeout)?;
        let hello = ServiceHello { service: SERVICE.into(), version: admin::wire::VERSION };
        stream.write_all(&[encode_frame(&hello), encode_frame(&Request { call: Some(call) })].concat())?;
        let (mut bytes, mut frames) = (Vec::new(), FrameReader::default());
        stream.read_to_end(&mut bytes)?;
        frames.push(&bytes);
        frames.next::<Response>().map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof.into())
    };
    let response = exchange().map_err(|source| CallError::Unreachable { socket: socket.into(), source })?;
    if response.error.is_empty() { Ok(response) } else { Err(CallError::Failed(response.error)) }
}

/// Empties the caches of nodes that are about to stop, then syncs their stores. If that fails, the next start recovers as
/// after a crash.
pub fn sync_nodes(states: &[StateDir]) {
    for step in [Call::Leave(()), Call::SyncNode(())] {
        states.iter().for_each(|state| _ = call(&state.data_socket(), step.clone(), Some(STOP_SYNC_TIMEOUT)));
    }
}
