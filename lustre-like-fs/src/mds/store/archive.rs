//! The entries that a member has applied lately, from which others catch up. All functions block.
//!
//! A segment is named by the index before its first entry, and holds frames of length, CRC-32C and [`ArchivedEntry`].
//! Nothing is synced, and segments may overlap or leave gaps: each entry names its predecessor, so a reader notices.

use crate::host::space;
use crate::rpc::ArchivedEntry;
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

pub const DIRECTORY: &str = "archive";
const BYTES_MAX: u64 = 4 << 30;
/// The archive takes at most this part of its disk.
const DISK_DIVISOR: u64 = 64;
/// A segment is sent as one reply.
const SEGMENT_BYTES_MAX: u64 = 1 << 20;

pub struct Archive {
    directory: PathBuf,
    limit: u64,
    state: Mutex<Segments>,
}

#[derive(Default)]
struct Segments {
    lengths: BTreeMap<u64, u64>,
    bytes: u64,
    /// The segment that is being written, and the index of its last entry.
    open: Option<(u64, File, u64)>,
    is_paused: bool,
}

impl Archive {
    /// Opens the archive of this generation in a member's directory, and deletes those of others.
    pub fn open(member: &Path, generation: u64) -> Archive {
        let total = space::of(member).map_or(0, |disk| disk.total);
        let limit = if total == 0 { BYTES_MAX } else { BYTES_MAX.min(total / DISK_DIVISOR) };
        Archive::with_limit(member, generation, limit)
    }

    pub fn with_limit(member: &Path, generation: u64, limit: u64) -> Archive {
        let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
        let top = member.join(DIRECTORY);
        let directory = top.join(generation.to_string());
        for other in entries(&top).filter(|entry| entry.path() != directory) {
            let _ = fs::remove_dir_all(other.path());
        }
        let lengths: BTreeMap<u64, u64> = entries(&directory)
            .filter_map(|file| Some((file.file_name().to_str()?.parse().ok()?, file.metadata().ok()?.len())))
            .collect();
        let state = Segments { bytes: lengths.values().sum(), lengths, ..Segments::default() };
        Archive { directory, limit, state: Mutex::new(state) }
    }

    fn path(&self, segment: u64) -> PathBuf {
        self.directory.join(segment.to_string())
    }

    /// A failure empties the archive, which only costs other members a full copy.
    pub fn append(&self, entry: &ArchivedEntry) {
        let mut state = self.state.lock();
        if !state.is_paused && self.write(&mut state, entry).is_err() {
            self.shrink(&mut state, 0);
        }
    }

    fn write(&self, state: &mut Segments, entry: &ArchivedEntry) -> io::Result<()> {
        let segment_bytes = SEGMENT_BYTES_MAX.min(self.limit / 4);
        let goes_on = |(segment, _, last): &(u64, File, u64)| {
            *last == entry.prior_index
                && state.lengths.get(segment).is_some_and(|bytes| *bytes < segment_bytes)
        };
        let (segment, mut file) = match state.open.take().filter(goes_on) {
            Some((segment, file, _)) => (segment, file),
            None => {
                self.shrink(state, self.limit - segment_bytes);
                fs::create_dir_all(&self.directory)?;
                state.bytes -= state.lengths.insert(entry.prior_index, 0).unwrap_or(0);
                (entry.prior_index, File::create(self.path(entry.prior_index))?)
            }
        };
        let body = entry.encode_to_vec();
        let head = [body.len() as u32, crc_fast::crc32_iscsi(&body)].map(u32::to_le_bytes);
        let frame = [head.as_flattened(), &body].concat();
        *state.lengths.entry(segment).or_default() += frame.len() as u64;
        state.bytes += frame.len() as u64;
        file.write_all(&frame)?;
        state.open = Some((segment, file, entry.index));
        Ok(())
    }

    fn shrink(&self, state: &mut Segments, bytes: u64) {
        state.open = None;
        while state.bytes > bytes
            && let Some((segment, length)) = state.lengths.pop_first()
        {
            let _ = fs::remove_file(self.path(segment));
            state.bytes -= length;
        }
    }

    pub fn clear(&self) {
        self.shrink(&mut self.state.lock(), 0);
    }

    /// A paused archive is empty, and leaves its space to the database.
    pub fn set_paused(&self, is_paused: bool) {
        self.state.lock().is_paused = is_paused;
        if is_paused {
            self.clear();
        }
    }

    /// The entries from the one after `index` to the end of its segment; none if that entry is missing.
    pub fn after(&self, index: u64) -> Vec<ArchivedEntry> {
        let segment = self.state.lock().lengths.range(..=index).next_back().map(|(segment, _)| *segment);
        let mut frames = Bytes::from(segment.and_then(|at| fs::read(self.path(at)).ok()).unwrap_or_default());
        std::iter::from_fn(|| next_frame(&mut frames))
            .skip_while(|entry| entry.prior_index != index)
            .collect()
    }
}

fn next_frame(frames: &mut Bytes) -> Option<ArchivedEntry> {
    let (length, checksum) = (frames.try_get_u32_le().ok()? as usize, frames.try_get_u32_le().ok()?);
    let body = (1..=frames.len()).contains(&length).then(|| frames.split_to(length))?;
    (crc_fast::crc32_iscsi(&body) == checksum).then(|| ArchivedEntry::decode(body).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    fn entry(index: u64) -> ArchivedEntry {
        ArchivedEntry {
            prior_index: index - 1,
            prior_checksum: None,
            index,
            entry: vec![index as u8; 90].into(),
        }
    }

    fn followed(archive: &Archive, mut index: u64) -> u64 {
        while let entries @ [_, ..] = &archive.after(index)[..] {
            for found in entries {
                index += 1;
                assert_eq!(*found, entry(index));
            }
        }
        index
    }

    #[test]
    fn the_newest_entries_are_kept_within_the_limit_and_across_restarts() {
        let top = tempfile::tempdir().unwrap();
        let archive = Archive::with_limit(top.path(), 1, 4_000);
        (1..=100).for_each(|index| archive.append(&entry(index)));
        assert_eq!([0, 75].map(|index| followed(&archive, index)), [0, 100]);
        let files = fs::read_dir(&archive.directory).unwrap();
        assert!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>() < 4_200);
        let archive = Archive::with_limit(top.path(), 1, 4_000);
        (97..=103).for_each(|index| archive.append(&entry(index)));
        assert_eq!(followed(&archive, 85), 103);
        archive.set_paused(true);
        archive.append(&entry(104));
        assert_eq!([85, 103].map(|index| followed(&archive, index)), [85, 103]);
        archive.set_paused(false);
        archive.append(&entry(105));
        assert_eq!(followed(&archive, 104), 105);
        Archive::with_limit(top.path(), 2, 4_000);
        assert!(!archive.directory.exists());
    }

    #[test]
    fn damage_ends_a_segment_and_never_changes_an_entry() {
        for seed in 0..200 {
            let (top, mut prng) = (tempfile::tempdir().unwrap(), Prng::new(seed));
            let archive = Archive::with_limit(top.path(), 1, 1 << 20);
            (1..=10).for_each(|index| archive.append(&entry(index)));
            let mut bytes = fs::read(archive.path(0)).unwrap();
            let at = prng.below(bytes.len() as u64) as usize;
            match seed % 3 {
                0 => bytes.truncate(at),
                1 => bytes[at..].fill(0),
                _ => bytes[at] ^= 1 << prng.below(8),
            }
            fs::write(archive.path(0), bytes).unwrap();
            assert!(followed(&archive, 0) < 10, "seed {seed}");
        }
    }
}
