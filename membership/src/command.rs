//! The commands in the cluster table's Raft log, and their outcomes.
//!
//! Invariant: a command names the incarnation that it concerns, so a late or duplicate command is harmless.

use crate::token::Ticket;
use crate::wire::{Node, Property, View};

#[doc(hidden)]
pub use crate::compat::command::*;

/// One entry of the log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// When the command was proposed, by the proposer's wall clock: milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// The operation; `None` if a later version wrote one that this version does not know.
    #[prost(
        oneof = "Operation",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 25, 28, 30, 31, 130"
    )]
    pub act: Option<Operation>,
}

/// An operation on the cluster table.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// Initializes an empty table with this view.
    #[prost(message, tag = "2")]
    Found(View),
    /// Adds a machine as a node, DOWN until it sends a hello. The row's id and incarnation are ignored.
    #[prost(message, tag = "3")]
    Join(Node),
    /// Marks a new incarnation UP, with this row, if the node's previous one has ended.
    #[prost(message, tag = "4")]
    Rise(Node),
    /// Marks these incarnations STALLED, because a daemon is absent.
    #[prost(message, tag = "5")]
    Stall(IncarnationList),
    /// Marks these STALLED incarnations UP again.
    #[prost(message, tag = "6")]
    Recover(IncarnationList),
    /// Marks these incarnations DOWN.
    #[prost(message, tag = "7")]
    Down(IncarnationList),
    /// Records the result of fencing an incarnation.
    #[prost(message, tag = "8")]
    Fenced(FenceReport),
    /// Ends an incarnation at its own request.
    #[prost(message, tag = "9")]
    Leave(NodeIncarnation),
    /// Removes the node with this id from the table.
    #[prost(uint32, tag = "10")]
    Remove(u32),
    /// Renames a node.
    #[prost(message, tag = "11")]
    Rename(Rename),
    /// Drains a node, or undrains it.
    #[prost(message, tag = "12")]
    Drain(Drain),
    /// Sets a property of a node.
    #[prost(message, tag = "13")]
    Describe(SetProperty),
    /// Sets the desired number of voters.
    #[prost(uint32, tag = "14")]
    WantVoters(u32),
    /// Records the current voters.
    #[prost(message, tag = "15")]
    Voters(VoterList),
    /// Records the node with this id as the master.
    #[prost(uint32, tag = "16")]
    Reign(u32),
    /// Records that `ssid` restarted in these incarnations.
    #[prost(message, tag = "17")]
    Run(DaemonRuns),
    /// Adds a join ticket. Its `used` list is ignored.
    #[prost(message, tag = "18")]
    Ticket(Ticket),
    /// Adds a machine as `Join` does, and spends one use of its ticket.
    #[prost(message, tag = "19")]
    Enter(TokenJoin),
    /// Revokes the ticket with this id.
    #[prost(bytes = "vec", tag = "28")]
    Revoke(Vec<u8>),
    /// Allocates a spare pid block to a live incarnation.
    #[prost(message, tag = "20")]
    TakePids(NodeIncarnation),
    /// Returns a live incarnation's spare pid block, in which no pid is in use.
    #[prost(message, tag = "21")]
    ReturnPids(ReturnPids),
    /// Permanently allocates a range of object ids to the node of a live incarnation.
    #[prost(message, tag = "22")]
    TakeObjects(NodeIncarnation),
    /// Sets the largest cluster size that uses direct mode.
    #[prost(uint32, tag = "25")]
    DirectMax(u32),
    /// Sets a user's cluster-wide process limit.
    #[prost(message, tag = "30")]
    LimitUser(SetUserLimit),
    /// Sets a live incarnation's share of a user's process limit.
    #[prost(message, tag = "31")]
    HoldShare(SetLimitShare),
    /// Sets the lease, the failure timeout and the I/O timeout.
    #[prost(message, tag = "130")]
    Timeouts(crate::Timeouts),
}

/// A user's cluster-wide process limit.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SetUserLimit {
    /// The user id.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The maximum number of processes; 0 for no limit.
    #[prost(uint32, tag = "2")]
    pub processes: u32,
}

/// A request to raise or lower a node's share of a user's process limit.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SetLimitShare {
    /// The requesting incarnation.
    #[prost(message, required, tag = "1")]
    pub life: NodeIncarnation,
    /// The user id.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The requested number of processes.
    #[prost(uint32, tag = "3")]
    pub processes: u32,
}

