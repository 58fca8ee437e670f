//! Raft messages. `wire.rs` encodes them.
//!
//! Invariant: a reply echoes its request (`sent`, `round`, `prev`), so a late or duplicate reply is harmless.

use crate::entry::{Entry, SnapshotMeta};
use crate::ids::{Index, LogId, Member, Term};
use base::Time;
use bytes::Bytes;

/// A message with its sender, receiver and term.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// The sender.
    pub from: Member,
    /// The receiver. A different member on the same node (after a disk wipe) must ignore the message.
    pub to: Member,
    /// The sender's term; in a PreVote, the term that it would campaign in.
    pub term: Term,
    /// The message itself.
    pub body: Message,
}

/// The send time and read round of a leader's message, which the reply echoes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct AckContext {
    /// The send time, on the leader's clock.
    pub sent: Time,
    /// The latest ReadIndex round started by then.
    pub round: u64,
}

/// A Raft request or reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// RequestVote.
    Canvass {
        /// PreVote: only checks whether the candidate could win, and changes no term or vote.
        trial: bool,
        /// The candidate's last log entry.
        last: LogId,
        /// The leader requested this election, so its recent messages are no reason to refuse.
        handover: bool,
        /// The candidate's connection to its leader closed. A voter whose connection also closed may vote at once.
        early: bool,
    },
    /// The reply to RequestVote.
    Vote {
        /// The reply is to a PreVote.
        trial: bool,
        /// Whether the vote is granted.
        granted: bool,
    },
    /// AppendEntries; a heartbeat if it has no entries.
    Append {
        /// The entry before the first of `entries`.
        prev: LogId,
        /// The entries to append.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
        /// Echoed in the reply.
        mark: AckContext,
    },
    /// The reply to a successful AppendEntries.
    Appended {
        /// The follower's log is durable and matches the leader's up to this index.
        matched: Index,
        /// Echoed from the newest message that the follower has received.
        mark: AckContext,
    },
    /// The reply to an AppendEntries whose `prev` does not match the follower's log.
    Mismatch {
        /// The `prev` index of the rejected message.
        prev: Index,
        /// The latest entry at which the two logs may match.
        hint: LogId,
        /// Echoed from the rejected message.
        mark: AckContext,
    },
    /// InstallSnapshot: one chunk of a snapshot.
    Chunk {
        /// The snapshot that the chunk belongs to.
        meta: SnapshotMeta,
        /// The chunk's byte offset in the snapshot.
        offset: u64,
        /// The chunk's data.
        bytes: Bytes,
        /// The snapshot's total size in bytes.
        size: u64,
        /// Echoed in the reply.
        mark: AckContext,
    },
    /// The reply to InstallSnapshot, which requests the next chunk.
    ChunkTaken {
        /// The last entry of the snapshot.
        stamp: LogId,
        /// The byte offset of the next chunk.
        offset: u64,
        /// Echoed from the chunk.
        mark: AckContext,
    },
    /// TimeoutNow: the leader transfers leadership, and the receiver campaigns at once.
    TakeOver,
}
