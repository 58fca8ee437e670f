//! The writes in flight that bypass the page cache.
//!
//! A mapping can fault a page in before such a write and dirty it before the write's invalidation. The page's write-back
//! then carries the old bytes, so it has to apply the write again.

use bytes::Bytes;
use parking_lot::Mutex;
use slab::Slab;
use std::ops::Range;

struct DirectWrite {
    ino: u64,
    offset: u64,
    data: Bytes,
}

#[derive(Default)]
pub struct DirectWrites(Mutex<Slab<DirectWrite>>);

/// To be held from before a write until its pages are invalidated.
pub struct DirectWriteGuard<'a> {
    writes: &'a DirectWrites,
    key: usize,
}

impl Drop for DirectWriteGuard<'_> {
    fn drop(&mut self) {
        self.writes.0.lock().remove(self.key);
    }
}

/// The offset and the bytes of the part within `range` of a write at `offset`.
pub(super) fn part_within(offset: u64, data: &Bytes, range: &Range<u64>) -> Option<(u64, Bytes)> {
    let (start, end) = (range.start.max(offset), range.end.min(offset + data.len() as u64));
    (start < end).then(|| (start, data.slice((start - offset) as usize..(end - offset) as usize)))
}

impl DirectWrites {
    pub fn begin(&self, ino: u64, offset: u64, data: Bytes) -> DirectWriteGuard<'_> {
        DirectWriteGuard { writes: self, key: self.0.lock().insert(DirectWrite { ino, offset, data }) }
    }

    /// The offset and the bytes of each write's part within `range`.
    pub fn within(&self, ino: u64, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        self.0
            .lock()
            .iter()
            .map(|(_, write)| write)
            .filter(|write| write.ino == ino)
            .filter_map(|write| part_within(write.offset, &write.data, range))
            .collect()
    }
}
