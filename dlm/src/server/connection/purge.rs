//! Purging one node's orphans at the request of a client on another node.
//!
//! Invariant: orphans are removed from the recovery store before the purge is acknowledged.

use super::Server;
use crate::client::status;
use crate::client::wire::{LockRow, Purge, Reply};
use crate::server::registry::CallOutcome;
use crate::server::{LocalClients, PurgeRequest};
use std::sync::Weak;

impl Server {
    /// Forwards a purge that targets another node. Returns `None` for a local purge.
    pub(super) async fn purge_remote(&self, holder: u64, tag: u64, purge: &Purge) -> Option<CallOutcome> {
        let order = self.registry.lock().remote_purge(holder, purge);
        let status = match order {
            Ok(None) => return None,
            Ok(Some((node, order))) => self.locks.purge_at(node, &order).await,
            Err(status) => status,
        };
        Some(CallOutcome {
            replies: vec![Reply { tag, status, ..Reply::default() }],
            ..CallOutcome::default()
        })
    }
}

impl LocalClients for Weak<Server> {
    fn rows(&self) -> Vec<LockRow> {
        let Some(server) = self.upgrade() else { return Vec::new() };
        server.registry.lock().rows(server.locks.now())
    }

    fn purge(&self, order: &PurgeRequest) -> u32 {
        let Some(server) = self.upgrade() else { return status::DISCONNECTED };
        let (purged, changes) = {
            let mut registry = server.registry.lock();
            (registry.purge_orphans(order), registry.take_changes())
        };
        server.write(changes);
        match purged {
            Ok(events) => {
                events.into_iter().for_each(|event| server.submit(event));
                status::OK
            }
            Err(status) => status,
        }
    }
}
