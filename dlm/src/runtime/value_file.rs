//! The value journal's file: one slot per value block, written when the value changes or its entry is removed.
//!
//! ```text
//!  slot, 256 bytes:  0          1        2..4  4           8      72       104     136
//!                    | in use 1 | length | 0   | lockspace | name | branch | value | 0 ...        little-endian
//! ```
//!
//! Invariant: a slot lies within one page, so a killed daemon leaves either the old or the new contents. The file is useless to a
//! later node incarnation, so it is never synced.

use crate::event::{Lockspace, VALUE_BYTES};
use crate::key::{Key, PathDigest};
use crate::name::Name;
use crate::node::{JOURNAL_ENTRIES_MAX, JournalEntry};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SLOT_BYTES: usize = 256;
const NAME: usize = 8;
const BRANCH: usize = 72;
const VALUE: usize = 104;
const END: usize = VALUE + VALUE_BYTES;

/// The open file and its slot index.
#[derive(Debug)]
pub struct ValueFile {
    file: File,
    slots: BTreeMap<Key, u32>,
    free: Vec<u32>,
    count: u32,
    is_broken: bool,
}

/// The values that the previous run saved.
pub type RecoveredValues = Vec<(Key, [u8; VALUE_BYTES])>;

impl ValueFile {
    /// Opens or creates the file, and reads its values.
    ///
    /// # Errors
    /// As open(2) and read(2).
    pub fn open(path: &Path) -> io::Result<(ValueFile, RecoveredValues)> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let length = file.metadata()?.len().min((JOURNAL_ENTRIES_MAX * SLOT_BYTES) as u64);
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let mut values =
            ValueFile { file, slots: BTreeMap::new(), free: Vec::new(), count: 0, is_broken: false };
        let mut left = RecoveredValues::new();
        for place in bytes.chunks(SLOT_BYTES) {
            match decode(place) {
                Some((key, value)) if !values.slots.contains_key(&key) => {
                    values.slots.insert(key, values.count);
                    left.push((key, value));
                }
                _ => values.free.push(values.count),
            }
            values.count += 1;
        }
        Ok((values, left))
    }

    /// Writes a journal entry. On failure the file is truncated and no longer used, since its contents could be stale.
    pub fn write(&mut self, note: JournalEntry) {
        if self.is_broken {
            return;
        }
        if let Err(error) = self.put(note) {
            self.is_broken = true;
            let emptied = self.file.set_len(0).is_ok();
            tracing::warn!(%error, emptied, "cannot save value blocks: a restart of ssid would lose some");
        }
    }

    fn put(&mut self, JournalEntry { key, value }: JournalEntry) -> io::Result<()> {
        let Some(value) = value else {
            let Some(place) = self.slots.remove(&key) else { return Ok(()) };
            self.free.push(place);
            return self.file.write_all_at(&[0], slot_offset(place));
        };
        if let Some(place) = self.slots.get(&key) {
            return self.file.write_all_at(&value, slot_offset(*place) + VALUE as u64);
        }
        let place = self.free.pop().unwrap_or_else(|| {
            self.count += 1;
            self.count - 1
        });
        self.slots.insert(key, place);
        self.file.write_all_at(&encode(&key, &value), slot_offset(place))
    }
}

fn slot_offset(place: u32) -> u64 {
    u64::from(place) * SLOT_BYTES as u64
}

fn encode(key: &Key, value: &[u8; VALUE_BYTES]) -> [u8; SLOT_BYTES] {
    let (mut place, name) = ([0; SLOT_BYTES], key.name.as_bytes());
    (place[0], place[1]) = (1, name.len() as u8);
    place[4..NAME].copy_from_slice(&key.lockspace.0.to_le_bytes());
    place[NAME..NAME + name.len()].copy_from_slice(name);
    place[BRANCH..VALUE].copy_from_slice(&key.branch.0);
    place[VALUE..END].copy_from_slice(value);
    place
}

/// Decodes a slot; `None` if it is free or malformed.
fn decode(place: &[u8]) -> Option<(Key, [u8; VALUE_BYTES])> {
    let place: &[u8; SLOT_BYTES] = place.try_into().ok()?;
    let name = place[NAME..BRANCH].get(..usize::from(place[1])).filter(|_| place[0] == 1)?;
    let lockspace = Lockspace(u32::from_le_bytes(place[4..NAME].try_into().ok()?));
    let branch = PathDigest(place[BRANCH..VALUE].try_into().ok()?);
    let key = Key { lockspace, name: Name::new(name).ok()?, branch };
    Key::is_valid_lockspace(lockspace).then_some((key, place[VALUE..END].try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_run_reads_what_still_counts() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("values");
        let key = |text: &str| Key::new(Lockspace(3), Name::new(text.as_bytes()).unwrap());
        let (a, b, below) = (key("a"), key(&"b".repeat(64)), key("a").child(key("c").name));
        let (mut values, left) = ValueFile::open(&path).unwrap();
        assert!(left.is_empty());
        for (key, value) in [(a, 1), (b, 2), (below, 3), (a, 4)] {
            values.write(JournalEntry { key, value: Some([value; 32]) });
        }
        values.write(JournalEntry { key: b, value: None });
        values.write(JournalEntry { key: b, value: None });
        let (mut again, mut left) = ValueFile::open(&path).unwrap();
        left.sort();
        assert_eq!(left, [(a, [4; 32]), (below, [3; 32])]);
        again.write(JournalEntry { key: key("d"), value: Some([5; 32]) });
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 3 * 256, "places are used again");
        std::fs::write(&path, [9; 256]).unwrap();
        assert!(ValueFile::open(&path).unwrap().1.is_empty(), "what is not ours is nothing");
    }
}
