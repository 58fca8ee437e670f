//! Cluster-wide lock listings: each node is queried for its own clients' locks.
//!
//! ```text
//!  | 1 | 1 | reserved (2) | first (u32) |   --->   a protobuf Reply: rows from `first` on, and whether more follow
//! ```
//!
//! Invariant: each node's rows are sampled at a different time. A node that does not reply in time is omitted and listed as
//! silent.

use super::Shared;
use crate::client::status;
use crate::client::wire::{Reply, Row};
use crate::server::{Listing, Order, Programs};
use crate::wire::QUESTIONS;
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Peer, Priority, service};
use parking_lot::RwLock;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;

const KIND_LIST: u8 = 1;
/// How long to wait for a node's reply.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum rows per reply. They fit in one message even with names of full length.
const ROWS_MAX: usize = 8_192;

/// Passes queries about local clients to the socket server, once that is registered.
#[derive(Default)]
pub struct Lists {
    programs: RwLock<Option<Arc<dyn Programs>>>,
}

impl Lists {
    /// Registers the socket server.
    pub fn set(&self, programs: Arc<dyn Programs>) {
        *self.programs.write() = Some(programs);
    }

    /// The locks of this node's clients.
    pub fn rows(&self) -> Vec<Row> {
        let programs = self.programs.read().clone();
        programs.map(|programs| programs.rows()).unwrap_or_default()
    }

    /// Purges local orphans and returns the status code.
    pub fn purge(&self, order: &Order) -> u32 {
        let programs = self.programs.read().clone();
        programs.map_or(status::GONE, |programs| programs.purge(order))
    }

    /// Encodes the rows from `first` on, as the reply to another node.
    pub fn answer(&self, first: u32) -> Vec<u8> {
        let rows = self.rows();
        let first = (first as usize).min(rows.len());
        let part = &rows[first..rows.len().min(first + ROWS_MAX)];
        let more = first + part.len() < rows.len();
        Reply { rows: part.to_vec(), more, ..Reply::default() }.encode_to_vec()
    }
}

/// The first requested row, if `head` is a listing query.
pub fn asked(head: &[u8]) -> Option<u32> {
    match head {
        [QUESTIONS, KIND_LIST, _, _, first @ ..] => Some(u32::from_le_bytes(first.try_into().ok()?)),
        _ => None,
    }
}

fn ask(first: u32) -> Bytes {
    let mut head = vec![QUESTIONS, KIND_LIST, 0, 0];
    head.extend_from_slice(&first.to_le_bytes());
    head.into()
}

impl Shared {
    /// The locks of all clients on other nodes.
    pub(crate) async fn list_elsewhere(&self) -> Listing {
        let nodes = self.look(|state| state.core().live());
        let others = nodes.into_iter().filter(|node| *node != self.node);
        let asked = others.map(|node| async move { (node, self.list_of(node).await) });
        let mut listing = Listing::default();
        for (node, rows) in futures_util::future::join_all(asked).await {
            match rows {
                Some(rows) => listing.rows.extend(rows),
                None => listing.silent.push(node),
            }
        }
        listing
    }

    async fn list_of(&self, node: NodeId) -> Option<Vec<Row>> {
        let peer = Peer { node, role: self.endpoint.local().role };
        let mut rows: Vec<Row> = Vec::new();
        loop {
            let message = Message { head: ask(u32::try_from(rows.len()).ok()?), bulk: Bytes::new() };
            let asked = self.endpoint.call(peer, service::LOCKS, Priority::Meta, message, ANSWER_WITHIN);
            let reply = Reply::decode(asked.await.ok()?.head).ok()?;
            let is_empty = reply.rows.is_empty();
            // A node may report only its own clients, so overwrite the node id.
            rows.extend(reply.rows.into_iter().map(|row| Row { node: node.0, ..row }));
            if !reply.more || is_empty {
                return Some(rows);
            }
        }
    }
}
