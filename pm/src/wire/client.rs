//! The protocol between a client and its node's `ssid`: frames on the admin socket, after the service hello `tasks`.
//!
//! The client chooses a random session id and identifies its tasks by index. If the connection breaks, it reconnects with the
//! same id and acknowledges what it has received; `ssid` resends the rest. A session that stays disconnected beyond the grace
//! period has its tasks killed, so no orphan remains.

use super::{Chunk, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskSpec, WindowSize};

#[doc(hidden)]
pub use crate::compat::wire_client::*;

/// How long a session outlives its connection, milliseconds.
pub const GRACE_MS: u64 = 5_000;

/// The first message on a connection.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hello {
    /// The session id: random and non-zero.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// The client is reconnecting. This is how a restarted `ssid` learns of the session.
    #[prost(bool, tag = "2")]
    pub again: bool,
}

/// Start one task on one node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spawn {
    /// The node to run on.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The task to start.
    #[prost(message, optional, tag = "2")]
    pub spec: Option<TaskSpec>,
}

/// After a reconnect: the state of one task, for an `ssid` that has restarted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResumeTask {
    /// The node that the task was started on.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The task's pid, if known.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// What the client has of each output stream.
    #[prost(message, repeated, tag = "3")]
    pub received: Vec<StreamOffset>,
    /// True if this client process is the task's shadow (home-node stand-in).
    #[prost(bool, tag = "4")]
    pub shadow: bool,
}

/// A message from the client.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ToDaemon {
    /// The task's index.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The request.
    #[prost(oneof = "Request", tags = "2, 3, 4, 5, 6, 7, 8, 9")]
    pub request: Option<Request>,
}

/// A client's requests.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Request {
    /// The first message.
    #[prost(message, tag = "2")]
    Hello(Hello),
    /// Start this task. Spawns sent together are batched into one message per node.
    #[prost(message, tag = "3")]
    Spawn(Box<Spawn>),
    /// Data for an input stream.
    #[prost(message, tag = "4")]
    Input(Chunk),
    /// The client has written the output up to this offset.
    #[prost(message, tag = "5")]
    Acknowledge(StreamOffset),
    /// Send the task this signal.
    #[prost(uint32, tag = "6")]
    Signal(u32),
    /// The terminal's new size.
    #[prost(message, tag = "7")]
    Resize(WindowSize),
    /// Restores a task's state after a reconnect.
    #[prost(message, tag = "8")]
    Resume(ResumeTask),
    /// The client has received the task's exit status; drop its record.
    #[prost(message, tag = "9")]
    Forget(()),
}

/// A message to the client.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ToClient {
    /// The task's index.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The event.
    #[prost(oneof = "Event", tags = "2, 3, 4, 5, 6, 7")]
    pub event: Option<Event>,
}

/// The events that a client receives.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Event {
    /// The task is running.
    #[prost(message, tag = "2")]
    Started(StartedTask),
    /// The task could not be started.
    #[prost(message, tag = "3")]
    Failed(TaskFailure),
    /// Data from an output stream.
    #[prost(message, tag = "4")]
    Output(Chunk),
    /// The task's input was accepted up to this offset.
    #[prost(message, tag = "5")]
    Accepted(StreamOffset),
    /// The task stopped, continued or exited.
    #[prost(message, tag = "6")]
    Changed(StatusChange),
    /// The task's node is DOWN. The task counts as ended, with unknown status.
    #[prost(message, tag = "7")]
    Lost(TaskFailure),
}
