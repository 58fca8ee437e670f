//! The group's own fields in requests and replies. Their tags are those of the batch queue's released protocol.

use super::Replicated;
use bytes::Bytes;
use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(oneof = "ControlRequest", tags = "10, 11, 13")]
    pub control: Option<ControlRequest>,
    /// The group's id, for `Join` and `Create`.
    #[prost(uint64, tag = "20")]
    pub group: u64,
    /// The id that every retry of the request carries, so that the log applies it once; see [`super::RequestId`].
    #[prost(fixed64, tag = "23")]
    pub id: u64,
    #[prost(bytes = "bytes", optional, tag = "100")]
    pub body: Option<Bytes>,
}

/// A request that the group handles itself, instead of its service.
#[derive(Clone, Copy, PartialEq, Oneof)]
pub enum ControlRequest {
    /// To any node: report whether it has a replica of this service's group.
    #[prost(message, tag = "10")]
    Probe(()),
    /// To any node: start a Raft member, and reply with its disk id.
    #[prost(message, tag = "11")]
    Join(()),
    /// To the membership master: create the group if there is none.
    #[prost(message, tag = "13")]
    Create(()),
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    /// Why `Join` or `Create` has failed.
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(bytes = "bytes", optional, tag = "100")]
    pub body: Option<Bytes>,
    /// Set only by a node that has not executed the request: true if it has, or has lost, a replica of the group.
    #[prost(bool, optional, tag = "113")]
    pub knows_group: Option<bool>,
    #[prost(bytes = "vec", tag = "114")]
    pub disk: Vec<u8>,
    /// The node's [`Replicated::VERSION`].
    #[prost(uint32, tag = "115")]
    pub version: u32,
    /// True if the replying node is the group's leader. This and `members` are set only in the reply to `Probe`.
    #[prost(bool, tag = "200")]
    pub is_leader: bool,
    #[prost(uint32, repeated, tag = "201")]
    pub members: Vec<u32>,
    /// Why the node's replica does not run.
    #[prost(string, optional, tag = "202")]
    pub problem: Option<String>,
}

/// Encodes a service's `message` together with the group's own fields. `header` builds those, given the body to embed, if any.
pub fn wrap<M: Replicated, H: Message>(
    message: &impl Message,
    header: impl FnOnce(Option<Bytes>) -> H,
) -> Bytes {
    let body = message.encode_to_vec();
    match M::IS_FLAT {
        // Concatenated messages decode as one.
        true => [body, header(None).encode_to_vec()].concat().into(),
        false => header(Some(body.into())).encode_to_vec().into(),
    }
}

/// Decodes a service's message: from the `whole` encoded message if the service is `IS_FLAT`, otherwise from its `body` field.
pub fn unwrap<M: Replicated, T: Message + Default>(whole: Bytes, body: Option<Bytes>) -> Option<T> {
    T::decode(if M::IS_FLAT { whole } else { body? }).ok()
}
