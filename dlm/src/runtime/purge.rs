//! The RPC that purges orphans on another node.
//!
//! ```text
//!  | 1 | 3 | reserved (2) | a protobuf PurgeRequest |   --->   a protobuf Reply: tag 1, and the status
//! ```
//!
//! Invariant: the node that has the orphans checks the user's permission.

use super::Runtime;
use super::listing::QUERY_TIMEOUT;
use crate::client::status;
use crate::client::wire::Reply;
use crate::server::PurgeRequest;
use crate::wire::QUERY_MARKER;
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Peer, Priority, service};
use prost::Message as _;

const KIND_PURGE: u8 = 3;
/// Distinguishes a real reply from the empty one of a node that does not know this query.
const REPLY_TAG: u64 = 1;

/// The purge request, if `head` is one.
pub fn decode_request(head: &[u8]) -> Option<PurgeRequest> {
    match head {
        [QUERY_MARKER, KIND_PURGE, _, _, order @ ..] => PurgeRequest::decode(order).ok(),
        _ => None,
    }
}

impl Runtime {
    /// Purges local orphans for another node, and encodes the reply.
    pub(super) fn purge_here(&self, order: &PurgeRequest) -> Bytes {
        let status = self.lists.purge(order);
        Reply { tag: REPLY_TAG, status, ..Reply::default() }.encode_to_vec().into()
    }

    /// Purges orphans on `node` and returns the status code.
    pub(crate) async fn purge_at(&self, node: NodeId, order: &PurgeRequest) -> u32 {
        if !self.inspect(|state| state.core().live()).contains(&node) {
            return status::NOT_FOUND;
        }
        let mut head = vec![QUERY_MARKER, KIND_PURGE, 0, 0];
        head.extend(order.encode_to_vec());
        let message = Message { head: head.into(), bulk: Bytes::new() };
        let peer = Peer { node, role: self.endpoint.local().role };
        let reply = self.endpoint.call(peer, service::LOCKS, Priority::Meta, message, QUERY_TIMEOUT).await;
        match reply.map(|reply| Reply::decode(reply.head)) {
            Ok(Ok(Reply { tag: REPLY_TAG, status, .. })) => status,
            Ok(_) => status::INVALID,
            Err(_) => status::TIMED_OUT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_order_is_one() {
        let order = PurgeRequest { space: b"s".to_vec(), pid: 7, uid: 1000 };
        let head = [vec![QUERY_MARKER, KIND_PURGE, 0, 0], order.encode_to_vec()].concat();
        assert_eq!(decode_request(&head), Some(order));
        assert_eq!(decode_request(&head[..head.len() - 1]), None);
        assert_eq!(decode_request(&[QUERY_MARKER, KIND_PURGE + 1, 0, 0]), None);
    }
}
