//! The inputs and outputs of a [`Core`](crate::Core).

use crate::disk_op::DiskOp;
use crate::entry::{ClientRequestId, CommittedEntry, SnapshotMeta};
use crate::ids::{Index, LogId, Member, RequestId, Term, WriteId};
use crate::message::Envelope;
use crate::voters::Voters;
use bytes::Bytes;
use std::collections::BTreeSet;

/// A command proposed for the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The caller's id for the proposal.
    pub request: RequestId,
    /// The id for deduplication, if the command may be retried.
    pub origin: Option<ClientRequestId>,
    /// The encoded command.
    pub bytes: Bytes,
}

/// An input to the core.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time has passed: [`Core::next_deadline`](crate::Core::next_deadline) is due.
    Tick,
    /// A message from another member.
    Message(Envelope),
    /// Appends proposals to the log. A batch costs one write, and one message per follower.
    Propose(Vec<Proposal>),
    /// Requests a linearizable read; [`Effect::ReadReady`] completes it.
    Read(RequestId),
    /// Requests a reconfiguration. A new voter first catches up as a learner.
    ChangeVoters {
        /// The caller's id for the request.
        request: RequestId,
        /// The new voters.
        voters: BTreeSet<Member>,
        /// The new learners.
        learners: BTreeSet<Member>,
    },
    /// Transfers leadership to the given member, or to the most up-to-date voter.
    Transfer(Option<Member>),
    /// The connection to this member's leader closed, most likely because the leader's process exited. A quorum of members whose
    /// connections closed elects a successor at once. That is safe even if the leader is alive: see
    /// [`Core::reigns_early`](crate::Core::reigns_early).
    LeaderUnlinked,
    /// This write and all earlier ones are durable.
    Persisted(WriteId),
    /// The store has failed permanently, for the given reason.
    StoreFailed(String),
    /// The requested snapshot is durable.
    SnapshotMade(SnapshotMeta),
    /// The requested snapshot failed; the core retries later.
    SnapshotFailed,
}

/// Why a request was rejected, or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Only the leader accepts this request. Carries the leader, if known.
    #[error("this member is not the leader{}", .0.map_or(String::new(), |leader| format!("; {leader} does")))]
    NotLeader(Option<Member>),
    /// Too many requests are pending.
    #[error("too many uncommitted entries; retry later")]
    Busy,
    /// Leadership is being transferred.
    #[error("leadership is being transferred; retry with the next leader")]
    HandingOver,
    /// Leadership was lost before the entry committed, so the outcome is unknown. Retry with the same `ClientRequestId`.
    #[error("leadership was lost and the entry may or may not commit: resend it with the same origin")]
    Unknown,
    /// The request is invalid.
    #[error("{0}")]
    Invalid(&'static str),
    /// A reconfiguration is in progress, or this leader has committed nothing yet.
    #[error("the voters cannot be changed now: {0}")]
    ChangeUnderWay(&'static str),
    /// New voters did not catch up in time; they stay learners.
    #[error("new voters did not catch up with the log in time")]
    NotCaughtUp,
    /// This member has stopped.
    #[error("this member has stopped: {0}")]
    Halted(String),
}

/// An output of the core. Effects must be executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Queue this disk operation. Later effects need not wait for it.
    Disk(DiskOp),
    /// Send this message.
    Send(Envelope),
    /// Restore the state machine from the newest snapshot. Also emitted at start-up.
    Restore(SnapshotMeta),
    /// Apply these committed entries, in order.
    Commit(Vec<CommittedEntry>),
    /// Snapshot the state machine after all entries delivered so far, then report [`Event::SnapshotMade`] or
    /// [`Event::SnapshotFailed`].
    MakeSnapshot(SnapshotMeta),
    /// The proposal is in the leader's log. [`Effect::Commit`] delivers it once it commits.
    Accepted {
        /// The caller's request id.
        request: RequestId,
        /// The entry's term and index.
        stamp: LogId,
    },
    /// The request failed, or its outcome is unknown.
    Rejected {
        /// The caller's request id.
        request: RequestId,
        /// The reason.
        refusal: Refusal,
    },
    /// The state machine may be read now: everything committed before the request has been delivered.
    ReadReady {
        /// The caller's request id.
        request: RequestId,
        /// The read index: the commit index when the read started.
        index: Index,
    },
    /// The known leader or the term has changed.
    Leadership {
        /// The leader, if known.
        leader: Option<Member>,
        /// The current term.
        term: Term,
    },
    /// The configuration has changed, or is reported for the first time.
    Voters(Voters),
    /// This member has stopped permanently, for the given reason. Its votes and acknowledged entries remain on disk.
    Halted(String),
}
