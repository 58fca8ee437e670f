//! Opening a store: replays the segments from oldest to newest.
//!
//! Invariant: every write that was reported durable is recovered, or opening fails and names the corrupt position. The recovered
//! state is durable, also if the last process was killed before its sync, or that sync failed.

use super::checksum::crc32c;
use super::disk::Disk;
use super::frame::{Record, frame_at, later_frame, records};
use super::snapshot::{self, SnapshotFile};
use super::{IDENTITY, Segment, Store, failed};
use crate::entry::{Entry, HardState, RecoveredState, SnapshotMeta};
use crate::error::Error;
use crate::ids::{DiskId, Index, LogId};
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::ops::Range;

/// Bytes before the first frame of a segment.
const SEGMENT_HEADER_BYTES: usize = 36;
const SEGMENT_MAGIC: [u8; 8] = *b"SSIRLOG1";
const IDENTITY_MAGIC: [u8; 8] = *b"SSIRLID1";

/// Encodes the identity file.
pub(super) fn identity_file(disk: DiskId) -> Vec<u8> {
    let mut bytes = Vec::from(IDENTITY_MAGIC);
    bytes.extend_from_slice(&disk.0.to_le_bytes());
    let sum = crc32c(&bytes);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes
}

fn identity_of(bytes: &[u8]) -> Option<DiskId> {
    let (content, mut sum) = bytes.split_at_checked(24)?;
    let whole = bytes.len() == 28 && content[..8] == IDENTITY_MAGIC && crc32c(content) == sum.get_u32_le();
    whole.then(|| DiskId((&content[8..]).get_u128_le()))
}

/// Encodes a segment's header.
pub(super) fn segment_header(disk: DiskId, number: u64) -> Vec<u8> {
    let mut bytes = Vec::from(SEGMENT_MAGIC);
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&disk.0.to_le_bytes());
    let sum = crc32c(&bytes);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes
}

/// The state rebuilt from the frames read so far.
#[derive(Default)]
struct ReplayState {
    hard: HardState,
    entries: Vec<Entry>,
    next: Option<Index>,
    frame: Option<u64>,
}

impl ReplayState {
    fn take(&mut self, record: Record) -> Result<Index, String> {
        match record {
            Record::Hard(hard) => self.hard = hard,
            Record::Truncate(from) => {
                let kept = self.entries.partition_point(|entry| entry.stamp.index < from);
                self.entries.truncate(kept);
                self.next = Some(from);
            }
            Record::Reset(stamp) => {
                self.entries.clear();
                self.next = Some(stamp.index.next());
            }
            Record::Entry(entry) => {
                let index = entry.stamp.index;
                if self.next.is_some_and(|next| next != index) {
                    return Err(format!(
                        "entry {index} follows entry {}",
                        self.next.unwrap_or_default().before()
                    ));
                }
                self.next = Some(index.next());
                self.entries.push(entry);
                return Ok(index);
            }
        }
        Ok(Index(0))
    }
}

impl<D: Disk> Store<D> {
    /// Opens a store made by [`Store::create`], truncating a torn final write.
    ///
    /// # Errors
    /// [`Error::NoStore`]; [`Error::Damaged`] if durable data is missing or corrupt; [`Error::Disk`].
    pub fn open(mut disk: D) -> Result<(Store<D>, RecoveredState), Error> {
        let mut names = disk.list().map_err(|source| failed("list", "the directory", source))?;
        names.sort_unstable();
        if !names.iter().any(|name| name == IDENTITY) {
            return Err(Error::NoStore);
        }
        let bytes = disk.read(IDENTITY).map_err(|source| failed("read", IDENTITY, source))?;
        let id = identity_of(&bytes).ok_or_else(|| damaged(IDENTITY, 0, "no identity"))?;
        // Sync the directory first: older files must not be removed in favour of a snapshot or segment that a crash could still lose.
        disk.sync_dir().map_err(|source| failed("sync", "the directory", source))?;
        let snapshot = newest_snapshot(&mut disk, &names)?;
        let mut replay = ReplayState::default();
        let (segments, length) = read_segments(&mut disk, &names, id, &mut replay)?;
        let (frame, was_empty) = (replay.frame.map_or(1, |last| last + 1), replay.entries.is_empty());
        let (entries, fits) = entries_after_snapshot(&snapshot.meta, replay.entries, segments.front())?;
        // An empty log that ends at the snapshot needs no `Reset` record. Opening then appends nothing, and works on a full disk too.
        let fits =
            fits || was_empty && replay.next.is_none_or(|next| next == snapshot.meta.stamp.index.next());
        let hard = replay.hard;
        let recovered = RecoveredState { hard, snapshot: snapshot.meta.clone(), entries };
        let mut store = Store {
            disk,
            id,
            segments,
            length,
            frame,
            body: Vec::new(),
            body_last: Index(0),
            unsynced: false,
            hard,
            snapshot,
            incoming: None,
            broken: None,
        };
        if !fits {
            store.put(&Record::Reset(recovered.snapshot.stamp));
            store.commit()?;
        }
        Ok((store, recovered))
    }
}

fn damaged(file: &str, at: u64, why: impl Into<String>) -> Error {
    Error::Damaged { file: file.to_owned(), at, why: why.into() }
}

