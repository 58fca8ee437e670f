//! Cluster-wide lock listings: each node is queried for its own clients' locks.
//!
//! ```text
//!  | 1 | 1 | reserved (2) | first (u32) |   --->   a protobuf Reply: rows from `first` on, and whether more follow
//! ```
//!
//! Invariant: each node's rows are sampled at a different time. A node that does not reply in time is omitted and listed as
//! silent.

use super::Runtime;
use crate::client::status;
use crate::client::wire::{LockRow, Reply};
use crate::server::{LocalClients, PurgeRequest, RemoteLockListing};
use crate::wire::QUERY_MARKER;
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Peer, Priority, service};
use parking_lot::RwLock;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;

const KIND_LIST: u8 = 1;
/// How long to wait for a node's reply.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum rows per reply. They fit in one message even with names of full length.
const ROWS_MAX: usize = 8_192;

/// Passes queries about local clients to the socket server, once that is registered.
#[derive(Default)]
pub struct ClientQueries {
    clients: RwLock<Option<Arc<dyn LocalClients>>>,
}

impl ClientQueries {
    /// Registers the socket server.
    pub fn set(&self, programs: Arc<dyn LocalClients>) {
        *self.clients.write() = Some(programs);
    }

    /// The locks of this node's clients.
    pub fn rows(&self) -> Vec<LockRow> {
        let programs = self.clients.read().clone();
        programs.map(|programs| programs.rows()).unwrap_or_default()
    }

    /// Purges local orphans and returns the status code.
    pub fn purge(&self, order: &PurgeRequest) -> u32 {
        let programs = self.clients.read().clone();
        programs.map_or(status::DISCONNECTED, |programs| programs.purge(order))
    }

    /// Encodes the rows from `first` on, as the reply to another node.
    pub fn encode_reply(&self, first: u32) -> Vec<u8> {
        let rows = self.rows();
        let first = (first as usize).min(rows.len());
        let part = &rows[first..rows.len().min(first + ROWS_MAX)];
        let more = first + part.len() < rows.len();
        Reply { rows: part.to_vec(), more, ..Reply::default() }.encode_to_vec()
    }
}

/// The first requested row, if `head` is a listing query.
pub fn decode_request(head: &[u8]) -> Option<u32> {
    match head {
        [QUERY_MARKER, KIND_LIST, _, _, first @ ..] => Some(u32::from_le_bytes(first.try_into().ok()?)),
        _ => None,
    }
}

fn encode_request(first: u32) -> Bytes {
    let mut head = vec![QUERY_MARKER, KIND_LIST, 0, 0];
    head.extend_from_slice(&first.to_le_bytes());
    head.into()
}

impl Runtime {
    /// The locks of all clients on other nodes.
    pub(crate) async fn list_remote(&self) -> RemoteLockListing {
        let nodes = self.inspect(|state| state.core().live());
        let others = nodes.into_iter().filter(|node| *node != self.node);
        let asked = others.map(|node| async move { (node, self.list_of(node).await) });
        let mut listing = RemoteLockListing::default();
        for (node, rows) in futures_util::future::join_all(asked).await {
            match rows {
                Some(rows) => listing.rows.extend(rows),
                None => listing.silent.push(node),
            }
        }
        listing
    }

    async fn list_of(&self, node: NodeId) -> Option<Vec<LockRow>> {
        let peer = Peer { node, role: self.endpoint.local().role };
        let mut rows: Vec<LockRow> = Vec::new();
        loop {
            let message =
                Message { head: encode_request(u32::try_from(rows.len()).ok()?), bulk: Bytes::new() };
            let asked = self.endpoint.call(peer, service::LOCKS, Priority::Meta, message, QUERY_TIMEOUT);
            let reply = Reply::decode(asked.await.ok()?.head).ok()?;
            let is_empty = reply.rows.is_empty();
            // A node may report only its own clients, so overwrite the node id.
            rows.extend(reply.rows.into_iter().map(|row| LockRow { node: node.0, ..row }));
            if !reply.more || is_empty {
                return Some(rows);
            }
        }
    }
}
