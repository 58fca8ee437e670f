//! The inputs and outputs of the process-control state machine.

use super::ordered_channel::{SendAttempt, TrafficClass};
use crate::wire::Credentials;
use crate::wire::client::{Hello, ToClient, ToDaemon};
use crate::wire::init::{FromInit, ToInit};
use crate::wire::peer::{PeerReply, Request};
use crate::wire::usage::UsageRecord;
use base::{NodeId, PidRegions};
use membership::View;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The configuration of a `ProcessControl`.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// The node.
    pub node: NodeId,
    /// The division of the pid space into one region per node.
    pub regions: PidRegions,
    /// The daemon's incarnation: its start time in nanoseconds since the epoch.
    pub life: u64,
}

/// Identifies a client connection. Assigned by the runtime, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// An input to `ProcessControl`.
#[derive(Clone, Debug)]
pub enum Event {
    /// A new membership view was committed.
    View(Arc<View>),
    /// The last view has this incarnation of the node.
    Admitted {
        /// No daemon of this node has been in the cluster before this one.
        is_first_run: bool,
    },
    /// A client connected and sent `Hello`.
    ClientOpened {
        /// The connection.
        client: ClientId,
        /// The client's first message.
        hello: Hello,
        /// The client's credentials, from the socket.
        credentials: Credentials,
        /// The client's pid in the node view; 0 if it runs outside.
        pid: u32,
        /// The client may not start tasks on other nodes.
        confined: bool,
    },
    /// The messages from one read of a client's socket.
    ClientSaid {
        /// The connection.
        client: ClientId,
        /// The messages in order.
        batch: Vec<ToDaemon>,
    },
    /// Bytes were written to a client's socket.
    ClientWritten {
        /// The connection.
        client: ClientId,
        /// The number of bytes written.
        bytes: usize,
    },
    /// A client's connection has closed.
    ClientClosed(ClientId),
    /// A placeholder or pidfd proxy was created or removed. While it exists, the local process with this pid is not the real one.
    Kin {
        /// The pid that the placeholder or proxy holds.
        pid: u32,
        /// True if the process was created, false if it was removed.
        here: bool,
    },
    /// The ids of process groups and sessions that have local members, but whose pids another node allocated.
    Groups(BTreeSet<u32>),
    /// The pids of the last [`Effect::Reserve`] are now reserved.
    Reserved,
    /// A migration's source asks the home for the task's current runner; exactly one `Effect::Answer` follows.
    FindRunner(crate::wire::TaskId),
    /// A message from `ssi-init`.
    Init(FromInit),
    /// Another node's ordered request; exactly one `Effect::Answer` follows.
    Peer {
        /// The sender.
        from: NodeId,
        /// The request.
        request: Request,
    },
    /// A peer replied to an ordered request.
    Answered {
        /// The peer.
        from: NodeId,
        /// The channel.
        track: TrafficClass,
        /// The attempt.
        ticket: SendAttempt,
        /// 0 or an errno.
        errno: u32,
    },
    /// An ordered request got no reply.
    CallFailed {
        /// The peer.
        from: NodeId,
        /// The channel.
        track: TrafficClass,
        /// The attempt.
        ticket: SendAttempt,
    },
    /// The time returned by [`ProcessControl::deadline`] has come.
    Tick,
}

/// An action that the runtime executes for `ProcessControl`, in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send this to a client, and raise `Event::ClientWritten` with its encoded length once it is written.
    Client {
        /// The connection.
        client: ClientId,
        /// The message.
        message: ToClient,
    },
    /// Close a client's connection; `why` is for the log, empty if a newer connection replaces it.
    CloseClient {
        /// The connection.
        client: ClientId,
        /// The reason.
        why: String,
    },
    /// Send this message to `ssi-init`.
    Init(ToInit),
    /// Send this to a peer, in order on its channel, and report the outcome.
    Call {
        /// The peer.
        to: NodeId,
        /// The channel.
        track: TrafficClass,
        /// Identifies the attempt; returned with its outcome.
        ticket: SendAttempt,
        /// The message.
        request: Request,
    },
    /// A command of this node's clients has ended, with all its tasks.
    Finished(UsageRecord),
    /// Reply to the request being handled.
    Answer(PeerReply),
    /// Keep the local kernel from allocating these pids, which run elsewhere; then raise `Event::Reserved`.
    Reserve(Vec<u32>),
    /// Reserve these ids, which remote process groups or sessions use, replacing the previous set.
    Keep(Vec<u32>),
}
