//! Decides what to fetch ahead of a sequential reader, and keeps those chunks until they are read. Pure.
//!
//! The kernel's own read-ahead is too short to keep all of a file's servers busy, and direct descriptors have none.
//!
//! Invariant: a chunk is served only while the file has the [`DataVersion`] that it had before the chunk was fetched.
//! So a chunk needs no lock of its own, and never holds up a revocation.

use super::records::DataVersion;
use rangemap::RangeSet;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// A read continues a stream if it begins within this many chunks of the stream's end, because requests can overtake
/// each other. The second is for the page cache, which the kernel fills for several readers at once.
const REORDERING_CHUNKS: [u64; 2] = [4, 16];
/// A long stream fetches so many chunks as one, which saves requests.
const JOINED_CHUNKS: usize = crate::rpc::READ_BYTES_MAX / crate::rpc::TRANSFER_BYTES_MAX;
/// A file's record of filled pages starts over with more ranges than this, which only random reads leave.
const FILLED_RANGES_MAX: usize = 256;
/// When chunks are scarce, a stream loses its own after being idle for this long.
const IDLE: Duration = Duration::from_secs(1);

/// A read through a handle, under a caching lock.
pub struct StreamRead {
    pub handle: u64,
    /// The read fills the page cache, which all such readers of the file share. So they can share a stream too.
    pub is_paged: bool,
    pub version: DataVersion,
    /// Lies within the file.
    pub range: Range<u64>,
    pub file_bytes: u64,
    /// How far ahead it is useful to read in this file.
    pub window_bytes: u64,
    pub stripe_bytes: u64,
}

/// The streams of a mount. `Data` stands for a chunk's bytes, which may still be on their way.
pub struct ReadAhead<Data> {
    chunk_bytes: u64,
    chunks_max: usize,
    streams: HashMap<StreamId, Stream<Data>>,
    /// By handle, the stream of its latest read.
    readers: HashMap<u64, StreamId>,
    last_id: StreamId,
    files: HashMap<DataVersion, PagedFile>,
}

/// What the streams have in common that fill the pages of one file. It lasts while one of them has a handle.
struct PagedFile {
    /// `None` once a second handle has read. Ranks drift apart, so the chunks that one has passed wait for the others.
    only_handle: Option<u64>,
    /// What has been read into the page cache. The kernel will not ask for it again.
    filled: RangeSet<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct StreamId(u64);

struct Stream<Data> {
    /// It ends when no handle is left, unless its chunks wait for a rank.
    handles: usize,
    is_paged: bool,
    version: DataVersion,
    /// From the first byte that the stream has read to the last.
    span: Range<u64>,
    read_bytes: u64,
    last_read: Duration,
    /// In the order of their offsets.
    chunks: VecDeque<Chunk<Data>>,
    /// Where the next chunk begins, unless the reader has passed that offset.
    fetched_end: u64,
    /// Its share has held it back. So it keeps that share, also at a moment when it has used up its chunks.
    wants_more: bool,
}

struct Chunk<Data> {
    range: Range<u64>,
    unread_bytes: u64,
    fetched: Duration,
    data: Data,
}

impl<Data: Clone> Stream<Data> {
    fn new(&StreamRead { is_paged, version, ref range, .. }: &StreamRead) -> Stream<Data> {
        let (span, chunks) = (range.start..range.start, VecDeque::new());
        Stream {
            handles: 0,

            is_paged,
            version,
            span,
            read_bytes: 0,
            last_read: Duration::ZERO,
            chunks,
            fetched_end: 0,
            wants_more: false,
        }
    }

    /// A reader that lags behind the others continues the stream as long as that has its chunks.
    fn is_continued_by(
        &self,
        &StreamRead { is_paged, version, ref range, .. }: &StreamRead,
        reordering: u64,
    ) -> bool {
        (self.is_paged, self.version) == (is_paged, version)
            && range.start >= self.span.start
            && (range.start.abs_diff(self.span.end) <= reordering || self.has_chunk_at(range.start))
    }

    /// The number of its chunks, in which a joined one counts for its parts.
    fn weight(&self, chunk_bytes: u64) -> usize {
        self.chunks
            .iter()
            .map(|chunk| (chunk.range.end - chunk.range.start).div_ceil(chunk_bytes) as usize)
            .sum()
    }