/// The return of a spare pid block.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReturnPids {
    /// The incarnation that holds the block.
    #[prost(message, required, tag = "1")]
    pub life: NodeIncarnation,
    /// The block number.
    #[prost(uint32, tag = "2")]
    pub block: u32,
}

/// A request to join with a token.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TokenJoin {
    /// The encoded row, exactly as `proof` covers it.
    #[prost(bytes = "vec", tag = "1")]
    pub row: Vec<u8>,
    /// The ticket id.
    #[prost(bytes = "vec", tag = "2")]
    pub ticket: Vec<u8>,
    /// The random id that the machine chose.
    #[prost(bytes = "vec", tag = "3")]
    pub machine: Vec<u8>,
    /// Proof of holding the token. A member checks it with the cluster key before the command is proposed.
    #[prost(bytes = "vec", tag = "4")]
    pub proof: Vec<u8>,
}

/// One run of a node's `ssid`, from a start to its exit.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct DaemonRun {
    /// The incarnation that the run belongs to.
    #[prost(message, required, tag = "1")]
    pub life: NodeIncarnation,
    /// The run's random id.
    #[prost(fixed64, tag = "2")]
    pub daemon: u64,
    /// The newest lock manager protocol version that this run supports; 0 is the first version.
    #[prost(uint32, tag = "3")]
    pub lock_version: u32,
}

/// A list of `ssid` runs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DaemonRuns {
    /// One run for each node whose `ssid` restarted.
    #[prost(message, repeated, tag = "1")]
    pub runs: Vec<DaemonRun>,
}

/// One incarnation of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct NodeIncarnation {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The incarnation number.
    #[prost(uint64, tag = "2")]
    pub life: u64,
}

/// Incarnations whose state changes together, and the reason.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IncarnationList {
    /// The affected incarnations.
    #[prost(message, repeated, tag = "1")]
    pub lives: Vec<NodeIncarnation>,
    /// The reason, for operators.
    #[prost(string, tag = "2")]
    pub why: String,
}

/// The result of a fencing attempt.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FenceReport {
    /// The DOWN incarnation.
    #[prost(message, optional, tag = "1")]
    pub life: Option<NodeIncarnation>,
    /// Fencing succeeded: the incarnation can no longer access shared resources.
    #[prost(bool, tag = "2")]
    pub done: bool,
    /// The agents' output.
    #[prost(string, tag = "3")]
    pub said: String,
    /// What fenced the node, or failed last: agent names, `watchdog` or `operator`.
    #[prost(string, tag = "4")]
    pub by: String,
    /// The exit status of the last agent; `None`: it was killed, was never started, or there was none.
    #[prost(int32, optional, tag = "5")]
    pub status: Option<i32>,
}

/// A new name for a node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rename {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The new name.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// A change of a node's drained flag.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Drain {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// True if no new work may be placed on the node.
    #[prost(bool, tag = "2")]
    pub drained: bool,
}

/// A change of a node's property.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetProperty {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The property. An empty value removes the key.
    #[prost(message, optional, tag = "2")]
    pub property: Option<Property>,
}

/// The current voters.
#[derive(Clone, PartialEq, prost::Message)]
pub struct VoterList {
    /// The voters' node ids, ascending.
    #[prost(uint32, repeated, tag = "1")]
    pub nodes: Vec<u32>,
}

/// The outcome of a command, identical on all members.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommandOutcome {
    /// The number of the resulting transition, or the current epoch if nothing changed.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The id of the node that joined, or that the command concerned; 0 if there is none.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// Why the command was refused; empty on success.
    #[prost(string, tag = "3")]
    pub refused: String,
    /// The allocated block number, range number or share; otherwise 0.
    #[prost(uint32, tag = "4")]
    pub granted: u32,
}

impl Operation {
    /// True if any node may request this operation. Only the master proposes the others.
    pub fn may_be_asked(&self) -> bool {
        matches!(
            self,
            Operation::Join(_)
                | Operation::Leave(_)
                | Operation::Remove(_)
                | Operation::Rename(_)
                | Operation::Drain(_)
                | Operation::Describe(_)
                | Operation::WantVoters(_)
                | Operation::DirectMax(_)
                | Operation::Timeouts(_)
                | Operation::Ticket(_)
                | Operation::Enter(_)
                | Operation::Revoke(_)
                | Operation::TakePids(_)
                | Operation::ReturnPids(_)
                | Operation::TakeObjects(_)
                | Operation::LimitUser(_)
                | Operation::HoldShare(_)
        )
    }
}
