//! The service LOCKS: batches of other lock managers, and what they ask for: lists, the waits here, an end of orphans.
//!
//! Invariant: only the daemon of the same role speaks for a node's locks; who says what is no message is heard no further.

use super::{Shared, listing, purging, saying, survey};
use bytes::Bytes;
use fabric::{Message, Peer, Reply, Service};
use std::sync::{Arc, Weak};

/// What answers.
pub struct Desk {
    /// The endpoint holds the service, and the shell the endpoint.
    shared: Weak<Shared>,
}

impl Desk {
    /// For this shell.
    pub fn new(shared: &Arc<Shared>) -> Desk {
        Desk { shared: Arc::downgrade(shared) }
    }
}

impl Service for Desk {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        let Some(shared) = self.shared.upgrade() else { return Reply::Now(Message::default()) };
        if from.role != shared.endpoint.local().role {
            tracing::warn!(%from, "lock message from a peer that is not a lock manager");
            return Reply::Now(Message::default());
        }
        if let Some(ask) = listing::asked(&request.head) {
            let head = Bytes::from(shared.lists.answer(ask));
            return Reply::Now(Message { head, bulk: Bytes::new() });
        }
        if let Some(order) = purging::asked(&request.head) {
            // Each orphan is a file: no link waits for the disk.
            return Reply::later(async move {
                let purged = tokio::task::spawn_blocking(move || shared.purge_here(&order)).await;
                Message { head: purged.unwrap_or_default(), bulk: Bytes::new() }
            });
        }
        if survey::is_asked(&request.head) {
            return Reply::Now(Message { head: shared.seen_here().encoded(), bulk: Bytes::new() });
        }
        saying::asked(&shared, from.node, request.head).unwrap_or_else(|error| {
            tracing::warn!(%error, "the lock manager of {from} sent a malformed request");
            Reply::Now(Message::default())
        })
    }
}
