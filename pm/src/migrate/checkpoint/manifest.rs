//! All of a checkpoint but its pages. These messages, and those of `wire::process_image`, are stored: their tags never change.

use super::format::Version;
use crate::image::arch::{ADDRESSES_END, PAGE};
use crate::image::state::survey::THREADS_MAX;
use crate::image::tracee::SCRATCH_BYTES;
use crate::wire::process_image::{CallSite, DescriptionKind, FileId, Image, MachineFeatures, Mapping};
use crate::wire::ranges::Range;
use crate::wire::{ProcessClocks, ranges};
use prost::Message;

/// More than `fs.nr_open` is on any system.
const DESCRIPTORS_MAX: u32 = 1 << 30;

#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    #[prost(message, required, tag = "1")]
    pub image: Image,
    #[prost(message, required, tag = "2")]
    pub machine: MachineFeatures,
    #[prost(message, required, tag = "3")]
    pub clocks: ProcessClocks,
    /// The pages that the file's records provide.
    #[prost(message, repeated, tag = "4")]
    pub pages: Vec<Range>,
    /// A free address for the restorer's scratch memory.
    #[prost(uint64, tag = "5")]
    pub scratch: u64,
    #[prost(message, repeated, tag = "6")]
    pub written: Vec<WrittenFile>,
    /// Known only under a supervisor.
    #[prost(message, optional, tag = "7")]
    pub positions: Option<Positions>,
    #[prost(message, repeated, tag = "8")]
    pub local_copies: Vec<LocalCopy>,
}

/// A node-local file that the process has open for reading.
#[derive(Clone, PartialEq, Message)]
pub struct LocalCopy {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub content: Vec<u8>,
}

/// How many bytes the process has read from, or written to, its relayed streams.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Positions {
    #[prost(uint64, tag = "1")]
    pub input: u64,
    #[prost(uint64, tag = "2")]
    pub output: u64,
    #[prost(uint64, tag = "3")]
    pub error: u64,
}

impl Positions {
    pub fn by_stream(self) -> [u64; 3] {
        [self.input, self.output, self.error]
    }
}

/// A file that the process has open for writing.
#[derive(Clone, PartialEq, Message)]
pub struct WrittenFile {
    #[prost(message, required, tag = "1")]
    pub file: FileId,
    /// The process can read it too, and so would see what was written after the checkpoint.
    #[prost(bool, tag = "2")]
    pub is_read: bool,
    /// It is open for appending, as other processes may have it too.
    #[prost(bool, tag = "3")]
    pub is_appended: bool,
    /// The process's next write goes to its end.
    #[prost(bool, tag = "4")]
    pub is_at_end: bool,
    /// Of all of it if `is_read`, and else of its last page if `is_at_end`.
    #[prost(fixed64, optional, tag = "5")]
    pub checksum: Option<u64>,
    /// A copy, if `is_read` and there was room.
    #[prost(bytes = "vec", optional, tag = "6")]
    pub content: Option<Vec<u8>>,
}

/// Why the image holds something that only a migration can carry. Whatever is not listed as restorable is refused.
pub fn obstacles(image: &Image) -> Vec<String> {
    use DescriptionKind::*;
    const RESTORABLE: [DescriptionKind; 13] = [
        File,
        Device,
        Stream,
        Terminal,
        Pipe,
        EventCounter,
        Timer,
        Signals,
        Epoll,
        SocketPair,
        Segment,
        OwnMemory,
        Ring,
    ];
    let is_lent =
        |file: &Option<FileId>| file.as_ref().is_some_and(|file| file.is_lent || file.loan.is_some());
    let mut reasons = Vec::new();
    for open in &image.descriptors {
        let what = match image.descriptions.get(open.description as usize) {
            Some(found) if found.kind() == Relayed || is_lent(&found.file) => "kept on another node",
            Some(found) if !found.locks.is_empty() => "a locked file",
            Some(found) if RESTORABLE.map(i32::from).contains(&found.kind) => continue,
            _ => "of a kind that no checkpoint holds",
        };
        reasons.push(format!("descriptor {} is {what}", open.number));
    }
    let writes_file = |mapping: &Mapping| {
        mapping.may_write && mapping.file.is_some() && !mapping.is_segment() && !mapping.is_ring()
    };
    let checks = [
        (!image.children.is_empty(), "it has child processes"),
        (image.mappings.iter().any(writes_file), "it has a writable shared mapping of a file"),
        (
            is_lent(&image.directory) || image.mappings.iter().any(|mapping| is_lent(&mapping.file)),
            "it uses files of another node",
        ),
    ];
    reasons.extend(checks.into_iter().filter(|check| check.0).map(|check| check.1.to_owned()));
    reasons
}

fn is_page_set(set: &[Range]) -> bool {
    let is_valid = |range: &Range| {
        range.start < range.end
            && range.end <= ADDRESSES_END
            && (range.start | range.end).is_multiple_of(PAGE)
    };
    set.iter().all(is_valid) && set.is_sorted_by(|one, next| one.end <= next.start)
}

