//! The data daemon's end of the service `files` ([`crate::admin::files`]).

use crate::admin::files::{Call, Request, Response, Stats};
use crate::admin::server::{Connection, is_owner, next_frame};
use base::{NodeId, encode_frame};
use lustre_like_fs::{Client, Error, Servers};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// A client sends its request together with its hello.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Files {
    pub node: NodeId,
    pub client: Client,
    pub servers: Servers,
}

impl Files {
    pub async fn serve(self: Arc<Self>, Connection { mut stream, mut reader, peer, .. }: Connection) {
        let request =
            tokio::time::timeout(REQUEST_TIMEOUT, next_frame::<Request>(&mut stream, &mut reader)).await;
        if let Ok(Ok(Some(request))) = request {
            let result = self.execute(request, is_owner(peer)).await;
            let response =
                result.unwrap_or_else(|error| Response { error: error.to_string(), ..Response::default() });
            let _ = stream.write_all(&encode_frame(&response)).await;
        }
    }

    async fn execute(&self, request: Request, is_owner: bool) -> Result<Response, Error> {
        let mut response = Response::default();
        match request.call.ok_or(Errno::NOSYS)? {
            Call::SyncCluster(()) => self.client.sync_all().await?,
            Call::SyncNode(()) => self.servers.sync().await?,
            Call::FilesOn(node) if is_owner => response.files = self.client.files_on(NodeId(node)).await?,
            Call::FilesOn(_) => return Err(Errno::PERM.into()),
            Call::Stats(()) => {
                let traffic = self.servers.traffic();
                response.stats = Stats {
                    node: self.node.0,
                    requests: traffic.requests,
                    local_bytes: traffic.local_bytes,
                    inline_bytes: traffic.inline_bytes,
                    one_sided_bytes: traffic.one_sided_bytes,
                    disk_io: traffic.disk_io.into(),
                    errors: self.servers.refused().iter().map(Error::to_string).collect(),
                };
            }
        }
        Ok(response)
    }
}
