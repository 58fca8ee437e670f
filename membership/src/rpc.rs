//! The requests and replies of the MEMBERSHIP fabric service.
//!
//! Every request carries its sender's node id, incarnation and epoch. An incarnation that was declared DOWN gets
//! `ReplyBody::Evicted` in reply to any request.

use crate::command::{Command, CommandOutcome};
use crate::table::TableUpdate;
use crate::wire::{Node, View};
use bytes::Bytes;

#[doc(hidden)]
pub use crate::compat::rpc::*;

/// A membership request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The sending node; 0 for a machine that is joining.
    #[prost(uint32, tag = "1")]
    pub sender: u32,
    /// The sender's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The newest epoch that the sender knows to be committed.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The request's content.
    #[prost(oneof = "RequestBody", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub ask: Option<RequestBody>,
}

/// The kinds of request.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum RequestBody {
    /// The master's heartbeat, with new transitions and a lease.
    #[prost(message, tag = "4")]
    Lead(MasterHeartbeat),
    /// An incarnation of a known node asks to be in the view.
    #[prost(message, tag = "5")]
    Hello(Hello),
    /// Changes the table.
    #[prost(message, tag = "6")]
    Change(ChangeRequest),
    /// Replaces a voter.
    #[prost(message, tag = "7")]
    Replace(ReplaceVoter),
    /// Requests newer transitions, as `ssid --data` does of its own `ssid`.
    #[prost(message, tag = "8")]
    Newer(UpdateRequest),
    /// A one-way Raft message, encoded by `replog::wire`.
    #[prost(bytes = "bytes", tag = "9")]
    Log(Bytes),
    /// A one-way message of observer mode, encoded by `observers::wire`.
    #[prost(bytes = "bytes", tag = "10")]
    Note(Bytes),
}

/// The master's heartbeat to one node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MasterHeartbeat {
    /// The master's term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The receiver's incarnation, according to the table.
    #[prost(uint64, tag = "2")]
    pub life: u64,
    /// The transitions that the receiver lacks, as far as the master knows.
    #[prost(message, optional, tag = "3")]
    pub feed: Option<TableUpdate>,
    /// The `sent` time of the receiver's newest reply; 0 if there is none.
    #[prost(fixed64, tag = "4")]
    pub echo: u64,
    /// The lease, in microseconds from `echo`; 0 for no renewal.
    #[prost(uint64, tag = "5")]
    pub grant_us: u64,
    /// Nodes whose UDP heartbeats the master misses, and which the receiver should relay.
    #[prost(uint32, repeated, tag = "6")]
    pub missed: Vec<u32>,
    /// Makes this a path probe, whose reply is padded too.
    #[prost(bytes = "bytes", tag = "7")]
    pub padding: Bytes,
}

/// The state of a node's data daemon, as its `ssid` sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum DataDaemonState {
    /// The data daemon sends heartbeats, or has not missed them for long. An older `ssid` always reports this.
    Working = 0,
    /// The data daemon has sent no heartbeat yet.
    Starting = 1,
    /// The data daemon hangs or is absent, and restarting it has not helped. Other nodes wait for it until its node is
    /// DOWN.
    Failed = 2,
}

/// A node's report of its own condition.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct NodeCondition {
    /// True if the node's `ssid --data` is available.
    #[prost(bool, tag = "1")]
    pub data_up: bool,
    /// The id of this run of the node's `ssid`.
    #[prost(fixed64, tag = "2")]
    pub daemon: u64,
    /// The newest lock manager protocol version that the node supports; 0 is the first version.
    #[prost(uint32, tag = "3")]
    pub lock_version: u32,
    /// The state of the node's data daemon.
    #[prost(enumeration = "DataDaemonState", tag = "4")]
    pub data_daemon: i32,
}

/// A node's announcement that it has started, or that the view describes it wrongly.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hello {
    /// The row that the sender wants to have.
    #[prost(message, optional, tag = "1")]
    pub row: Option<Node>,
    /// The sender's condition.
    #[prost(message, optional, tag = "2")]
    pub condition: Option<NodeCondition>,
}

/// A request to change the table.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangeRequest {
    /// The command. The master sets its timestamp.
    #[prost(message, optional, tag = "1")]
    pub command: Option<Command>,
    /// The request's id. A retry has the same id, and is executed once.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// True if a member forwarded the request to the presumed master. It is not forwarded again.
    #[prost(bool, tag = "3")]
    pub forwarded: bool,
}