    fn has_chunk_at(&self, offset: u64) -> bool {
        self.chunks.iter().any(|chunk| chunk.range.contains(&offset))
    }

    /// Whether clearly more than every other record has been read.
    fn is_dense(&self) -> bool {
        self.read_bytes >= (self.span.end - self.span.start) / 4 * 3
    }

    /// The chunks that cover the beginning of `range`, each with the offsets of the wanted bytes within it.
    fn take(&mut self, range: &Range<u64>) -> Vec<(Data, Range<u64>)> {
        let (mut parts, mut at) = (Vec::new(), range.start);
        for chunk in &mut self.chunks {
            if at < range.end && chunk.range.contains(&at) {
                let end = range.end.min(chunk.range.end);
                parts.push((chunk.data.clone(), at - chunk.range.start..end - chunk.range.start));
                chunk.unread_bytes = chunk.unread_bytes.saturating_sub(end - at);
                at = end;
            }
        }
        parts
    }
}

impl<Data: Clone> ReadAhead<Data> {
    /// Chunks end at multiples of `chunk_bytes`. All streams together keep at most `chunks_max`.
    pub fn new(chunk_bytes: u64, chunks_max: usize) -> ReadAhead<Data> {
        ReadAhead {
            chunk_bytes,
            chunks_max,
            streams: HashMap::new(),
            readers: HashMap::new(),
            last_id: StreamId(0),
            files: HashMap::new(),
        }
    }

    /// Records a read, and has `fetch` start the chunks that are due. Returns the chunks that cover the beginning of
    /// the read, each with the offsets of the wanted bytes within it. The caller reads the rest from the servers.
    pub fn read(
        &mut self,
        now: Duration,
        read: &StreamRead,
        mut fetch: impl FnMut(Range<u64>) -> Data,
    ) -> Vec<(Data, Range<u64>)> {
        let (range, reordering) =
            (&read.range, REORDERING_CHUNKS[usize::from(read.is_paged)] * self.chunk_bytes);
        let (id, mut stream) = self.take_stream(read, reordering);
        let mut next = stream.fetched_end.max(stream.span.end).max(range.start);
        // Half of what has been read, so that a program that stops early has wasted little.
        let window = (stream.span.end - stream.span.start) / 2;
        let has_begun = stream.read_bytes >= self.chunk_bytes / 4;
        stream.span.end = stream.span.end.max(range.end);
        stream.read_bytes += range.end - range.start;
        let is_sequential = has_begun && stream.is_dense();
        let end = if is_sequential { stream.span.end + window.min(read.window_bytes) } else { 0 };
        if next < end.min(read.file_bytes) {
            let (share, needless) = (self.share(now), self.needless(read));
            let joined_bytes = JOINED_CHUNKS as u64 * self.chunk_bytes;
            // Several joined chunks must be able to be on their way, of this stream or of others.
            let may_join = share.min(self.chunks_max / 4) >= JOINED_CHUNKS
                && read.stripe_bytes.is_multiple_of(joined_bytes)
                && !self.is_shared(&stream);
            while next < end.min(read.file_bytes) {
                let joins = may_join
                    && next.is_multiple_of(joined_bytes)
                    && next >= stream.span.start + joined_bytes
                    && next + joined_bytes <= read.file_bytes
                    && !needless.overlaps(&(next..next + joined_bytes));
                let count = if joins { JOINED_CHUNKS } else { 1 };
                // A read that straddles two chunks needs the second before it has used up the first.
                let is_awaited = joins && next < range.end && stream.chunks.len() == 1;
                if stream.weight(self.chunk_bytes) + count > share
                    && !(is_awaited && stream.chunks[0].unread_bytes <= next - range.start)
                {
                    break;
                }
                let whole =
                    next..(next + 1).next_multiple_of(count as u64 * self.chunk_bytes).min(read.file_bytes);
                let gap = needless.gaps(&whole).next();
                next = gap.as_ref().map_or(whole.end, |gap| gap.end);
                stream.fetched_end = next;
                if let Some(range) = gap {
                    let (unread_bytes, data) = (range.end - range.start, fetch(range.clone()));
                    stream.chunks.push_back(Chunk { range, unread_bytes, fetched: now, data });
                }
            }
        }
        stream.wants_more = next < end.min(read.file_bytes) && !stream.chunks.is_empty();
        self.note_filled(read);
        let parts = stream.take(range);
        let (oldest, is_shared) = (stream.span.end.saturating_sub(reordering), self.is_shared(&stream));
        stream.chunks.retain(|chunk| {
            chunk.unread_bytes > 0 && (chunk.range.end > oldest || (is_shared && now <= chunk.fetched + IDLE))
        });
        stream.last_read = now;
        self.streams.insert(id, stream);
        parts
    }

