//! Purging one node's orphans at the request of a client on another node.
//!
//! Invariant: orphans are removed from the recovery store before the purge is acknowledged.

use super::Server;
use crate::client::status;
use crate::client::wire::{Purge, Reply, Row};
use crate::server::register::Outcome;
use crate::server::{Order, Programs};
use std::sync::Weak;

impl Server {
    /// Forwards a purge that targets another node. Returns `None` for a local purge.
    pub(super) async fn purge_elsewhere(&self, holder: u64, tag: u64, purge: &Purge) -> Option<Outcome> {
        let order = self.register.lock().order(holder, purge);
        let status = match order {
            Ok(None) => return None,
            Ok(Some((node, order))) => self.locks.purge_at(node, &order).await,
            Err(status) => status,
        };
        Some(Outcome { replies: vec![Reply { tag, status, ..Reply::default() }], ..Outcome::default() })
    }
}

impl Programs for Weak<Server> {
    fn rows(&self) -> Vec<Row> {
        let Some(server) = self.upgrade() else { return Vec::new() };
        server.register.lock().rows(server.locks.now())
    }

    fn purge(&self, order: &Order) -> u32 {
        let Some(server) = self.upgrade() else { return status::GONE };
        let (purged, pages) = {
            let mut register = server.register.lock();
            (register.purge_orphans(order), register.take_pages())
        };
        server.write(pages);
        match purged {
            Ok(events) => {
                events.into_iter().for_each(|event| server.submit(event));
                status::OK
            }
            Err(status) => status,
        }
    }
}
