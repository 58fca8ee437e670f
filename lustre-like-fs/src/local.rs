//! The service `files` of the data daemon's socket: one request for each connection, and one response, or several
//! of which all but the last are partial.

#![allow(missing_docs, reason = "only the `ssi` command uses it")]

mod backup;
mod records;
mod server;
mod trash;
mod usage;

pub use crate::mds::replica::dump::{DumpWriter, RestoreTarget, restore_dump};
pub use crate::model::topology::calculate_imbalance;
pub use crate::model::{DiskNumber, StoreNumber};
pub use crate::rpc::local::*;
pub use crate::rpc::{
    LeaderLoad, Miscount, NodeList, OWNER_SNAPSHOTS_MAX, RequestSource, SNAPSHOTS_MAX, Snapshot,
    SnapshotPolicy, SnapshotResponse, StorageChanges, StoreSpace, StoresCall, StoresRequest, StoresSurvey,
    WorkerStatus,
};
pub use server::LocalFileService;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const SERVICE: &str = "files";

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("no response from the data daemon at {}: {source}; check that the node is running, and its ssid-data.log", socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("{message}")]
    Failed { message: String, errno: i32 },
}

/// Blocks until the response arrives, or for at most `timeout`.
pub fn call(socket: &Path, call: Call, timeout: Option<Duration>) -> Result<Response, CallError> {
    Responses::to(socket, call, timeout)?.receive()
}

/// The responses to one request.
pub struct Responses {
    client: base::Client,
    socket: PathBuf,
}

impl Responses {
    /// Sends the request. The `timeout` applies to each response.
    pub fn to(socket: &Path, call: Call, timeout: Option<Duration>) -> Result<Responses, CallError> {
        let send = || {
            let mut client = base::Client::open(socket, SERVICE)?;
            client.set_timeout(timeout)?;
            client.send(&Request { call: Some(call) }).map(|()| client)
        };
        let client = send().map_err(|source| CallError::Unreachable { socket: socket.into(), source })?;
        Ok(Responses { client, socket: socket.into() })
    }

    /// Blocks until the next response arrives.
    pub fn receive(&mut self) -> Result<Response, CallError> {
        let unreachable = |source| CallError::Unreachable { socket: self.socket.clone(), source };
        let response: Response = self.client.receive().map_err(unreachable)?;
        if response.error.is_empty() {
            Ok(response)
        } else {
            Err(CallError::Failed { message: response.error, errno: response.errno })
        }
    }
}
