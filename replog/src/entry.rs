//! Log entries, and the other state that a store persists.

use crate::ids::{Index, LogId, Member, RequestId, Term, WriteId};
use crate::voters::Voters;
use bytes::Bytes;

/// Identifies a client's request, to distinguish a retry from a new request: see [`Sessions`](crate::Sessions).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ClientRequestId {
    /// The client's session id; never reused.
    pub session: u64,
    /// The slot within the session. A slot has one outstanding request at a time.
    pub slot: u32,
    /// Increases with each new request in the slot; a retry keeps it.
    pub sequence: u64,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// The no-op that a new leader appends first, so that earlier entries can commit.
    Blank,
    /// A command for the state machine.
    Command {
        /// The id for deduplication; `None` if the command is never retried.
        origin: Option<ClientRequestId>,
        /// The encoded command.
        bytes: Bytes,
    },
    /// A new configuration, effective from this entry.
    Voters(Voters),
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The entry's term and index.
    pub stamp: LogId,
    /// The entry's content.
    pub payload: Payload,
}

impl Entry {
    /// The approximate size in bytes, in a message, in memory and on disk.
    pub fn weight(&self) -> usize {
        const FRAME_BYTES: usize = 48;
        const MEMBER_BYTES: usize = 24;
        FRAME_BYTES
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Command { bytes, .. } => bytes.len(),
                Payload::Voters(voters) => {
                    (voters.voters.len() + voters.outgoing.len() + voters.learners.len()) * MEMBER_BYTES
                }
            }
    }
}

/// A committed entry, as delivered to the state machine.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedEntry {
    /// The log entry.
    pub entry: Entry,
    /// The request that proposed it, if it was proposed on this member in the current term.
    pub request: Option<RequestId>,
}

/// Raft's persistent state. It is durable before any message that depends on it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The candidate voted for in that term.
    pub vote: Option<Member>,
    /// A lower bound of the commit index.
    pub commit: Index,
}

/// The log position and configuration of a snapshot.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub stamp: LogId,
    /// The configuration at that entry.
    pub voters: Voters,
}

/// One disk write. No part becomes durable before earlier writes. The parts are stored in the order hard state, truncation,
/// entries; a crash may lose a suffix of them.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct DiskWrite {
    /// The id that [`Event::Persisted`](crate::Event::Persisted) reports on completion.
    pub ticket: WriteId,
    /// The hard state, if it changed.
    pub hard: Option<HardState>,
    /// Entries from this index on are removed first.
    pub truncate: Option<Index>,
    /// The entries to append.
    pub entries: Vec<Entry>,
}

/// The state read from a store when it is opened.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct RecoveredState {
    /// The term, vote and commit index.
    pub hard: HardState,
    /// The newest snapshot. A new log has index 0 and, on a founding member, the initial voters.
    pub snapshot: SnapshotMeta,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}
