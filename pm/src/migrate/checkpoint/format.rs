//! The image file: a header, then a log of checksummed records. Numbers are 64 bits wide and little-endian.
//!
//! ```text
//!  header (a page)   magic, version, checksum, offset of the current manifest, end of that manifest
//!  record            a page: checksum, bytes in the body, number of addresses, the addresses; then the body, padded to pages
//! ```
//!
//! A record with addresses holds those pages of memory, and overrides earlier ones. One without holds a manifest.
//!
//! Invariant: nothing before the header's end changes, except the header's first sector, and that only after a sync.

#[cfg(fuzzing)]
pub mod fuzz;

use super::disk;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use rustix::fs::{Advice, fadvise};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

pub const PAGE: usize = 4_096;
/// With its head, a full record has 1 MiB.
pub const RECORD_PAGES_MAX: usize = 255;
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
const MAGIC: [u8; 8] = *b"SSICKPT\n";
const VERSION: u64 = Version::First as u64;
const NEWEST_VERSION: u64 = Version::Third as u64;
/// How much of a section is read before its pages are dropped from the page cache.
const CACHED_BYTES_MAX: u64 = 4 << 20;
/// The words of a record's head before its addresses.
const HEAD_WORDS: usize = 3;

#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("it is not a checkpoint")]
    Foreign,
    #[error(
        "it has format {0}, and this release reads up to {NEWEST_VERSION}; restart it with a newer release"
    )]
    Version(u64),
    #[error("it is truncated: {found} of {expected} bytes are left")]
    Truncated { found: u64, expected: u64 },
    #[error("it is damaged near byte {0}")]
    Damaged(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn word(page: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(page.as_chunks().0[index])
}

fn set_word(page: &mut [u8], index: usize, value: u64) {
    page.as_chunks_mut().0[index] = value.to_le_bytes();
}

fn record_checksum(head: &[u8], hashes: &[u128], offset: u64) -> u64 {
    let mut summary = head[8..PAGE].to_vec();
    hashes.iter().for_each(|hash| summary.extend_from_slice(&hash.to_le_bytes()));
    xxh3_64_with_seed(&summary, offset)
}

pub fn has_magic(file: &File) -> bool {
    let mut start = [0; MAGIC.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == MAGIC
}

/// A verified record.
#[derive(Debug, Default)]
pub struct Record {
    addresses: Vec<u64>,
    hashes: Vec<u128>,
    body: Vec<u8>,
}

impl Record {
    /// The record's pages that are in `wanted`, in runs: the address and the content.
    pub fn runs(&self, wanted: &[Range]) -> Vec<(u64, &[u8])> {
        let mut own = Vec::new();
        for start in &self.addresses {
            ranges::push(&mut own, Range { start: *start, end: start + PAGE as u64 });
        }
        let content = |run: Range| {
            let first = self.addresses.partition_point(|address| *address < run.start);
            (run.start, &self.body[first * PAGE..][..run.len() as usize])
        };
        ranges::intersect(&own, wanted).into_iter().map(content).collect()
    }
}

/// Reads the checkpoint that was current when the file was opened.
#[derive(Debug)]
pub struct Reader {
    file: File,
    manifest: u64,
    end: u64,
    /// The offsets of the records that are yet to be read.
    unread: Range,
    /// In a section, the offset up to which the page cache has been dropped.
    dropped: Option<u64>,
    record: Record,
}

impl Reader {
    pub fn open(file: File) -> Result<Reader, FormatError> {
        if !has_magic(&file) {
            return Err(FormatError::Foreign);
        }
        let require = |expected| match file.metadata()?.len() {
            found if found < expected => Err(FormatError::Truncated { found, expected }),
            _ => Ok(()),
        };
        require(PAGE as u64)?;
        let mut header = [0; PAGE];
        file.read_exact_at(&mut header, 0)?;
        let [version, checksum, manifest, end] = [1, 2, 3, 4].map(|index| word(&header, index));
        if checksum != xxh3_64_with_seed(&header[24..], version) {
            return Err(FormatError::Damaged(0));
        }
        if !(VERSION..=NEWEST_VERSION).contains(&version) {
            return Err(FormatError::Version(version));
        }
        require(end)?;
        let unread = Range { start: PAGE as u64, end: manifest };
        Ok(Reader { file, manifest, end, unread, dropped: None, record: Record::default() })
    }

    pub fn unread(&self) -> Range {
        self.unread
    }

    /// A reader of the records at these offsets. It leaves little in the page cache, which counts as a job's memory.
    pub fn section(&self, unread: Range) -> Result<Reader, FormatError> {
        let (file, record) = (self.file.try_clone()?, Record::default());
        Ok(Reader { file, unread, dropped: Some(unread.start), record, ..*self })
    }

    pub fn len(&self) -> u64 {
        self.end
    }

    pub fn manifest(&mut self) -> Result<&[u8], FormatError> {
        if self.read(self.manifest)? != self.end || !self.record.addresses.is_empty() {
            return Err(FormatError::Damaged(self.manifest));
        }
        Ok(&self.record.body)
    }

    /// The next record, oldest first.
    pub fn next_record(&mut self) -> Result<Option<&Record>, FormatError> {
        if self.unread.len() == 0 {
            return Ok(None);
        }
        self.unread.start = self.read(self.unread.start)?;
        if let Some(dropped) = &mut self.dropped
            && (self.unread.start - *dropped >= CACHED_BYTES_MAX || self.unread.len() == 0)
        {
            // The ranges overlap, because the kernel keeps a large folio of which only a part is named.
            let start = std::mem::replace(dropped, self.unread.start).saturating_sub(CACHED_BYTES_MAX);
            let _ = fadvise(&self.file, start, NonZero::new(self.unread.start - start), Advice::DontNeed);
        }
        Ok(Some(&self.record))
    }

    /// Reads the record at `offset`, and returns its end.
    fn read(&mut self, offset: u64) -> Result<u64, FormatError> {
        let require = |is_so: bool| if is_so { Ok(()) } else { Err(FormatError::Damaged(offset)) };
        let (mut head, body) = ([0; PAGE], offset.saturating_add(PAGE as u64));
        require(body <= self.end)?;
        self.file.read_exact_at(&mut head, offset)?;
        let [checksum, length, count] = [0, 1, 2].map(|index| word(&head, index));
        require(count <= RECORD_PAGES_MAX as u64 && length <= MANIFEST_BYTES_MAX)?;
        let padded = length.next_multiple_of(PAGE as u64);
        require((count == 0 || length == count * PAGE as u64) && padded <= self.end - body)?;
        let record = &mut self.record;
        if record.body.len() != padded as usize {
            record.body = vec![0; padded as usize];
        }
        self.file.read_exact_at(&mut record.body, body)?;
        record.hashes = record.body.chunks(PAGE).map(xxh3_128).collect();
        require(checksum == record_checksum(&head, &record.hashes, offset))?;
        record.body.truncate(length as usize);
        record.addresses = (0..count as usize).map(|index| word(&head, HEAD_WORDS + index)).collect();
        require(record.addresses.is_sorted_by(|one, next| one < next))?;
        require(record.addresses.iter().all(|address| address % PAGE as u64 == 0 && address >> 63 == 0))?;
        Ok(body + padded)
    }
}

/// Appends checkpoints. After an error it must be dropped, which removes what it has not committed.
#[derive(Debug)]
pub struct Writer {
    file: File,
    version: u64,
    committed: u64,
    end: u64,
    /// The hash of the latest stored version of each page, by address.
    stored: HashMap<u64, u128>,
}

impl Writer {
    /// Starts a log in an empty file.
    pub fn new(file: File) -> Writer {
        Writer { file, version: VERSION, committed: 0, end: PAGE as u64, stored: HashMap::new() }
    }

    /// Continues a log, after verifying all of it: the next checkpoint will depend on its pages.
    pub fn continuing(mut reader: Reader) -> Result<Writer, FormatError> {
        let mut stored = HashMap::new();
        while let Some(record) = reader.next_record()? {
            stored.extend(record.addresses.iter().copied().zip(record.hashes.iter().copied()));
        }
        reader.file.set_len(reader.end)?;
        Ok(Writer { file: reader.file, version: VERSION, committed: reader.end, end: reader.end, stored })
    }

    /// Sets the version for the next commit.
    pub fn set_version(&mut self, version: Version) {
        self.version = version as u64;
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn len(&self) -> u64 {
        self.end
    }

    /// Stores those of `pages` that differ from their stored versions. `record` has a spare page and then their content, and is
    /// overwritten.
    pub fn add_pages(&mut self, pages: &[Range], record: &mut [u8]) -> io::Result<()> {
        let mut hashes = Vec::new();
        record[..PAGE].copy_from_slice(&[0; PAGE]);
        let addresses = pages.iter().flat_map(|range| (range.start..range.end).step_by(PAGE));
        for (from, address) in (PAGE..).step_by(PAGE).zip(addresses) {
            let hash = xxh3_128(&record[from..from + PAGE]);
            if self.stored.insert(address, hash) != Some(hash) {
                set_word(record, HEAD_WORDS + hashes.len(), address);
                hashes.push(hash);
                if from != hashes.len() * PAGE {
                    record.copy_within(from..from + PAGE, hashes.len() * PAGE);
                }
            }
        }
        if hashes.is_empty() {
            return Ok(());
        }
        set_word(record, 1, (hashes.len() * PAGE) as u64);
        set_word(record, 2, hashes.len() as u64);
        self.append(&mut record[..(1 + hashes.len()) * PAGE], &hashes)
    }

    /// Frees the hashes of the stored pages, so that none counts as stored.
    pub fn forget_pages(&mut self) {
        self.stored.clear();
    }

    fn append(&mut self, record: &mut [u8], hashes: &[u128]) -> io::Result<()> {
        set_word(record, 0, record_checksum(record, hashes, self.end));
        disk::write(&self.file, record, self.end)?;
        self.end += record.len() as u64;
        Ok(())
    }

    /// Makes `manifest` and the pages so far the current checkpoint, durably.
    pub fn commit(&mut self, manifest: &[u8]) -> io::Result<()> {
        if manifest.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(io::Error::other("the process takes more than 256 MiB to describe"));
        }
        let (offset, mut record) = (self.end, vec![0; PAGE + manifest.len().next_multiple_of(PAGE)]);
        record[PAGE..][..manifest.len()].copy_from_slice(manifest);
        set_word(&mut record, 1, manifest.len() as u64);
        let hashes: Vec<u128> = record[PAGE..].chunks(PAGE).map(xxh3_128).collect();
        self.append(&mut record, &hashes)?;
        disk::sync(&self.file)?;
        // A write that fails may still have taken effect, so the records must stay from here on.
        self.committed = self.end;
        disk::write(&self.file, &header(self.version, offset, self.end), 0)?;
        disk::sync(&self.file)
    }
}

/// All versions have one layout. An image has the lowest that keeps earlier releases from misreading its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    First = 1,
    /// Release 0.4 has added shared pages, the files of sockets, and mapped locks.
    Second = 2,
    /// Release 0.5 has added closed TCP connections, an ignored SIGTRAP, `/proc/self/mem`, and io_urings.
    Third = 3,
}

fn header(version: u64, manifest: u64, end: u64) -> [u8; PAGE] {
    let mut header = [0; PAGE];
    for (index, value) in [u64::from_le_bytes(MAGIC), version, 0, manifest, end].into_iter().enumerate() {
        set_word(&mut header, index, value);
    }
    let checksum = xxh3_64_with_seed(&header[24..], version);
    set_word(&mut header, 2, checksum);
    header
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|found| found.len() > self.committed) {
            // This only frees space: readers ignore the rest.
            let _ = self.file.set_len(self.committed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;
    use std::collections::BTreeMap;

    /// The manifest, and the byte that fills each page.
    type State = (Vec<u8>, BTreeMap<u64, u8>);

    fn file_of(bytes: &[u8]) -> File {
        let file = File::from(rustix::fs::memfd_create("image", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(bytes, 0).unwrap();
        file
    }

    fn bytes_of(writer: &Writer) -> Vec<u8> {
        let mut bytes = vec![0; writer.len() as usize];
        writer.file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    fn load(bytes: &[u8]) -> Result<State, FormatError> {
        let mut reader = Reader::open(file_of(bytes))?;
        let mut state = (reader.manifest()?.to_vec(), BTreeMap::new());
        while let Some(record) = reader.next_record()? {
            for (start, content) in record.runs(&[Range { start: 0, end: u64::MAX }]) {
                state.1.extend((start..).step_by(PAGE).zip(content.chunks(PAGE).map(|page| page[9])));
            }
        }
        Ok(state)
    }

    /// Changes a few pages, saves all, and checks that only the changed ones were written.
    fn advance(prng: &mut Prng, state: &mut State, writer: &mut Writer) {
        let (before, length) = (state.1.clone(), writer.len());
        for _ in 0..1 + prng.below(4) {
            state.1.insert(prng.below(8) * PAGE as u64, prng.below(3) as u8);
        }
        state.0 = vec![prng.below(256) as u8; prng.below(6_000) as usize];
        let (mut pages, mut record) = (Vec::new(), vec![7; PAGE]);
        for (start, byte) in &state.1 {
            ranges::push(&mut pages, Range { start: *start, end: start + PAGE as u64 });
            record.extend_from_slice(&[*byte; PAGE]);
        }
        writer.add_pages(&pages, &mut record).unwrap();
        let changed = state.1.iter().filter(|(address, byte)| before.get(address) != Some(byte)).count();
        assert_eq!((writer.len() - length) as usize, (changed + changed.min(1)) * PAGE);
        writer.commit(&state.0).unwrap();
    }

    fn sample(prng: &mut Prng) -> (Vec<u8>, State) {
        let (mut writer, mut state) = (Writer::new(file_of(&[])), State::default());
        (0..2).for_each(|_| advance(prng, &mut state, &mut writer));
        (bytes_of(&writer), state)
    }

    #[test]
    fn any_flipped_bit_or_missing_tail_is_refused() {
        let mut prng = Prng::new(45);
        let (whole, _) = sample(&mut prng);
        let heads = (0..whole.len()).step_by(PAGE).flat_map(|page| page..page + 40);
        for at in heads.chain((0..whole.len()).step_by(97)) {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << prng.below(8);
            assert!(matches!(load(&bytes), Err(FormatError::Damaged(_) | FormatError::Foreign)), "{at}");
            assert!(matches!(load(&whole[..at]), Err(FormatError::Truncated { .. } | FormatError::Foreign)));
        }
    }

    #[test]
    fn wrong_numbers_under_right_checksums_are_refused() {
        let mut prng = Prng::new(45);
        let (whole, _) = sample(&mut prng);
        let (manifest, end) = (word(&whole, 3), word(&whole, 4));
        let with_header = |header: [u8; PAGE]| load(&[&header, &whole[PAGE..]].concat());
        assert!(matches!(with_header(header(4, manifest, end)), Err(FormatError::Version(4))));
        let first = &whole[2 * PAGE..][..word(&whole[PAGE..], 1) as usize];
        let hashes: Vec<u128> = first.chunks(PAGE).map(xxh3_128).collect();
        for _ in 0..300 {
            let wrong = u64::MAX >> prng.below(64) | 0x101;
            assert!(with_header(header(VERSION, wrong, end)).is_err());
            assert!(with_header(header(VERSION, manifest, wrong)).is_err());
            let mut bytes = whole.clone();
            let head = &mut bytes[PAGE..];
            set_word(head, 1 + prng.below(3) as usize, wrong);
            set_word(head, 0, record_checksum(head, &hashes, PAGE as u64));
            assert!(matches!(load(&bytes), Err(FormatError::Damaged(_))));
        }
    }

    #[test]
    fn format_1_does_not_change() {
        let mut writer = Writer::new(file_of(&[]));
        writer.add_pages(&[Range { start: 0x5000, end: 0x7000 }], &mut [3; 3 * PAGE]).unwrap();
        writer.commit(b"manifest").unwrap();
        assert_eq!(xxh3_64_with_seed(&bytes_of(&writer), 0), 0xfd88_3402_570b_cc49);
    }
}