    /// What a stream that is not in the table need not fetch: the file's pages, and the chunks that will become pages.
    fn needless(&self, read: &StreamRead) -> RangeSet<u64> {
        let Some(PagedFile { filled, .. }) = self.files.get(&read.version).filter(|_| read.is_paged) else {
            return RangeSet::new();
        };
        let others = self.streams.values().filter(|stream| stream.is_paged && stream.version == read.version);
        filled
            .iter()
            .chain(others.flat_map(|stream| &stream.chunks).map(|chunk| &chunk.range))
            .cloned()
            .collect()
    }

    fn is_shared(&self, stream: &Stream<Data>) -> bool {
        stream.is_paged && self.files.get(&stream.version).is_some_and(|file| file.only_handle.is_none())
    }

    fn note_filled(&mut self, read: &StreamRead) {
        if read.is_paged && !read.range.is_empty() {
            let new = PagedFile { only_handle: Some(read.handle), filled: RangeSet::new() };
            let PagedFile { only_handle, filled } = self.files.entry(read.version).or_insert(new);
            only_handle.take_if(|handle| *handle != read.handle);
            // A second read of a page shows that the kernel has dropped some.
            if filled.overlaps(&read.range) || filled.len() > FILLED_RANGES_MAX {
                filled.clear();
            }
            filled.insert(read.range.clone());
        }
    }

    /// Takes the stream that `read` continues out of the table, or begins one, and moves the handle to it.
    fn take_stream(&mut self, read: &StreamRead, reordering: u64) -> (StreamId, Stream<Data>) {
        let own = self.readers.get(&read.handle).copied();
        let continued = match read.is_paged {
            true => {
                let streams =
                    self.streams.iter().filter(|(_, stream)| stream.is_continued_by(read, reordering));
                streams
                    .max_by_key(|(id, stream)| {
                        (stream.has_chunk_at(read.range.start), stream.read_bytes, **id)
                    })
                    .map(|(id, _)| *id)
            }
            false => own.filter(|id| {
                self.streams.get(id).is_some_and(|stream| stream.is_continued_by(read, reordering))
            }),
        };
        let (id, mut stream) = continued.and_then(|id| self.streams.remove_entry(&id)).unwrap_or_else(|| {
            self.last_id.0 += 1;
            (self.last_id, Stream::new(read))
        });
        if own != Some(id) {
            self.leave(read.handle, Some(read.version));
            self.readers.insert(read.handle, id);
            stream.handles += 1;
        }
        (id, stream)
    }

    /// How many chunks a stream that is not in the table may have.
    fn share(&mut self, now: Duration) -> usize {
        let (mut others, mut chunks) = (0, 0);
        for stream in
            self.streams.values_mut().filter(|stream| !stream.chunks.is_empty() || stream.wants_more)
        {
            if now.saturating_sub(stream.last_read) > IDLE {
                (stream.chunks, stream.fetched_end, stream.wants_more) = (VecDeque::new(), 0, false);
            } else {
                (others, chunks) = (others + 1, chunks + stream.weight(self.chunk_bytes));
            }
        }
        self.streams.retain(|_, stream| stream.handles > 0 || !stream.chunks.is_empty());
        (self.chunks_max / (others + 1)).min(self.chunks_max.saturating_sub(chunks))
    }

    /// Called when a handle is released.
    pub fn end(&mut self, handle: u64) {
        self.leave(handle, None);
    }

