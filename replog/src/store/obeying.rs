//! Executes a core's disk operations on the store. All runtimes share this code.
//!
//! ```text
//!  core --Effect::Disk--> DiskOp --disk thread--> Store::obey --DiskOutcome--> an event, or a message to a member
//!                                                 Store::commit                (report Written only after this)
//! ```
//!
//! Invariant: operations run in the core's order, and none runs after the first error.

use super::{Disk, Store};
use crate::entry::SnapshotMeta;
use crate::error::Error;
use crate::ids::{Member, Ticket};
use crate::message::{Envelope, Message};
use crate::order::Order;
use bytes::Bytes;

/// The default size of a snapshot chunk, in bytes.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The outcome of a disk operation.
#[derive(Debug)]
pub enum Done {
    /// Nothing to report.
    Quietly,
    /// The write is durable after the next [`Store::commit`].
    Written(Ticket),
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
    pub fn obey(&mut self, order: Order, me: Member, chunk_bytes: usize) -> Result<Done, Error> {
        Ok(match order {
            Order::Write(write) => {
                self.write(&write);
                Done::Written(write.ticket)
            }
            Order::Install { ticket, meta } => {
                self.install(&meta)?;
                Done::Written(ticket)
            }
            Order::TakeChunk { meta, offset, bytes, size } => {
                self.take_chunk(&meta, offset, &bytes, size)?;
                Done::Quietly
            }
            Order::SendChunk { to, term, meta, offset, mark } => {
                match self.read_chunk(meta.stamp, offset, chunk_bytes)? {
                    Some((bytes, size)) => {
                        let body = Message::Chunk { meta, offset, bytes, size, mark };
                        Done::Chunk(Envelope { from: me, to, term, body })
                    }
                    None => Done::Quietly,
                }
            }
            Order::SaveSnapshot { meta, bytes } => match self.save_snapshot(&meta, &bytes) {
                Ok(()) => Done::SnapshotMade(meta),
                Err(error) => Done::SnapshotFailed(error),
            },
            Order::ReadSnapshot => Done::SnapshotRead(self.read_snapshot()?),
            Order::Trim(upto) => {
                self.trim(upto)?;
                Done::Quietly
            }
        })
    }
}
