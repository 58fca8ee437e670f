//! The protocol between `ssid` and the node's `ssi-init`: frames (`base::codec`) on a Unix stream socket.
//!
//! A daemon connects and sends `Hello`. `ssi-init` replies `HelloReply` and attaches the descriptors that outlive daemons
//! (SCM_RIGHTS, on the first byte of that frame), in this order:
//!
//! - control: user-notification listener, /dev/fuse of /proc, procfs root directory (O_PATH), table of pending calls (memfd);
//! - data: /dev/fuse of /ssi;
//! - then, if both ends support `JOURNAL_VERSION`: the journal of that mount (memfd).
//!
//! It then sends a control daemon the `TaskState` of every task and all unacknowledged output. A new control connection replaces
//! the old one. `ssi-init` trusts its daemons; the socket is mode 0600.

use super::call::{Call, CallResult};
use super::placeholder::{OrphanReason, PlaceholderReport, PlaceholderRequest};
use super::{
    Chunk, Signal, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskId, TaskSpec, WindowSize,
};

#[doc(hidden)]
pub use crate::compat::wire_init::*;

/// The protocol version. Both ends send theirs, because a filter and its listener may outlive an upgrade. Since version 3,
/// `ssi-init` ignores unknown requests and supports `Request::Lease`.
pub const VERSION: u32 = 5;
/// The oldest `ssi-init` that a daemon can work with. Any newer one works.
pub const VERSION_OLDEST: u32 = 2;
/// From this version on `ssi-init` understands [`Request::Lease`].
pub const LEASE_VERSION: u32 = 3;
/// From this version on a mount comes with its journal ([`fuse::Config::journal`]).
pub const JOURNAL_VERSION: u32 = 4;
/// From this version on `ssi-init` puts the tasks of a batch job into that job's cgroups.
pub const JOB_CGROUP_VERSION: u32 = 5;

/// A daemon's first message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hello {
    /// The daemon's protocol version.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// True if the sender is `ssid --data`.
    #[prost(bool, tag = "2")]
    pub data: bool,
}

/// The reply to `Hello`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HelloReply {
    /// [`VERSION`] of `ssi-init`.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The number of attached descriptors.
    #[prost(uint32, tag = "2")]
    pub descriptors: u32,
    /// The node's incarnation.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// An opaque blob in which the daemon saves the FUSE minor version and flags negotiated at INIT; empty before INIT. See
    /// `Request::FuseState`.
    #[prost(bytes = "vec", tag = "4")]
    pub fuse_state: Vec<u8>,
}

/// A task's state in `ssi-init`, sent to a new control daemon.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskState {
    /// The task's pid and start time.
    #[prost(message, optional, tag = "1")]
    pub started: Option<StartedTask>,
    /// The last status change, if any: a stop, or an exit that is not yet acknowledged.
    #[prost(message, optional, tag = "2")]
    pub change: Option<StatusChange>,
    /// Input accepted so far, per stream.
    #[prost(message, repeated, tag = "3")]
    pub accepted: Vec<StreamOffset>,
    /// The task has lost its home node for good and has no client.
    #[prost(bool, tag = "4")]
    pub orphan: bool,
}

/// A shadow on this node: the process with a task's pid on the home node, while the task runs elsewhere.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ShadowUpdate {
    /// The pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The task's stop, continue or exit, for the shadow (home-node stand-in) to mirror.
    #[prost(message, optional, tag = "2")]
    pub change: Option<StatusChange>,
    /// The task could not be started, or its node is DOWN: let the shadow (home-node stand-in) continue as an ordinary process.
    #[prost(bool, tag = "3")]
    pub release: bool,
    /// Where the task runs: kept for the next control daemon.
    #[prost(uint32, tag = "4")]
    pub node: u32,
}

/// The heartbeat configuration of `ssi-init`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HeartbeatConfig {
    /// `ip:port` of every node that watches this one.
    #[prost(string, repeated, tag = "1")]
    pub watchers: Vec<String>,
    /// Milliseconds between two heartbeats to one observer.
    #[prost(uint32, tag = "2")]
    pub interval_ms: u32,
    /// Spread the observers' heartbeats evenly over the interval instead of sending all at once.
    #[prost(bool, tag = "4")]
    pub by_turns: bool,
    /// The node id to put in each heartbeat; see `membership::heartbeat`.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

/// From a daemon to `ssi-init`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ToInit {
    /// The task concerned, if any.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// Echoed in the reply, for requests that have one (`Signal`, `Call`).
    #[prost(uint64, tag = "2")]
    pub request_id: u64,
    /// The request.
    #[prost(
        oneof = "Request",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 23, 24, 25, 120"
    )]
    pub request: Option<Request>,
}

