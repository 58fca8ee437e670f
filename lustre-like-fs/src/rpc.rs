//! The RPCs between clients and servers. Every request may be sent twice: it is idempotent, or carries an
//! [`OperationId`](crate::model::OperationId) by which the server recognises it.
//!
//! The outer messages use tags from 32 on, which protocol 1 ignores, and the errno has tag 1 in both. So a daemon of either
//! protocol refuses the other's requests without executing them.

#[warn(missing_docs)]
pub mod admin;
mod administration;
mod cache;
mod group;
#[warn(missing_docs)]
pub mod health;
mod load;
pub mod local;
mod metadata;
mod objects;
mod quota;
mod ranges;
mod repair;
mod snapshots;
mod stores;
mod trash;
pub(crate) mod undo;
#[warn(missing_docs)]
pub mod wire;

pub(crate) use admin::{Settings, StoreState, SurveyFindings};
pub use administration::*;
pub use cache::*;
pub use group::*;
pub use load::*;
pub use metadata::*;
pub use objects::*;
pub use quota::*;
pub use ranges::*;
pub use repair::*;
pub use snapshots::*;
pub use stores::*;
pub use trash::*;
pub(crate) use wire::{
    Create, Entry, Link, MetaReply, MetaRequest, NamespaceOp, Readdir, Rename, SetPattern, SetTime, Setattr,
    Setxattr,
};

use crate::model::Error;
use base::NodeId;
use rustix::io::Errno;

/// The protocol of this build. It goes with on-disk formats 2 to 6, whose new calls and fields an older daemon refuses
/// or ignores.
pub const PROTOCOL: u32 = 2;

/// The sender's protocol and incarnation, sent with every request.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SenderInfo {
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// The incarnation of the sender's node.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

/// What the responses of both servers have in common.
pub trait Response: prost::Message + Default {
    fn protocol(&self) -> u32;
    fn errno(&self) -> u32;

    /// Whether the server gave up a one-sided transfer, which may still be running.
    fn transfer_failed(&self) -> bool {
        false
    }
}

/// The errno of an error, as it is sent in a response.
pub fn code(error: &Error) -> u32 {
    error.errno().raw_os_error().unsigned_abs()
}

/// The errno that travelled as `code`; EIO for a number that is none.
pub fn errno_of(code: u32) -> Errno {
    match i32::try_from(code) {
        Ok(raw @ 1..4096) => Errno::from_raw_os_error(raw),
        _ => Errno::IO,
    }
}

/// Whether this incarnation of a node has ended. One that the view does not know yet has not.
pub fn has_ended(view: &membership::View, node: NodeId, incarnation: u64) -> bool {
    match view.node(node) {
        None => node.0 <= view.last_id,
        Some(row) if row.incarnation == incarnation => !row.is_alive(),
        Some(row) => incarnation < row.incarnation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use prost::Message;

    fn round_trips<M: Message + Default + PartialEq>(bytes: &[u8]) -> bool {
        M::decode(bytes)
            .ok()
            .is_none_or(|message| M::decode(&message.encode_to_vec()[..]).ok() == Some(message))
    }

    proptest! {
        #[test]
        fn garbage_is_refused_or_round_trips(tag in 0u8..12, body in prop::collection::vec(any::<u8>(), 0..12)) {
            let bytes = [&[0x82 | tag << 3, 2, body.len() as u8][..], &body].concat();
            prop_assert!(round_trips::<MetadataRequest>(&bytes) && round_trips::<MetadataResponse>(&bytes));
            prop_assert!(round_trips::<ObjectRequest>(&bytes) && round_trips::<ObjectResponse>(&bytes));
            prop_assert!(round_trips::<GroupRequest>(&bytes) && round_trips::<GroupResponse>(&bytes));
        }
    }
}
