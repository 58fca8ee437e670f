//! A client with a mount's cache, but without a kernel. Hundreds fit into the process of a benchmark or a test.

use super::Client;
use crate::cache::{Cache, CacheStats};
use crate::model::Error;
use crate::rpc::{MetaReply, NamespaceOp, Readdir, idempotent};
use std::sync::Arc;

const JOURNAL_BYTES: usize = 4 << 20;

/// Its changes are lost with it, unless they have been synced.
pub struct UnmountedClient {
    /// Its metadata calls go through the cache.
    pub client: Client,
    cache: Arc<Cache>,
}

impl UnmountedClient {
    /// The cache works until the client's endpoint is closed.
    pub fn new(client: &Client) -> std::io::Result<UnmountedClient> {
        let (client, nowhere) = (client.for_mount(), std::fs::File::options().write(true).open("/dev/null")?);
        let (peers, notifier) = ((*client.peers).clone(), fuse::Notifier::new(Arc::new(nowhere.into())));
        let cache = Arc::new(Cache::new(peers, &client.options, notifier, vec![0; JOURNAL_BYTES], &[]));
        client.cache.get_or_init(|| cache.clone());
        client.peers.transport.spawn(cache.clone().run(client.clone(), Vec::new()));
        Ok(UnmountedClient { client, cache })
    }

    /// A part of a listing, for which the entries' attributes are cached too.
    pub async fn list_with_attributes(&self, readdir: Readdir) -> Result<MetaReply, Error> {
        Ok(self.cache.call(&idempotent(NamespaceOp::Readdir(readdir)), true).await?.reply)
    }

    /// Gives up all idle locks.
    pub async fn release_locks(&self) -> Result<(), Error> {
        self.cache.recall(&self.client, u32::MAX).await
    }

    /// What the cache has done, and holds.
    pub fn stats(&self) -> CacheStats {
        self.cache.stats()
    }
}
