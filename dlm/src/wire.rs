//! The wire format between nodes. A batch holds many messages, each a short record that ends with its resource name. Integers are
//! little-endian.
//!
//! ```text
//!  batch
//!  0         1      2       4       8             16           24    32       40    48
//!  | version | kind | flags | count | incarnation | receiver's | era | number | ack | records ...      kind 0; flag 1: ack at once
//!
//!  record (records.rs): | kind | flags | mode | name length | lockspace (u32) | ... by kind ... | name |
//! ```
//!
//! During a rolling upgrade, a sender uses the newest version that both ends support (`common_version`), according to the
//! membership view.
//!
//! Invariant: decoded values are within their limits, and names are made only by [`crate::Name::new`]. Anything else is an
//! [`Error::Wire`], whatever its sender. Allocation is bounded by the size of the input.

mod bulk;
mod deadlock;
mod reader;
mod records;
#[cfg(test)]
mod tests;
mod writer;

use crate::error::Error;
use crate::message::Message;
use base::limits::HEAD_BYTES_MAX;
use base::{Epoch, Incarnation};
use bytes::Bytes;
use reader::Reader;
use std::ops::RangeInclusive;

#[doc(hidden)]
pub use crate::compat::wire::*;

/// The oldest and newest supported batch versions, after a marker by which a test finds and patches them in the binary to fake a
/// future version. Changing or adding a record must raise the newest (`tests.rs` checks that) and keep reading and writing the
/// older versions unchanged. Drop the oldest when upgrades from it are no longer supported.
static VERSION_MARKER: [u8; 27] = *b"versions of ssi's locks: \x02\x02";
/// The first byte of a query for a listing, wait-for edges or a purge. Replies are protobuf messages, independent of the batch
/// version.
pub const QUERY_MARKER: u8 = 1;
/// Bytes before the first record.
pub const HEADER_BYTES: usize = 48;
/// A batch is closed once it reaches this size. A single record may be larger, up to the fabric's size limit for a request's inline part (its head).
pub const BATCH_BYTES: usize = 64 << 10;
/// Maximum records per batch.
pub const RECORDS_MAX: u32 = 65_536;

const KIND_BATCH: u8 = 0;
const ACK_NOW: u16 = 1;

/// The batch versions that this node supports.
pub fn versions() -> RangeInclusive<u8> {
    let [.., oldest, newest] = *std::hint::black_box(&VERSION_MARKER);
    oldest..=newest
}

/// The version to use with a peer whose newest is `newest`; 0 means that it has not announced one.
pub fn common_version(newest: u8) -> u8 {
    newest.clamp(*versions().start(), *versions().end())
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The format version of the records.
    pub version: u8,
    /// The sender's incarnation.
    pub life: Incarnation,
    /// The receiver's incarnation.
    pub to: Incarnation,
    /// The membership era in which its messages were sent.
    pub era: Epoch,
    /// The sequence number between these two incarnations, from 1; 0 for a bare acknowledgement.
    pub number: u64,
    /// Acknowledges all batches in the other direction up to this number.
    pub ack: u64,
    /// The sender's window is full, so acknowledge immediately.
    pub is_urgent: bool,
}

impl Header {
    /// Writes the header, for `count` records, into the first [`HEADER_BYTES`] of a batch.
    pub fn write(&self, count: u32, batch: &mut [u8]) {
        let flags = if self.is_urgent { ACK_NOW } else { 0 };
        let numbers = [self.life.0, self.to.0, self.era.0, self.number, self.ack];
        let Some(place) = batch.first_chunk_mut::<HEADER_BYTES>() else { return };
        place[..2].copy_from_slice(&[self.version, KIND_BATCH]);
        place[2..4].copy_from_slice(&flags.to_le_bytes());
        place[4..8].copy_from_slice(&count.to_le_bytes());
        for (place, number) in place[8..].as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            *place = number.to_le_bytes();
        }
    }

    /// Encodes a batch without messages.
    pub fn alone(&self) -> Bytes {
        let mut batch = [0; HEADER_BYTES];
        self.write(0, &mut batch);
        Bytes::copy_from_slice(&batch)
    }
}

/// Adds a message to the records of a batch.
pub fn put(message: &Message, out: &mut Vec<u8>) {
    records::put(message, out);
}

/// The header of a batch, and how many records follow it.
///
/// # Errors
/// [`Error::Wire`].
pub fn header(bytes: &[u8]) -> Result<(Header, u32), Error> {
    if bytes.len() > HEAD_BYTES_MAX {
        return Err(Error::Wire("batch exceeds the message size limit"));
    }
    let mut reader = Reader::new(bytes);
    let (version, known) = (reader.u8()?, versions());
    if !known.contains(&version) {
        return Err(Error::Version { spoken: version, known });
    }
    if reader.u8()? != KIND_BATCH {
        return Err(Error::Wire("an unknown kind of message"));
    }
    let (flags, count) = (reader.u16()?, reader.u32()?);
    let [incarnation, to, era, number, ack] =
        [reader.u64()?, reader.u64()?, reader.u64()?, reader.u64()?, reader.u64()?];
    if flags & !ACK_NOW != 0 {
        return Err(Error::Wire("unknown flags"));
    }
    if count > RECORDS_MAX || (number == 0) != (count == 0) {
        return Err(Error::Wire("wrong record count in a batch"));
    }
    let header = Header {
        version,
        life: Incarnation(incarnation),
        to: Incarnation(to),
        era: Epoch(era),
        number,
        ack,
        is_urgent: flags & ACK_NOW != 0,
    };
    Ok((header, count))
}

/// Decodes exactly one record.
///
/// # Errors
/// [`Error::Wire`].
pub fn message(bytes: &[u8]) -> Result<Message, Error> {
    let mut reader = Reader::new(bytes);
    let message = records::take(&mut reader)?;
    if reader.is_empty() { Ok(message) } else { Err(Error::Wire("bytes are left after the record")) }
}

/// Decodes the messages of a batch, in order.
///
/// # Errors
/// [`Error::Wire`]; the whole batch is rejected.
pub fn messages(bytes: &Bytes) -> Result<Vec<Message>, Error> {
    let (_, count) = header(bytes)?;
    let mut reader = Reader::new(bytes.get(HEADER_BYTES..).unwrap_or_default());
    // A record takes at least 8 bytes.
    let mut messages = Vec::with_capacity((count as usize).min(bytes.len() / 8));
    for _ in 0..count {
        messages.push(records::take(&mut reader)?);
    }
    if !reader.is_empty() {
        return Err(Error::Wire("bytes are left after the last record"));
    }
    Ok(messages)
}