/// A request to replace a voter.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ReplaceVoter {
    /// The voter to remove.
    #[prost(uint32, tag = "1")]
    pub old: u32,
    /// The node that replaces it.
    #[prost(uint32, tag = "2")]
    pub new: u32,
}

/// A request for newer transitions.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct UpdateRequest {
    /// The sender has everything up to this epoch.
    #[prost(uint64, tag = "1")]
    pub than: u64,
}

/// A reply to a membership request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RpcReply {
    /// The reply's content.
    #[prost(oneof = "ReplyBody", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub say: Option<ReplyBody>,
}

/// The kinds of reply.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ReplyBody {
    /// The reply to `RequestBody::Lead`.
    #[prost(message, tag = "1")]
    Followed(HeartbeatReply),
    /// The sender's incarnation is DOWN, or removed, in this view.
    #[prost(message, tag = "2")]
    Evicted(View),
    /// The reply to `RequestBody::Change` and `RequestBody::Replace`: the change is committed.
    #[prost(message, tag = "3")]
    Decided(ChangeReply),
    /// The request is refused, for the given reason.
    #[prost(string, tag = "4")]
    Refused(String),
    /// Retry at the master with this id, or 0 if there is none now. The change may already have been committed.
    #[prost(uint32, tag = "5")]
    NotMaster(u32),
    /// The reply to `RequestBody::Hello`.
    #[prost(message, tag = "6")]
    Noted(HelloReply),
    /// The reply to `RequestBody::Newer`.
    #[prost(message, tag = "7")]
    News(TableUpdate),
    /// The empty reply to a one-way request.
    #[prost(message, tag = "8")]
    Nothing(()),
}

/// A node's reply to the master's heartbeat.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeartbeatReply {
    /// The newest term that the node knows.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The newest epoch that the node knows.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The node's incarnation.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// The node's condition.
    #[prost(message, optional, tag = "4")]
    pub condition: Option<NodeCondition>,
    /// When the reply was sent, on the node's clock.
    #[prost(fixed64, tag = "5")]
    pub sent: u64,
    /// The low half of the node's Raft disk id.
    #[prost(fixed64, tag = "6")]
    pub disk_low: u64,
    /// The high half of the node's Raft disk id.
    #[prost(fixed64, tag = "7")]
    pub disk_high: u64,
    /// The number of live nodes whose UDP heartbeats the node still awaits. It should not become a voter until this is 0.
    #[prost(uint32, tag = "8")]
    pub unheard: u32,
    /// The newest heartbeats of the nodes that the master misses.
    #[prost(message, repeated, tag = "9")]
    pub heard: Vec<RelayedHeartbeat>,
    /// Empty unless this replies to a path probe. Absent from an older `ssid`.
    #[prost(bytes = "bytes", optional, tag = "10")]
    pub padding: Option<Bytes>,
}

/// A UDP heartbeat that another node received.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RelayedHeartbeat {
    /// The node that sent the heartbeat.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// That node's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The heartbeat's sequence number.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The time since the heartbeat arrived, in microseconds.
    #[prost(uint64, tag = "4")]
    pub ago_us: u64,
}

/// The reply to a hello.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HelloReply {
    /// The master's node id; 0 if there is none now.
    #[prost(uint32, tag = "1")]
    pub master: u32,
    /// The transitions that the sender of the hello lacks.
    #[prost(message, optional, tag = "2")]
    pub feed: Option<TableUpdate>,
}

/// The reply to a committed change.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangeReply {
    /// The command's outcome.
    #[prost(message, optional, tag = "1")]
    pub outcome: Option<CommandOutcome>,
    /// For a joining machine: the view.
    #[prost(message, optional, tag = "2")]
    pub view: Option<View>,
    /// For a machine that joins with a token: the cluster key, wrapped under its joining key.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
}

impl ReplyBody {
    /// Wraps this body in a reply.
    pub fn answer(self) -> RpcReply {
        RpcReply { say: Some(self) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use prost::Message;

    proptest! {
        #[test]
        fn garbage_is_an_error_or_a_message(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(request) = Request::decode(&bytes[..]) {
                prop_assert_eq!(Request::decode(&request.encode_to_vec()[..]).unwrap(), request);
            }
            if let Ok(reply) = RpcReply::decode(&bytes[..]) {
                prop_assert_eq!(RpcReply::decode(&reply.encode_to_vec()[..]).unwrap(), reply);
            }
        }
    }
}
