//! Frames: the atomic unit that one group commit appends to a segment. docs/design/raft.md has the layout.
//!
//! Invariant: a frame is written only after the previous one is durable. So a bad frame followed by a valid one is corruption,
//! and a bad final frame is a torn write.

use super::checksum::{crc32c, crc32c_append};
use crate::entry::{Entry, HardState};
use crate::error::Error;
use crate::ids::{DiskId, Index, LogId, Term};
use crate::wire;
use bytes::{Buf, Bytes};

/// Bytes before a frame's body.
pub const HEADER_BYTES: usize = 20;
const MAGIC: [u8; 4] = *b"RLFR";
const RECORD_HEADER_BYTES: usize = 5;

/// One record in a frame's body.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// The new hard state.
    Hard(HardState),
    /// Removes the entries from this index on.
    Truncate(Index),
    /// The next entry.
    Entry(Entry),
    /// Empties the log, which continues after this id.
    Reset(LogId),
}

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::Hard(_) => 1,
            Record::Truncate(_) => 2,
            Record::Entry(_) => 3,
            Record::Reset(_) => 4,
        }
    }
}

/// Adds a record to a body.
pub fn put_record(record: &Record, body: &mut Vec<u8>) {
    body.push(record.kind());
    let length_at = body.len();
    body.extend_from_slice(&[0; 4]);
    match record {
        Record::Hard(hard) => body.extend_from_slice(&wire::encode_hard(hard)),
        Record::Truncate(from) => body.extend_from_slice(&from.0.to_le_bytes()),
        Record::Entry(entry) => wire::encode_entry(entry, body),
        Record::Reset(stamp) => {
            body.extend_from_slice(&stamp.term.0.to_le_bytes());
            body.extend_from_slice(&stamp.index.0.to_le_bytes());
        }
    }
    let length = u32::try_from(body.len() - length_at - 4).expect("a proposal is far smaller than 4 GiB");
    body[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes the records of a frame's body.
///
/// # Errors
/// [`Error::Malformed`] if the body is invalid despite its correct checksum.
pub fn records(mut body: Bytes) -> Result<Vec<Record>, Error> {
    let mut found = Vec::new();
    while !body.is_empty() {
        if body.len() < RECORD_HEADER_BYTES {
            return Err(Error::Malformed("truncated record".into()));
        }
        let kind = body.get_u8();
        let length = usize::try_from(body.get_u32_le()).unwrap_or(usize::MAX);
        if body.len() < length {
            return Err(Error::Malformed("a record is longer than its frame".into()));
        }
        found.push(record(kind, body.split_to(length))?);
    }
    Ok(found)
}

fn record(kind: u8, mut bytes: Bytes) -> Result<Record, Error> {
    match (kind, bytes.len()) {
        (1, _) => Ok(Record::Hard(wire::decode_hard(bytes)?)),
        (2, 8) => Ok(Record::Truncate(Index(bytes.get_u64_le()))),
        (3, _) => Ok(Record::Entry(wire::decode_entry(bytes)?)),
        (4, 16) => {
            let term = Term(bytes.get_u64_le());
            Ok(Record::Reset(LogId { term, index: Index(bytes.get_u64_le()) }))
        }
        (kind, length) => Err(Error::Malformed(format!("a record of kind {kind} with {length} bytes"))),
    }
}

/// Wraps a body in a frame. The checksum covers the disk id, so that neither another disk's bytes nor a log file stored as
/// payload can pass as a frame.
pub fn frame(disk: DiskId, number: u64, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("a batch is far smaller than 4 GiB");
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    let sum = checksum(disk, &bytes, body);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

fn checksum(disk: DiskId, header: &[u8], body: &[u8]) -> u32 {
    let sum = crc32c(&disk.0.to_le_bytes());
    crc32c_append(crc32c_append(sum, header), body)
}

/// Returns the number, body and end of the frame at `at`, or `None` if no valid frame starts there.
pub fn frame_at(disk: DiskId, bytes: &Bytes, at: usize) -> Option<(u64, Bytes, usize)> {
    let header = bytes.get(at..at.checked_add(HEADER_BYTES)?)?;
    if header[..4] != MAGIC {
        return None;
    }
    let mut fields = &header[4..];
    let length = usize::try_from(fields.get_u32_le()).ok()?;
    let number = fields.get_u64_le();
    let sum = fields.get_u32_le();
    let (start, end) = (at + HEADER_BYTES, (at + HEADER_BYTES).checked_add(length)?);
    let body = bytes.get(start..end)?;
    (checksum(disk, &header[..16], body) == sum).then(|| (number, bytes.slice(start..end), end))
}

/// Finds a valid frame after offset `at` whose number exceeds `number`.
pub fn later_frame(disk: DiskId, bytes: &Bytes, at: usize, number: u64) -> Option<usize> {
    let starts = memchr_magic(bytes, at + 1);
    starts.into_iter().find(|&start| frame_at(disk, bytes, start).is_some_and(|(found, ..)| found > number))
}

fn memchr_magic(bytes: &Bytes, from: usize) -> Vec<usize> {
    let rest = bytes.get(from..).unwrap_or(&[]);
    rest.windows(MAGIC.len())
        .enumerate()
        .filter(|(_, four)| *four == MAGIC)
        .map(|(at, _)| from + at)
        .collect()
}
