//! The RPC that purges orphans on another node.
//!
//! ```text
//!  | 1 | 3 | reserved (2) | a protobuf PurgeRequest |   --->   a protobuf Reply: tag 1, and the status
//! ```
//!
//! Invariant: the node that has the orphans checks the user's permission.

use super::Shared;
use super::listing::ANSWER_WITHIN;
use crate::client::status;
use crate::client::wire::Reply;
use crate::server::Order;
use crate::wire::QUESTIONS;
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Peer, Priority, service};
use prost::Message as _;

const KIND_PURGE: u8 = 3;
/// Distinguishes a real reply from the empty one of a node that does not know this query.
const ANSWERED: u64 = 1;

/// The purge request, if `head` is one.
pub fn asked(head: &[u8]) -> Option<Order> {
    match head {
        [QUESTIONS, KIND_PURGE, _, _, order @ ..] => Order::decode(order).ok(),
        _ => None,
    }
}

impl Shared {
    /// Purges local orphans for another node, and encodes the reply.
    pub(super) fn purge_here(&self, order: &Order) -> Bytes {
        let status = self.lists.purge(order);
        Reply { tag: ANSWERED, status, ..Reply::default() }.encode_to_vec().into()
    }

    /// Purges orphans on `node` and returns the status code.
    pub(crate) async fn purge_at(&self, node: NodeId, order: &Order) -> u32 {
        if !self.look(|state| state.core().live()).contains(&node) {
            return status::NOT_THERE;
        }
        let mut head = vec![QUESTIONS, KIND_PURGE, 0, 0];
        head.extend(order.encode_to_vec());
        let message = Message { head: head.into(), bulk: Bytes::new() };
        let peer = Peer { node, role: self.endpoint.local().role };
        let answer = self.endpoint.call(peer, service::LOCKS, Priority::Meta, message, ANSWER_WITHIN).await;
        match answer.map(|answer| Reply::decode(answer.head)) {
            Ok(Ok(Reply { tag: ANSWERED, status, .. })) => status,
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
        let order = Order { space: b"s".to_vec(), pid: 7, uid: 1000 };
        let head = [vec![QUESTIONS, KIND_PURGE, 0, 0], order.encode_to_vec()].concat();
        assert_eq!(asked(&head), Some(order));
        assert_eq!(asked(&head[..head.len() - 1]), None);
        assert_eq!(asked(&[QUESTIONS, KIND_PURGE + 1, 0, 0]), None);
    }
}
