//! Operations on a log's store.

use crate::entry::{DiskWrite, SnapshotMeta};
use crate::ids::{Index, Member, Term, WriteId};
use crate::message::AckContext;
use bytes::Bytes;

/// A disk operation. Operations must be executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum DiskOp {
    /// Make this durable, then report [`Event::Persisted`](crate::Event::Persisted). Later effects need not wait for it.
    Write(DiskWrite),
    /// Make the fully received snapshot the newest and empty the log, then report [`Event::Persisted`](crate::Event::Persisted).
    Install {
        /// The id to report on completion.
        ticket: WriteId,
        /// The snapshot to install.
        meta: SnapshotMeta,
    },
    /// Store a chunk of an incoming snapshot. Offset 0 starts a new snapshot.
    TakeChunk {
        /// The snapshot that the chunk belongs to.
        meta: SnapshotMeta,
        /// The chunk's byte offset.
        offset: u64,
        /// The chunk's data.
        bytes: Bytes,
        /// The snapshot's total size in bytes.
        size: u64,
    },
    /// Read a chunk of the newest snapshot and send it as [`Message::Chunk`](crate::Message::Chunk). Do nothing if that snapshot
    /// has been replaced.
    SendChunk {
        /// The receiver.
        to: Member,
        /// The leader's term.
        term: Term,
        /// The snapshot to read.
        meta: SnapshotMeta,
        /// The chunk's byte offset.
        offset: u64,
        /// Copied into the message.
        mark: AckContext,
    },
    /// Store the snapshot for [`Effect::MakeSnapshot`](crate::Effect::MakeSnapshot). Issued by the runtime, not the core.
    SaveSnapshot {
        /// The snapshot's position and configuration.
        meta: SnapshotMeta,
        /// The snapshot's data.
        bytes: Bytes,
    },
    /// Read the newest snapshot, for [`Effect::Restore`](crate::Effect::Restore). Issued by the runtime, not the core.
    ReadSnapshot,
    /// The store may drop the log up to this index, which a snapshot covers.
    Trim(Index),
}
