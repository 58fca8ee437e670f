//! Gives a page that is filled again the bytes of the writes under way.
//!
//! The kernel copies a write into its page, and may unlock that before it sends the write. If the page is then dropped
//! and filled, it lacks those bytes, and a store into a mapping has the old ones written back. A partly written last
//! page is invalidated only after the write's reply, when applying the write again could undo a later store.

use super::direct_writes::part_within;
use bytes::Bytes;
use parking_lot::Mutex;
use slab::Slab;
use std::ops::Range;

/// The part of a write that the kernel has put into its pages, and that reads do not return yet.
struct UnstoredBytes {
    ino: u64,
    offset: u64,
    data: Bytes,
    /// The offset is then the kernel's guess, which is wrong if the file has data there.
    is_append: bool,
}

/// A copy, because the fill may outlast the write's buffer.
struct Patch {
    /// Counted from the start of the fill.
    start: usize,
    bytes: Vec<u8>,
    is_append: bool,
}

struct Fill {
    ino: u64,
    range: Range<u64>,
    patches: Vec<Patch>,
}

impl Fill {
    fn note(&mut self, UnstoredBytes { ino, offset, data, is_append }: &UnstoredBytes) {
        if *ino == self.ino
            && let Some((start, bytes)) = part_within(*offset, data, &self.range)
        {
            self.patches.push(Patch {
                start: (start - self.range.start) as usize,
                bytes: bytes.to_vec(),
                is_append: *is_append,
            });
        }
    }
}

#[derive(Default)]
struct UnderWay {
    writes: Slab<UnstoredBytes>,
    fills: Slab<Fill>,
}

#[derive(Default)]
pub struct Refills(Mutex<UnderWay>);

impl Refills {
    /// To be called before the write waits for anything.
    pub fn begin_write(&self, ino: u64, offset: u64, data: Bytes, is_append: bool) -> WriteGuard<'_> {
        let (write, mut under_way) = (UnstoredBytes { ino, offset, data, is_append }, self.0.lock());
        under_way.fills.iter_mut().for_each(|(_, fill)| fill.note(&write));
        WriteGuard { refills: self, offset, key: under_way.writes.insert(write) }
    }

    /// To be called under the file's lock, before the fill reads.
    pub fn begin_fill(&self, ino: u64, range: Range<u64>) -> FillGuard<'_> {
        let (mut fill, mut under_way) = (Fill { ino, range, patches: Vec::new() }, self.0.lock());
        under_way.writes.iter().for_each(|(_, write)| fill.note(write));
        FillGuard { refills: self, key: under_way.fills.insert(fill) }
    }
}

/// To be dropped before the pages of refused bytes are invalidated.
pub struct WriteGuard<'a> {
    refills: &'a Refills,
    offset: u64,
    key: usize,
}

impl WriteGuard<'_> {
    /// Reads return the write's first `length` bytes. To be called before their pages are checked.
    pub fn note_stored(&self, length: u64) {
        let write = &mut self.refills.0.lock().writes[self.key];
        let newly_stored = (self.offset + length).saturating_sub(write.offset);
        write.offset += newly_stored;
        write.data = write.data.slice(newly_stored as usize..);
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.refills.0.lock().writes.remove(self.key);
    }
}

pub struct FillGuard<'a> {
    refills: &'a Refills,
    key: usize,
}

impl FillGuard<'_> {
    /// Adds to the data that was read all bytes that have been unstored since the fill began. The reply must follow
    /// without a wait.
    pub fn complete(self, pieces: Vec<Bytes>) -> Vec<Bytes> {
        let mut patches = std::mem::take(&mut self.refills.0.lock().fills[self.key].patches);
        patches.retain(|patch| !patch.is_append || patch.start >= pieces.iter().map(Bytes::len).sum());
        if patches.is_empty() {
            return pieces;
        }
        let mut data = pieces.concat();
        for Patch { start, bytes, .. } in patches {
            data.resize(data.len().max(start + bytes.len()), 0);
            data[start..][..bytes.len()].copy_from_slice(&bytes);
        }
        vec![data.into()]
    }
}

impl Drop for FillGuard<'_> {
    fn drop(&mut self) {
        self.refills.0.lock().fills.remove(self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(fill: FillGuard) -> Vec<u8> {
        fill.complete(vec!["..".into(), "..".into()]).concat()
    }

    #[test]
    fn a_fill_gets_a_write_that_begins_and_ends_during_its_read() {
        let refills = Refills::default();
        let [same, other] = [1, 2].map(|ino| refills.begin_fill(ino, 10..14));
        refills.begin_write(1, 8, "abcd".into(), false).note_stored(4);
        assert_eq!([filled(same), filled(other)], [b"cd..", b"...."]);
        assert_eq!(filled(refills.begin_fill(1, 10..14)), b"....");
    }

    #[test]
    fn an_append_replaces_nothing_that_another_node_has_appended_before() {
        for (offset, expected) in [(14, "....ab"), (13, "....")] {
            let refills = Refills::default();
            let _write = refills.begin_write(1, offset, "ab".into(), true);
            assert_eq!(filled(refills.begin_fill(1, 10..20)), expected.as_bytes());
        }
    }

    #[test]
    fn a_fill_gets_the_rest_of_a_short_write_until_that_is_repeated() {
        let refills = Refills::default();
        let write = refills.begin_write(1, 11, "abcd".into(), false);
        for (stored, expected) in [(0, ".abcd"), (2, "...cd"), (1, "...cd"), (4, "....")] {
            write.note_stored(stored);
            assert_eq!(filled(refills.begin_fill(1, 10..20)), expected.as_bytes());
        }
    }
}