/// A daemon's requests to `ssi-init`.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Request {
    /// The first message on every connection.
    #[prost(message, tag = "3")]
    Hello(Hello),
    /// Start `task`. A repeated request returns the task's current state.
    #[prost(message, boxed, tag = "4")]
    Spawn(Box<TaskSpec>),
    /// Deliver a signal; the reply is `InitReport::Errno`.
    #[prost(message, tag = "5")]
    Signal(Signal),
    /// Input for the task; bytes below the accepted offset are dropped. Acknowledged periodically by `InitReport::Accepted`.
    #[prost(message, tag = "6")]
    Input(Chunk),
    /// The client has this much output; it need not be kept.
    #[prost(message, tag = "7")]
    Acknowledge(StreamOffset),
    /// The pty's new size.
    #[prost(message, tag = "8")]
    Resize(WindowSize),
    /// Drop the task's record, because its client has the exit status or is gone. Kills the task if it still runs.
    #[prost(message, tag = "9")]
    Forget(()),
    /// Resend the task's unacknowledged output from this offset.
    #[prost(message, tag = "10")]
    Rewind(StreamOffset),
    /// Seize the process `pid` as the shadow (home-node stand-in) of `task` (no `change`), or let it mirror `change`.
    #[prost(message, tag = "11")]
    Shadow(ShadowUpdate),
    /// Sets the heartbeat targets and interval.
    #[prost(message, tag = "12")]
    Heartbeat(HeartbeatConfig),
    /// Saves the negotiated FUSE state for the next daemon.
    #[prost(bytes = "vec", tag = "13")]
    FuseState(Vec<u8>),
    /// Kill every process in the node view (the node's namespaces), then exit.
    #[prost(message, tag = "14")]
    Shutdown(()),
    /// Sign heartbeats with this cluster key (32 bytes) from now on.
    #[prost(bytes = "vec", tag = "15")]
    Key(Vec<u8>),
    /// Make this system call with its caller's credentials; the reply is `InitReport::Called`.
    #[prost(message, tag = "16")]
    Call(Call),
    /// An operation on placeholders (local holders of remote pids) or pidfds; some get `InitReport::Kin` or `InitReport::Errno` as a reply.
    #[prost(message, tag = "17")]
    Kin(PlaceholderRequest),
    /// Allocate new pids from this range; the reply is `InitReport::Pids`.
    #[prost(message, tag = "23")]
    Pids(PidInterval),
    /// The task has lost its home for good. A detached task continues without streams; any other is killed, and its exit
    /// reported. Also sent when the shadow (home-node stand-in) was killed: a task that survives that continues likewise, and is reported
    /// again (`InitReport::Task`).
    #[prost(message, tag = "24")]
    Orphan(OrphanReason),
    /// The node's lease expiry: CLOCK_BOOTTIME in nanoseconds. The latest message wins.
    #[prost(uint64, tag = "25")]
    Lease(u64),
    /// An encoded migration step; the reply is `InitReport::Migration`.
    #[prost(bytes = "bytes", tag = "120")]
    Migration(bytes::Bytes),
}

/// Consecutive pids: the node's home region, or a spare block.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PidInterval {
    /// The first pid.
    #[prost(uint32, tag = "1")]
    pub first: u32,
    /// One past the last pid.
    #[prost(uint32, tag = "2")]
    pub end: u32,
}

/// From `ssi-init` to a daemon.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FromInit {
    /// The task concerned, if any.
    #[prost(message, optional, tag = "1")]
    pub task: Option<TaskId>,
    /// The `request_id` that this replies to, or 0.
    #[prost(uint64, tag = "2")]
    pub request_id: u64,
    /// The report.
    #[prost(oneof = "InitReport", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 17, 18, 120, 121")]
    pub report: Option<InitReport>,
}

/// Replies and events from `ssi-init`.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum InitReport {
    /// The reply to `Hello`.
    #[prost(message, tag = "3")]
    Welcome(HelloReply),
    /// A task that was already here when the daemon connected.
    #[prost(message, tag = "4")]
    Task(TaskState),
    /// The task runs.
    #[prost(message, tag = "5")]
    Started(StartedTask),
    /// The task could not be started; it has no record.
    #[prost(message, tag = "6")]
    Failed(TaskFailure),
    /// Output of the task.
    #[prost(message, tag = "7")]
    Output(Chunk),
    /// The task's input was accepted up to this offset.
    #[prost(message, tag = "8")]
    Accepted(StreamOffset),
    /// The task stopped, continued or exited. An exit is resent to each new daemon until `Forget`. Output still in the pipes
    /// follows it; `Output.end` closes each stream.
    #[prost(message, tag = "9")]
    Changed(StatusChange),
    /// The reply to `Signal`, or to another request that failed: 0 or an errno.
    #[prost(uint32, tag = "10")]
    Errno(u32),
    /// Signals that the shadow (home-node stand-in) of `task` received, as a chunk of the `SIGNALS` stream, to be forwarded to the task.
    /// Acknowledged once the runner accepts them. Resent to a new daemon after it has requested the shadow.
    #[prost(message, tag = "11")]
    ShadowSignals(Chunk),
    /// The shadow (home-node stand-in) of `task` is gone (killed by SIGKILL, or it ended): `wait_status` of the shadow.
    #[prost(uint32, tag = "12")]
    ShadowGone(u32),
    /// The reply to `Call`.
    #[prost(message, tag = "13")]
    Called(CallResult),
    /// An event about placeholders (local holders of remote pids) or pidfds.
    #[prost(message, tag = "14")]
    Kin(PlaceholderReport),
    /// The range from which pids are allocated. Sent to a new control daemon, after `Request::Pids`, and whenever the range wraps
    /// around; the daemon then checks whether pids are running low.
    #[prost(message, tag = "17")]
    Pids(PidInterval),
    /// To a new control daemon: the local shadow (home-node stand-in) of `task`, and the task's node.
    #[prost(message, tag = "18")]
    Shadow(ShadowUpdate),
    /// The encoded reply to a step of a migration; to a new daemon, a migration that its predecessor left unfinished.
    #[prost(bytes = "bytes", tag = "120")]
    Migration(bytes::Bytes),
    /// The task has migrated to another node.
    #[prost(message, tag = "121")]
    Left(()),
}
