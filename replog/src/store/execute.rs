//! Executes a core's disk operations on the store. All runtimes share this code.
//!
//! ```text
//!  core --Effect::Disk--> DiskOp --disk thread--> Store::obey --DiskOutcome--> an event, or a message to a member
//!                                                 Store::commit                (report Written only after this)
//! ```
//!
//! Invariant: operations run in the core's order, and none runs after the first error.

use super::{Disk, Store};
use crate::disk_op::DiskOp;
use crate::entry::SnapshotMeta;
use crate::error::Error;
use crate::ids::{Member, WriteId};
use crate::message::{Envelope, Message};
use bytes::Bytes;

/// The default size of a snapshot chunk, in bytes.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The outcome of a disk operation.
#[derive(Debug)]
pub enum DiskOutcome {
    /// Nothing to report.
    Quietly,
    /// The write is durable after the next [`Store::commit`].
    Written(WriteId),
    /// A snapshot chunk to send.
    Chunk(Envelope),
    /// The snapshot was stored.
    SnapshotMade(SnapshotMeta),
    /// The snapshot could not be stored, as on a full disk. Harmless so far: the log only stays longer.
    SnapshotFailed(Error),
    /// The data of the newest snapshot.
    SnapshotRead(Bytes),
}

impl<D: Disk> Store<D> {
    /// Executes a disk operation for member `me`. Snapshot chunks have at most `chunk_bytes` bytes.
    ///
    /// # Errors
    /// The disk has failed, and the store must not be used again.
    pub fn obey(&mut self, op: DiskOp, me: Member, chunk_bytes: usize) -> Result<DiskOutcome, Error> {
        self.guarded(|store| store.execute(op, me, chunk_bytes))
    }

    fn execute(&mut self, op: DiskOp, me: Member, chunk_bytes: usize) -> Result<DiskOutcome, Error> {
        Ok(match op {
            DiskOp::Write(write) => {
                self.write(&write);
                DiskOutcome::Written(write.ticket)
            }
            DiskOp::Install { ticket, meta } => {
                self.install(&meta)?;
                DiskOutcome::Written(ticket)
            }
            DiskOp::TakeChunk { meta, offset, bytes, size } => {
                self.take_chunk(&meta, offset, &bytes, size)?;
                DiskOutcome::Quietly
            }
            DiskOp::SendChunk { to, term, meta, offset, mark } => {
                match self.read_chunk(meta.stamp, offset, chunk_bytes)? {
                    Some((bytes, size)) => {
                        let body = Message::Chunk { meta, offset, bytes, size, mark };
                        DiskOutcome::Chunk(Envelope { from: me, to, term, body })
                    }
                    None => DiskOutcome::Quietly,
                }
            }
            DiskOp::SaveSnapshot { meta, bytes } => match self.save_snapshot(&meta, &bytes) {
                Ok(()) => DiskOutcome::SnapshotMade(meta),
                Err(error) => DiskOutcome::SnapshotFailed(error),
            },
            DiskOp::ReadSnapshot => DiskOutcome::SnapshotRead(self.read_snapshot()?),
            DiskOp::Trim(upto) => {
                self.trim(upto)?;
                DiskOutcome::Quietly
            }
        })
    }
}
