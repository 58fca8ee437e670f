//! The handler of the fabric's LOCKS service: peers' batches, and their queries for listings, wait-for edges and purges.
//!
//! Invariant: only requests from a daemon of the same role are accepted. A malformed request is not processed further.

use super::{Runtime, listing, purge, rpc, wait_snapshot};
use bytes::Bytes;
use fabric::{Message, Peer, Reply, Service};
use std::sync::{Arc, Weak};

/// The fabric service of the lock manager.
pub struct LockHandler {
    /// Weak, because the runtime owns the endpoint, which owns this handler.
    shared: Weak<Runtime>,
}

impl LockHandler {
    pub fn new(shared: &Arc<Runtime>) -> LockHandler {
        LockHandler { shared: Arc::downgrade(shared) }
    }
}

impl Service for LockHandler {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        let Some(shared) = self.shared.upgrade() else { return Reply::Now(Message::default()) };
        if from.role != shared.endpoint.local().role {
            tracing::warn!(%from, "lock message from a peer that is not a lock manager");
            return Reply::Now(Message::default());
        }
        if let Some(ask) = listing::decode_request(&request.head) {
            let head = Bytes::from(shared.lists.encode_reply(ask));
            return Reply::Now(Message { head, bulk: Bytes::new() });
        }
        if let Some(order) = purge::decode_request(&request.head) {
            // A purge deletes one file per orphan, so keep that disk I/O off the fabric's thread.
            return Reply::later(async move {
                let purged = tokio::task::spawn_blocking(move || shared.purge_here(&order)).await;
                Message { head: purged.unwrap_or_default(), bulk: Bytes::new() }
            });
        }
        if wait_snapshot::is_request(&request.head) {
            return Reply::Now(Message { head: shared.local_waits().encoded(), bulk: Bytes::new() });
        }
        rpc::on_request(&shared, from.node, request.head).unwrap_or_else(|error| {
            tracing::warn!(%error, "the lock manager of {from} sent a malformed request");
            Reply::Now(Message::default())
        })
    }
}