    /// Takes a handle off its stream. `next` is the version of the stream that it goes on to.
    fn leave(&mut self, handle: u64, next: Option<DataVersion>) {
        let Some((id, mut stream)) =
            self.readers.remove(&handle).and_then(|id| self.streams.remove_entry(&id))
        else {
            return;
        };
        let version = stream.version;
        stream.handles -= 1;
        if stream.handles > 0 || (self.is_shared(&stream) && !stream.chunks.is_empty()) {
            self.streams.insert(id, stream);
        }
        let is_used = |stream: &Stream<Data>| stream.version == version && stream.handles > 0;
        if next != Some(version) && self.files.contains_key(&version) && !self.streams.values().any(is_used) {
            self.files.remove(&version);
            self.streams.retain(|_, stream| stream.version != version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 100;
    const FILE: u64 = 10_050;

    /// Each chunk's data is its range in the file.
    struct Readers {
        streams: ReadAhead<Range<u64>>,
        now: Duration,
        version: DataVersion,
        is_paged: bool,
        stripe_bytes: u64,
        fetched_bytes: u64,
        fetches: usize,
    }

    impl Readers {
        fn new(chunks_max: usize) -> Readers {
            let streams = ReadAhead::new(CHUNK, chunks_max);
            Readers {
                streams,
                now: Duration::ZERO,
                version: DataVersion(1),
                is_paged: false,
                stripe_bytes: CHUNK,
                fetched_bytes: 0,
                fetches: 0,
            }
        }

        /// Returns how many of the bytes were served from chunks.
        fn read(&mut self, handle: u64, start: u64, length: u64) -> u64 {
            let range = start..FILE.min(start + length);
            let read = StreamRead {
                handle,
                is_paged: self.is_paged,
                version: self.version,
                range,
                file_bytes: FILE,
                window_bytes: 800,
                stripe_bytes: self.stripe_bytes,
            };
            let parts = self.streams.read(self.now, &read, |range| {
                self.fetched_bytes += range.end - range.start;
                self.fetches += 1;
                range
            });
            let mut at = start;
            for (chunk, part) in parts {
                assert!(chunk.start + part.start == at && chunk.start + part.end <= chunk.end);
                at = chunk.start + part.end;
            }
            assert!(at <= read.range.end && self.chunks() <= self.streams.chunks_max);
            at - start
        }

        fn chunks(&self) -> usize {
            self.streams.streams.values().map(|stream| stream.weight(CHUNK)).sum()
        }
    }

    #[test]
    fn a_sequential_reader_is_served_from_chunks_that_are_fetched_once() {
        for length in [1, 7, 100, 130] {
            let (mut readers, mut served, mut most) = (Readers::new(32), 0, 0);
            for start in (0..FILE).step_by(length as usize) {
                served += readers.read(1, start, length);
                most = most.max(readers.chunks());
            }
            assert!(served >= FILE - 130, "{length}: {served}");
            assert_eq!((readers.fetched_bytes, readers.chunks()), (served, 0), "{length}");
            assert!((8..=10).contains(&most), "{length}: {most}");
        }
    }

    #[test]
    fn long_streams_fetch_whole_stripes_while_each_has_room_for_one() {
        for (streams, length, fetches) in [(1, 100, 28), (8, 50, 29), (8, 7, 29), (16, 100, 100)] {
            let (mut readers, mut served) = (Readers { stripe_bytes: 4 * CHUNK, ..Readers::new(32) }, 0);
            for start in (0..FILE).step_by(length as usize) {
                served += (0..streams).map(|handle| readers.read(handle, start, length)).sum::<u64>();
            }
            assert_eq!(readers.fetched_bytes, served, "{streams} of {length}");
            assert!(served / streams >= FILE - CHUNK, "{streams} of {length}: {served}");
            assert_eq!(readers.fetches / streams as usize, fetches, "{streams} of {length}");
        }
    }

    #[test]
    fn requests_that_overtake_each_other_stay_one_stream() {
        let mut readers = Readers::new(32);
        let order = (0..20).chain((20..100).map(|chunk| chunk ^ 1));
        let served: u64 = order.map(|chunk| readers.read(1, chunk * CHUNK, CHUNK)).sum();
        assert_eq!((served, readers.fetched_bytes), (9_900, FILE - CHUNK));
    }

    #[test]
    fn readers_that_fill_the_page_cache_by_turns_share_a_stream() {
        for (is_paged, expected) in [(true, 9_900), (false, 0)] {
            let mut readers = Readers { is_paged, ..Readers::new(32) };
            let served: u64 = (0..100).map(|chunk| readers.read(chunk % 8, chunk * CHUNK, CHUNK)).sum();
            assert_eq!(served, expected);
        }
    }

    #[test]
    fn a_rank_that_lags_gets_what_was_fetched_for_it_after_the_others_have_ended() {
        let mut readers = Readers { is_paged: true, ..Readers::new(32) };
        let (late, timely): (Vec<u64>, Vec<u64>) = (0..100).partition(|chunk| *chunk > 20 && chunk % 8 == 0);
        timely.into_iter().for_each(|chunk| _ = readers.read(chunk % 8, chunk * CHUNK, CHUNK));
        (1..8).for_each(|handle| readers.streams.end(handle));
        assert!(late.into_iter().all(|chunk| readers.read(0, chunk * CHUNK, CHUNK) == CHUNK));
    }

    #[test]
    fn what_a_rank_has_read_far_ahead_is_not_fetched_again_until_its_pages_are_gone() {
        let mut readers = Readers { is_paged: true, ..Readers::new(32) };
        let (early, rest): (Vec<u64>, Vec<u64>) = (0..100).partition(|chunk| chunk % 20 == 19);
        early.into_iter().for_each(|chunk| _ = readers.read(1, chunk * CHUNK, CHUNK));
        let served: u64 = rest.into_iter().map(|chunk| readers.read(2, chunk * CHUNK, CHUNK)).sum();
        assert_eq!((served, readers.fetched_bytes), (9_400, 9_450));
        readers.streams.end(2);
        assert_eq!((0..100).map(|chunk| readers.read(3, chunk * CHUNK, CHUNK)).sum::<u64>(), 9_900);
        [1, 3].into_iter().for_each(|handle| readers.streams.end(handle));
        assert!(readers.streams.files.is_empty() && readers.streams.streams.is_empty());
    }

    #[test]
    fn chunks_wait_for_the_other_ranks_when_the_one_that_fetched_them_jumps_ahead() {
        let mut readers = Readers { is_paged: true, ..Readers::new(32) };
        readers.read(2, 99 * CHUNK, CHUNK);
        (0..20).chain([60]).for_each(|chunk| _ = readers.read(1, chunk * CHUNK, CHUNK));
        assert_eq!(readers.read(2, 20 * CHUNK, CHUNK), CHUNK);
    }

    #[test]
    fn strided_and_random_readers_fetch_next_to_nothing() {
        for (length, stride) in [(5, 10), (5, 40), (100, 800), (1, 3_571)] {
            let mut readers = Readers::new(32);
            (0..1_000).for_each(|record| _ = readers.read(1, record * stride % 10_000, length));
            assert_eq!(readers.fetched_bytes, 0, "{length} in {stride}");
        }
    }

    #[test]
    fn a_change_of_the_file_voids_its_chunks() {
        let mut readers = Readers::new(32);
        (0..10).for_each(|chunk| _ = readers.read(1, chunk * CHUNK, CHUNK));
        readers.version = DataVersion(2);
        assert_eq!((readers.read(1, 10 * CHUNK, CHUNK), readers.chunks()), (0, 0));
    }

    #[test]
    fn streams_share_the_chunks_and_an_idle_one_loses_its_own() {
        let mut readers = Readers::new(8);
        for chunk in 0..40 {
            let served = [1, 2].map(|handle| readers.read(handle, chunk * CHUNK, CHUNK));
            assert!(chunk < 20 || served == [CHUNK; 2], "{chunk}: {served:?}");
        }
        readers.now = 2 * IDLE;
        readers.read(1, 40 * CHUNK, CHUNK);
        assert_eq!(
            [1, 2].map(|handle| readers.streams.streams[&readers.streams.readers[&handle]].chunks.len()),
            [7, 0]
        );
        readers.streams.end(1);
        assert_eq!(readers.chunks(), 0);
    }
}
