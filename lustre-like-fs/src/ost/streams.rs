//! Recognises objects that are read or written in a single pass, whose pages are not worth caching. Pure.
//!
//! Freeing them behind the stream lets the kernel reuse a few pages, where it would take new ones from other files. The pieces
//! of a pass may come in any order. An object that gets a second pass is left to the kernel from then on.

use crate::model::ObjectId;
use rangemap::RangeSet;
use std::collections::HashMap;
use std::ops::Range;

/// The unit of write-back and of freeing. An object's first chunk stays cached, and so do small objects.
const CHUNK: u64 = 2 << 20;
/// Pages that are still being written cannot be freed, so each attempt reaches this far back.
const WRITE_WINDOW: u64 = 16 * CHUNK;
/// With more separate extents the access is random.
const EXTENTS_MAX: usize = 512;
/// A smaller transfer would keep the disk waiting.
const DIRECT_BYTES_MIN: u64 = 512 << 10;
const STREAMS_MAX: usize = 2_048;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    Read,
    Write,
}

/// What to do with an object's pages after a transfer.
#[derive(Debug, Default, PartialEq)]
pub struct PageAdvice {
    /// Starting early lets the disk work before the sync.
    pub write_back: Option<Range<u64>>,
    pub free: Option<Range<u64>>,
}

#[derive(Default)]
struct Stream {
    /// The start and end of each extent that has been transferred. None touches another.
    extents: RangeSet<u64>,
    is_abandoned: bool,
}

impl Stream {
    /// Returns the extent that now contains `range`; `None` if this is not a single pass.
    fn add(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        if self.is_abandoned || self.extents.overlaps(range) || self.extents.len() > EXTENTS_MAX {
            *self = Stream { is_abandoned: true, ..Stream::default() };
            return None;
        }
        self.extents.insert(range.clone());
        self.extents.get(&range.start).cloned()
    }
}

pub struct StreamTable {
    streams: HashMap<(ObjectId, Direction), Stream>,
    drop_behind: bool,
}

impl StreamTable {
    /// Without `drop_behind`, no pages are freed.
    pub fn new(drop_behind: bool) -> StreamTable {
        StreamTable { streams: HashMap::new(), drop_behind }
    }

    /// Whether a transfer is a large piece of a first pass, of an object that has not been left to the kernel.
    pub fn may_bypass(&self, object: ObjectId, direction: Direction, range: &Range<u64>) -> bool {
        let stream = |direction| self.streams.get(&(object, direction));
        self.drop_behind
            && range.end.saturating_sub(range.start.max(CHUNK)) >= DIRECT_BYTES_MIN
            && stream(direction).is_none_or(|stream| !stream.extents.overlaps(range))
            && [Direction::Read, Direction::Write]
                .into_iter()
                .filter_map(stream)
                .all(|stream| !stream.is_abandoned)
    }

    /// Records a transfer that has succeeded.
    pub fn record(&mut self, object: ObjectId, direction: Direction, range: Range<u64>) -> PageAdvice {
        let (floor, ceiling) = (|at: u64| at / CHUNK * CHUNK, |at: u64| at.next_multiple_of(CHUNK));
        let non_empty = |range: Range<u64>| Some(range).filter(|range| !range.is_empty());
        let writes = direction == Direction::Write;
        let tracked = non_empty(range.start.max(CHUNK)..range.end);
        let extent = tracked.and_then(|tracked| self.stream(object, direction).add(&tracked));
        let Some(extent) = extent.filter(|_| range.start >= CHUNK) else {
            let passed = non_empty(floor(range.start)..floor(range.end));
            return PageAdvice { write_back: passed.filter(|_| writes), free: None };
        };
        let whole = ceiling(extent.start)..floor(extent.end);
        let completed = floor(range.start).max(whole.start)..ceiling(range.end).min(whole.end);
        let Some(completed) = non_empty(completed) else { return PageAdvice::default() };
        let free = match direction {
            Direction::Read => completed.clone(),
            Direction::Write => {
                completed.start.saturating_sub(WRITE_WINDOW).max(whole.start)..completed.start
            }
        };
        PageAdvice {
            write_back: writes.then_some(completed),
            free: non_empty(free).filter(|_| self.drop_behind),
        }
    }

    /// For an object that has been emptied or removed.
    pub fn forget(&mut self, object: ObjectId) {
        self.streams.remove(&(object, Direction::Read));
        self.streams.remove(&(object, Direction::Write));
    }

    fn stream(&mut self, object: ObjectId, direction: Direction) -> &mut Stream {
        if self.streams.len() >= STREAMS_MAX {
            self.streams.clear();
        }
        self.streams.entry((object, direction)).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Direction::{Read, Write};
    use proptest::prelude::*;

    const OBJECT: ObjectId = ObjectId { ino: 1, stripe: 0 };

    /// The chunks that a sequential pass over four of them frees.
    fn freed(table: &mut StreamTable, direction: Direction) -> Vec<Range<u64>> {
        let advice =
            (0..8).map(|half| table.record(OBJECT, direction, half * CHUNK / 2..(half + 1) * CHUNK / 2));
        advice.filter_map(|advice| advice.free).map(|free| free.start / CHUNK..free.end / CHUNK).collect()
    }

    #[test]
    fn only_the_first_pass_frees_pages() {
        let mut table = StreamTable::new(true);
        for _ in 0..2 {
            assert_eq!(freed(&mut table, Write), [1..2, 1..3]);
            assert_eq!(freed(&mut table, Read), [1..2, 2..3, 3..4]);
            assert_eq!([Read, Write].map(|direction| freed(&mut table, direction)), [[], []]);
            table.forget(OBJECT);
        }
        assert_eq!(freed(&mut StreamTable::new(false), Read), []);
    }

    #[test]
    fn small_repeated_and_shared_transfers_stay_cached() {
        let (mut table, second, third) = (StreamTable::new(true), CHUNK..2 * CHUNK, 2 * CHUNK..3 * CHUNK);
        let bypass = |table: &StreamTable| {
            [&(0..CHUNK), &(9 * CHUNK..9 * CHUNK + 4_096), &second, &third]
                .map(|range| table.may_bypass(OBJECT, Read, range))
        };
        assert_eq!(bypass(&table), [false, false, true, true]);
        table.record(OBJECT, Read, second.clone());
        assert_eq!(bypass(&table), [false, false, false, true]);
        table.record(OBJECT, Read, second.clone());
        assert_eq!([bypass(&table), bypass(&StreamTable::new(false))], [[false; 4]; 2]);
    }

    proptest! {
        #[test]
        fn each_chunk_is_written_back_once_in_any_order(order in Just(Vec::from_iter(0..20u64)).prop_shuffle()) {
            let (mut table, length) = (StreamTable::new(true), 470_080);
            let records = order.iter().map(|record| CHUNK + record * length).map(|start| start..start + length);
            let written = records.filter_map(|range| table.record(OBJECT, Write, range).write_back);
            let mut chunks: Vec<u64> = written.flat_map(|range| range.start / CHUNK..range.end / CHUNK).collect();
            chunks.sort_unstable();
            prop_assert_eq!(chunks, [1, 2, 3, 4]);
        }
    }
}
