//! The data daemon's end of the service `files` ([`crate::admin::files`]).

use crate::admin::files::{Call, Request, Response, Stats};
use crate::admin::server::{Connection, is_owner, next_frame};
use base::{NodeId, encode_frame};
use lustre_like_fs::mount::Mount;
use lustre_like_fs::{Client, Error, Servers};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// A client sends its request together with its hello.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Files {
    pub node: NodeId,
    pub started: Instant,
    pub client: Client,
    pub servers: Servers,
    pub mount: Option<Arc<Mount>>,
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
            Call::Leave(()) if is_owner => {
                if let Some(mount) = &self.mount {
                    mount.leave().await?;
                }
            }
            Call::FilesOn(_) | Call::Leave(()) => return Err(Errno::PERM.into()),
            Call::Stats(()) => {
                let traffic = self.servers.traffic();
                let cache = self.mount.as_ref().map(|mount| mount.cache_stats()).unwrap_or_default();
                response.stats = Stats {
                    cache_hits: cache.hits,
                    cache_misses: cache.misses,
                    revocations: cache.revocations,
                    flushes: cache.flushes,
                    cache_locks: cache.locks,
                    cache_bytes: cache.bytes,
                    dirty_bytes: cache.dirty_bytes,
                    uptime_ms: self.started.elapsed().as_millis() as u64,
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