/// Finds the newest snapshot, and removes older and partial ones.
fn newest_snapshot<D: Disk>(disk: &mut D, names: &[String]) -> Result<SnapshotFile, Error> {
    let newest = names.iter().rfind(|name| snapshot::index_of(name).is_some());
    let Some(newest) = newest else { return Err(damaged("snapshot", 0, "there is none")) };
    let bytes = disk.read(newest).map_err(|source| failed("read", newest, source))?;
    let file = snapshot::check(&bytes).map_err(|(at, why)| damaged(newest, at, why))?;
    if file.name() != *newest {
        return Err(damaged(newest, 24, format!("it is the snapshot up to entry {}", file.meta.stamp.index)));
    }
    let old = names.iter().filter(|name| *name != newest && snapshot::index_of(name).is_some());
    for name in old.chain(names.iter().filter(|name| super::TEMPORARY.contains(&name.as_str()))) {
        disk.remove(name).map_err(|source| failed("remove", name, source))?;
    }
    Ok(file)
}

/// Replays all segments. Returns them and the length of the last.
fn read_segments<D: Disk>(
    disk: &mut D,
    names: &[String],
    id: DiskId,
    replay: &mut ReplayState,
) -> Result<(VecDeque<Segment>, u64), Error> {
    let numbers: Vec<u64> = names.iter().filter_map(|name| Segment::number_of(name)).collect();
    let mut segments = VecDeque::new();
    let mut length = 0;
    for (position, &number) in numbers.iter().enumerate() {
        let name = Segment::name_of(number);
        if position > 0 && numbers[position - 1] + 1 != number {
            return Err(damaged(&name, 0, "the segment before it is missing"));
        }
        let is_last = position + 1 == numbers.len();
        let bytes = disk.read(&name).map_err(|source| failed("read", &name, source))?;
        let segment = Segment { number, last: Index(0) };
        if bytes.get(..SEGMENT_HEADER_BYTES) != Some(&segment_header(id, number)[..]) {
            if !is_last || bytes.len() > SEGMENT_HEADER_BYTES {
                return Err(damaged(&name, 0, "its header is wrong, or of another disk"));
            }
            // A crash interrupted the creation of this segment.
            length = super::begin_segment(disk, id, number)?;
            segments.push_back(segment);
            continue;
        }
        let (segment, Range { start, end }) = read_frames(id, segment, &bytes, is_last, replay)?;
        if end < bytes.len() {
            disk.truncate(&name, end as u64).map_err(|source| failed("cut off", &name, source))?;
        }
        if is_last {
            // After a failed sync Linux keeps the pages in its cache and marks them clean, so a sync alone would skip them.
            let written = disk.overwrite(&name, start as u64, &bytes[start..end]);
            written.and_then(|()| disk.sync(&name)).map_err(|source| failed("sync", &name, source))?;
        }
        length = end as u64;
        segments.push_back(segment);
    }
    if segments.is_empty() {
        return Err(damaged("log", 0, "there is no segment"));
    }
    Ok((segments, length))
}

/// Replays one segment. Also returns the range of its last valid frame, or of the header if there is none.
fn read_frames(
    id: DiskId,
    mut segment: Segment,
    bytes: &Bytes,
    is_last: bool,
    replay: &mut ReplayState,
) -> Result<(Segment, Range<usize>), Error> {
    let name = Segment::name_of(segment.number);
    let (mut last_at, mut at) = (0, SEGMENT_HEADER_BYTES);
    while at < bytes.len() {
        let Some((number, body, end)) = frame_at(id, bytes, at) else {
            let later = later_frame(id, bytes, at, replay.frame.unwrap_or(0));
            if let Some(later) = later {
                return Err(damaged(&name, at as u64, format!("a whole frame follows at byte {later}")));
            }
            if !is_last {
                return Err(damaged(&name, at as u64, "a frame is broken, and there is a later segment"));
            }
            break;
        };
        if replay.frame.is_some_and(|last| last + 1 != number) {
            return Err(damaged(
                &name,
                at as u64,
                format!("frame {number} does not follow the one before it"),
            ));
        }
        replay.frame = Some(number);
        for record in records(body).map_err(|error| damaged(&name, at as u64, error.to_string()))? {
            let index = replay.take(record).map_err(|why| damaged(&name, at as u64, why))?;
            segment.last = segment.last.max(index);
        }
        (last_at, at) = (at, end);
    }
    Ok((segment, last_at..at))
}

/// Returns the entries that follow the snapshot, and whether the log on disk can continue from them.
fn entries_after_snapshot(
    meta: &SnapshotMeta,
    mut entries: Vec<Entry>,
    first: Option<&Segment>,
) -> Result<(Vec<Entry>, bool), Error> {
    let LogId { index, .. } = meta.stamp;
    let (Some(begin), Some(end)) = (entries.first(), entries.last()) else {
        return Ok((entries, false));
    };
    if begin.stamp.index > index.next() {
        let name = first.map_or(String::new(), |first| Segment::name_of(first.number));
        return Err(damaged(
            &name,
            0,
            format!("the entries between {index} and {} are missing", begin.stamp.index),
        ));
    }
    // A crash may fall between installing a snapshot and emptying the log.
    let known = entries.iter().find(|entry| entry.stamp.index == index);
    if end.stamp.index < index || known.is_some_and(|entry| entry.stamp != meta.stamp) {
        return Ok((Vec::new(), false));
    }
    entries.retain(|entry| entry.stamp.index > index);
    Ok((entries, true))
}
