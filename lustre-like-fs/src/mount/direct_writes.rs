//! The writes in flight that bypass the page cache.
//!
//! A mapping can fault a page in before such a write and dirty it before the write's invalidation. The page's write-back
//! then carries the old bytes, so it has to apply the write again.
//!
//! A write through the page cache is in the same position once its page has been dropped. But its last page may be
//! invalidated only after its reply, when applying it again could undo a later store. So a fill gets its bytes.

use bytes::Bytes;
use parking_lot::Mutex;
use slab::Slab;
use std::ops::Range;

struct DirectWrite {
    ino: u64,
    offset: u64,
    data: Bytes,
    /// The kernel has put the data into its pages, and reads do not return it yet.
    is_only_in_pages: bool,
}

/// Bytes that the kernel has had in its pages, and that a fill has to put back, each with its offset in the file.
#[derive(Default)]
pub struct DroppedBytes(Vec<(u64, Vec<u8>)>);

impl DroppedBytes {
    /// `pieces` have been read from `offset`.
    pub fn restore(self, offset: u64, pieces: Vec<Bytes>) -> Vec<Bytes> {
        if self.0.is_empty() {
            return pieces;
        }
        let mut data = pieces.concat();
        for (start, bytes) in self.0 {
            let start = (start - offset) as usize;
            data.resize(data.len().max(start + bytes.len()), 0);
            data[start..][..bytes.len()].copy_from_slice(&bytes);
        }
        vec![data.into()]
    }
}

#[derive(Default)]
pub struct DirectWrites(Mutex<Slab<DirectWrite>>);

/// To be held from before a write until its pages are invalidated.
pub struct DirectWriteGuard<'a> {
    writes: &'a DirectWrites,
    key: usize,
}

impl DirectWriteGuard<'_> {
    /// To be called when the write is stored or refused, and before its pages are checked.
    pub fn note_executed(&self) {
        self.writes.0.lock()[self.key].is_only_in_pages = false;
    }
}

impl Drop for DirectWriteGuard<'_> {
    fn drop(&mut self) {
        self.writes.0.lock().remove(self.key);
    }
}

impl DirectWrites {
    pub fn begin(&self, ino: u64, offset: u64, data: Bytes, is_paged: bool) -> DirectWriteGuard<'_> {
        let write = DirectWrite { ino, offset, data, is_only_in_pages: is_paged };
        DirectWriteGuard { writes: self, key: self.0.lock().insert(write) }
    }

    /// The offset and the bytes of each write's part within `range`.
    pub fn within(&self, ino: u64, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        self.parts(range, |write| write.ino == ino)
    }

    /// For a fill of `range` that has been recorded, and has not read yet. The bytes are copied, because the fill may
    /// outlast the write's buffer.
    pub fn dropped_within(&self, ino: u64, range: &Range<u64>) -> DroppedBytes {
        let parts = self.parts(range, |write| write.ino == ino && write.is_only_in_pages);
        DroppedBytes(parts.into_iter().map(|(offset, bytes)| (offset, bytes.to_vec())).collect())
    }

    fn parts(&self, range: &Range<u64>, is_wanted: impl Fn(&DirectWrite) -> bool) -> Vec<(u64, Bytes)> {
        let part = |DirectWrite { offset, data, .. }: &DirectWrite| {
            let (start, end) = (range.start.max(*offset), range.end.min(offset + data.len() as u64));
            (start < end).then(|| (start, data.slice((start - offset) as usize..(end - offset) as usize)))
        };
        self.0
            .lock()
            .iter()
            .map(|(_, write)| write)
            .filter(|write| is_wanted(write))
            .filter_map(part)
            .collect()
    }
}