/// Checks what the restorer relies on in a process. `address` is that of its scratch memory.
pub fn is_restorable(image: &Image, address: u64) -> bool {
    let mapped: Vec<Range> = image.mappings.iter().map(Mapping::range).collect();
    let scratch = [Range { start: address, end: address.saturating_add(2 * SCRATCH_BYTES) }];
    let is_site = |site: &CallSite| site.address.max(site.hook) < ADDRESSES_END;
    [&mapped[..], &scratch].into_iter().all(is_page_set)
        && address.trailing_zeros() >= 32
        && ranges::intersect(&scratch, &mapped).is_empty()
        && (1..=THREADS_MAX).contains(&image.threads.len())
        && image.descriptors.is_sorted_by(|one, next| one.number < next.number)
        && image.descriptors.iter().all(|open| open.number < DESCRIPTORS_MAX)
        && image.timers.iter().all(|timer| timer.id < i32::MAX as u32)
        && image.hooks.iter().flat_map(|hooks| &hooks.sites).all(is_site)
        && image.credentials.as_ref().is_some_and(|ids| ids.uids.len() == 4 && ids.capabilities.len() == 5)
        && image.cpu_numbers.iter().all(|numbers| numbers.is_valid())
        && image.layout.len() == 11
}

pub fn version_of(image: &Image) -> Version {
    let has_own_memory = image.descriptions.iter().any(|open| open.kind() == DescriptionKind::OwnMemory);
    if has_own_memory || image.ignores_trap() || !image.rings.is_empty() {
        Version::Third
    } else {
        Version::First
    }
}

impl Manifest {
    /// Decodes a manifest, and checks what the restorer relies on. The kernel checks the rest.
    pub fn parse(bytes: &[u8]) -> Option<Manifest> {
        Manifest::decode(bytes).ok().filter(Manifest::is_valid)
    }

    fn is_valid(&self) -> bool {
        let image = &self.image;
        let mapped: Vec<Range> = image.mappings.iter().map(Mapping::range).collect();
        is_restorable(image, self.scratch)
            && is_page_set(&self.pages)
            && ranges::subtract(&self.pages, &mapped).is_empty()
            && obstacles(image).is_empty()
    }

    pub fn pid(&self) -> u32 {
        self.image.threads[0].id
    }

    /// The pid, then the ids of the other threads.
    pub fn ids(&self) -> Vec<u32> {
        self.image.threads.iter().map(|thread| thread.id).collect()
    }

    pub fn has_stream(&self, stream: u32) -> bool {
        let mut all = self.image.descriptions.iter();
        all.any(|open| open.kind() == DescriptionKind::Stream && open.index == stream)
    }
}

#[cfg(any(test, fuzzing))]
pub(super) mod tests {
    use super::*;
    use crate::wire::process_image::{Descriptor, FileDescription, Thread, ThreadCredentials};

    pub fn sample() -> Manifest {
        let mapping = |start, end| Mapping { start, end, ..Mapping::default() };
        let image = Image {
            mappings: vec![mapping(0x1000, 0x9000), mapping(0x10_0000, 0x20_0000)],
            threads: vec![Thread { id: 40_000, ..Thread::default() }],
            descriptions: vec![FileDescription::default()],
            descriptors: vec![Descriptor { number: 3, ..Descriptor::default() }],
            credentials: Some(ThreadCredentials {
                uids: vec![7; 4],
                capabilities: vec![0; 5],
                ..Default::default()
            }),
            layout: vec![1; 11],
            ..Image::default()
        };
        let pages = vec![Range { start: 0x2000, end: 0x4000 }];
        Manifest { image, pages, scratch: 1 << 40, ..Manifest::default() }
    }

    #[test]
    fn a_mutated_manifest_is_refused_or_keeps_its_pages_in_its_mappings() {
        let (mut prng, whole) = (base::Prng::new(45), sample().encode_to_vec());
        assert_eq!(Manifest::parse(&whole), Some(sample()));
        for _ in 0..10_000 {
            let mut bytes = whole.clone();
            for _ in 0..1 + prng.below(3) {
                bytes[prng.below(whole.len() as u64) as usize] = prng.below(256) as u8;
            }
            let Some(found) = Manifest::parse(&bytes) else { continue };
            let is_mapped = |at| found.image.mappings.iter().any(|area| (area.start..area.end).contains(&at));
            assert!(found.pages.iter().all(|range| is_mapped(range.start) && is_mapped(range.end - 1)));
            assert!(!is_mapped(found.scratch) && !found.ids().is_empty());
        }
    }

    #[test]
    fn an_unknown_kind_of_descriptor_is_an_obstacle() {
        let mut manifest = sample();
        manifest.image.descriptions[0].set_kind(DescriptionKind::Relayed);
        assert_eq!(obstacles(&manifest.image), ["descriptor 3 is kept on another node"]);
        manifest.image.descriptions[0].kind = 99;
        assert_eq!(obstacles(&manifest.image), ["descriptor 3 is of a kind that no checkpoint holds"]);
        assert_eq!(Manifest::parse(&manifest.encode_to_vec()), None);
    }
}
