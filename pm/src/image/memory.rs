//! The address space of a process: its mappings, and which pages must travel.

pub mod copies;
pub mod file_use;
pub mod reader;
pub mod rebuild;
pub mod shared_memory;
pub mod tracking;
pub mod vdso;

use super::arch::{ADDRESSES_END, PAGE};
use super::files::FileResolver;
use super::process::{Process, shown};
use super::tracee::SCRATCH_BYTES;
use super::{Error, ErrorContext};
use crate::wire::loans::ObjectId;
use crate::wire::process_image::Mapping;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use file_use::FileUse;
use reader::{EXCLUSIVE, PageReader};

/// Flags of `smaps` that madvise(2) sets.
const ADVICE: [(&str, i32); 8] = [
    ("dc", libc::MADV_DONTFORK),
    ("dd", libc::MADV_DONTDUMP),
    ("wf", libc::MADV_WIPEONFORK),
    ("hg", libc::MADV_HUGEPAGE),
    ("nh", libc::MADV_NOHUGEPAGE),
    ("sr", libc::MADV_SEQUENTIAL),
    ("rr", libc::MADV_RANDOM),
    ("mg", libc::MADV_MERGEABLE),
];
/// Flags of `smaps` that prevent a move.
const UNMOVABLE: [(&str, &str); 6] = [
    ("io", "device memory"),
    ("pf", "device memory"),
    ("ht", "hugetlb memory"),
    ("ss", "a shadow stack"),
    ("sl", "sealed memory"),
    ("um", "memory that a userfaultfd handles"),
];
const SPECIAL: [&[u8]; 3] = [b"[vdso]", b"[vvar]", b"[vvar_vclock]"];
/// MAP_DROPPABLE, which the C library uses for the state of getrandom(3).
const DROPPABLE: i32 = 0x08;
/// Before Linux 6.19 `smaps` does not mark areas with guard pages, so untouched ones up to this size are searched too.
const UNMARKED_GUARDED_BYTES_MAX: u64 = 16 << 20;

/// An entry of `/proc/PID/smaps`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemoryArea {
    pub range: Range,
    permissions: String,
    offset: u64,
    pub device: u64,
    pub inode: u64,
    pub path: Vec<u8>,
    flags: String,
    /// The area's private bytes: anonymous, or copied on write.
    pub private_bytes: u64,
    has_key: bool,
}

impl MemoryArea {
    fn has(&self, flag: &str) -> bool {
        self.flags.split(' ').any(|own| own == flag)
    }

    pub fn object(&self) -> ObjectId {
        ObjectId { device: self.device, number: self.inode }
    }

    pub fn is_shared(&self) -> bool {
        self.permissions.ends_with('s')
    }

    pub fn is_special(&self) -> bool {
        SPECIAL.contains(&&self.path[..])
    }

    pub fn is_code(&self) -> bool {
        self.permissions == "r-xp"
    }

    pub fn is_libc(&self) -> bool {
        let name = self.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        [&b"libc.so"[..], b"libc-2.", b"ld-musl"].iter().any(|prefix| name.starts_with(prefix))
    }

    /// True if its pages begin as zeros.
    fn is_anonymous(&self) -> bool {
        self.inode == 0 || self.path == b"/dev/zero" && !self.is_shared()
    }

    /// True if discarding a page of this area of a file could undo a change.
    pub fn hides_originals(&self) -> bool {
        self.private_bytes > 0 && !self.is_shared()
    }

    /// The flags of mlock2(2), if the area is locked.
    pub fn lock_flags(&self) -> Option<u32> {
        self.has("lo").then(|| if self.has("lf") { libc::MLOCK_ONFAULT } else { 0 })
    }

    /// The area as [`Tracee::add_aliases`](super::tracee::Tracee::add_aliases) has mapped it again at `range`.
    pub fn alias_at(&self, range: Range) -> MemoryArea {
        MemoryArea {
            range,
            permissions: "r--p".into(),
            flags: String::new(),
            private_bytes: 0,
            ..self.clone()
        }
    }

    fn may_have_guards(&self) -> bool {
        self.has("gu") || self.inode == 0 && self.has("wr") && self.range.len() <= UNMARKED_GUARDED_BYTES_MAX
    }

    /// True for plain anonymous memory, which pre-copy can send.
    pub fn is_trackable(&self) -> bool {
        self.inode == 0 && !self.is_special() && self.private_bytes > 0 && !self.has("gd") && !self.has("dp")
    }

    pub fn obstacle(&self) -> Option<&'static str> {
        let flagged = UNMOVABLE.iter().find(|(flag, _)| self.has(flag)).map(|(_, what)| *what);
        match flagged {
            // Before Linux 6.10, a ring looks like device memory.
            _ if self.is_special() || self.is_ring() => None,
            Some(what) => Some(what),
            None if self.is_shared() && shown(&self.path).contains("/.ssi-segments/") => {
                Some("System V shared memory")
            }
            None if self.has_key => Some("memory with a protection key"),
            None if self.range.end > ADDRESSES_END => Some("memory above the usual address space"),
            None => None,
        }
    }

    /// True for a queue of an io_uring.
    pub fn is_ring(&self) -> bool {
        self.path == super::files::RING_PATH
    }

    /// The mapping without its file.
    pub fn mapping(&self) -> Mapping {
        let bits = [('r', libc::PROT_READ), ('w', libc::PROT_WRITE), ('x', libc::PROT_EXEC)];
        let protection: i32 =
            bits.iter().filter(|(letter, _)| self.permissions.contains(*letter)).map(|bit| bit.1).sum();
        let sharing = match () {
            () if self.is_shared() => libc::MAP_SHARED,
            () if self.has("dp") => DROPPABLE,
            () => libc::MAP_PRIVATE,
        };
        let options = [("gd", libc::MAP_GROWSDOWN), ("nr", libc::MAP_NORESERVE)];
        let options: i32 = options.iter().filter(|(flag, _)| self.has(flag)).map(|option| option.1).sum();
        Mapping {
            start: self.range.start,
            end: self.range.end,
            protection: protection as u32,
            flags: (sharing | options) as u32,
            file: None,
            offset: self.offset,
            special: if self.is_special() { shown(&self.path) } else { String::new() },
            advice: ADVICE.iter().filter(|(flag, _)| self.has(flag)).map(|advice| advice.1 as u32).collect(),
            locked: self.has("lo"),
            tracked: self.has("uw"),
            guards: Vec::new(),
            may_write: self.is_shared() && self.has("mw"),
            content: Vec::new(),
            copied_inode: 0,
            alias: 0,
            bytes_beyond_end: 0,
        }
    }
}

/// Parses `maps` or `smaps`.
fn parse(text: &[u8]) -> Vec<MemoryArea> {
    let mut areas: Vec<MemoryArea> = Vec::new();
    for line in text.split(|byte| *byte == b'\n') {
        match (line.first(), areas.last_mut()) {
            (Some(b'0'..=b'9' | b'a'..=b'f'), _) => areas.extend(parse_header(line)),
            (Some(b'A' | b'S' | b'P' | b'V'), Some(area)) => {
                let value = |name: &[u8]| line.strip_prefix(name).and_then(|rest| str::from_utf8(rest).ok());
                let number = |text: &str| text.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0);
                if let Some(kib) = value(b"Anonymous:").or_else(|| value(b"Swap:")) {
                    area.private_bytes = area.private_bytes.saturating_add(number(kib).saturating_mul(1_024));
                } else if let Some(key) = value(b"ProtectionKey:") {
                    area.has_key = number(key) != 0;
                } else if let Some(flags) = value(b"VmFlags:") {
                    area.flags = flags.to_owned();
                }
            }
            _ => {}
        }
    }
    areas.retain(|area| area.path != b"[vsyscall]");
    areas
}

fn parse_header(line: &[u8]) -> Option<MemoryArea> {
    let mut words = line.splitn(6, |byte| *byte == b' ');
    let mut word = || str::from_utf8(words.next()?).ok();
    let ((start, end), permissions, offset, (major, minor), inode) =
        (word()?.split_once('-')?, word()?, word()?, word()?.split_once(':')?, word()?);
    let hex = |text| u64::from_str_radix(text, 16).ok();
    Some(MemoryArea {
        range: Range { start: hex(start)?, end: hex(end)? },
        permissions: permissions.to_owned(),
        offset: hex(offset)?,
        device: rustix::fs::makedev(hex(major)? as u32, hex(minor)? as u32),
        inode: inode.parse().ok()?,
        path: words.next().unwrap_or_default().trim_ascii_start().to_vec(),
        ..MemoryArea::default()
    })
}

pub fn areas(process: Process) -> Result<Vec<MemoryArea>, Error> {
    Ok(parse(&process.read("smaps")?))
}

/// The areas without their flags and sizes, which take long to count.
pub fn bare_areas(process: Process) -> Result<Vec<MemoryArea>, Error> {
    Ok(parse(&process.read("maps")?))
}

/// The shared mappings in the text of `maps`.
pub fn shared_in(maps: &[u8]) -> Vec<(ObjectId, FileUse)> {
    let text = String::from_utf8_lossy(maps);
    let areas =
        text.lines().filter(|line| line.contains("s ")).filter_map(|line| parse_header(line.as_bytes()));
    let usage =
        |area: &MemoryArea| if area.permissions.contains('w') { FileUse::Writes } else { FileUse::Maps };
    areas.filter(MemoryArea::is_shared).map(|area| (area.object(), usage(&area))).collect()
}

/// The mappings that the kernel provides.
pub fn special(process: Process) -> Result<Vec<Mapping>, Error> {
    Ok(parse(&process.read("maps")?)
        .iter()
        .filter(|area| area.is_special())
        .map(MemoryArea::mapping)
        .collect())
}

pub fn vdso(mappings: &[Mapping]) -> Result<Range, Error> {
    let found = mappings.iter().find(|mapping| mapping.special == "[vdso]");
    found.map(Mapping::range).ok_or_else(|| Error::refused("it has no vDSO"))
}

/// One mapping for each area. A private one whose file is deleted, or is among `missing`, has no file and travels as a copy. So does
/// one of a borrowed file. Shared ones are left for `shared_memory`.
pub fn mappings(
    areas: &[MemoryArea],
    files: &mut FileResolver,
    missing: &[Vec<u8>],
    reasons: &mut Vec<String>,
) -> Vec<Mapping> {
    let mut describe = |area: &MemoryArea| {
        let mut mapping = area.mapping();
        let mut obstacle = area.obstacle();
        if obstacle.is_none() && area.inode != 0 && !area.is_shared() {
            match &files.lender {
                Some(lender) if lender.directories.lost.iter().any(|lost| lost.1 == area.device) => {
                    obstacle = Some("a file of a lost node")
                }
                Some(lender)
                    if lender.directories.around(&area.path).is_some()
                        && !matches!(lender.borrowed(area.device), Ok(None)) => {}
                _ if missing.contains(&area.path) => {}
                _ => mapping.file = files.identify(&area.path).filter(|file| file.inode == area.inode),
            }
            if mapping.file.is_none() && !area.is_anonymous() {
                mapping.copied_inode = area.inode;
            }
        }
        if let Some(what) = obstacle {
            reasons.push(
                format!("it has {what} at {:#x} {}", area.range.start, shown(&area.path)).trim_end().into(),
            );
        }
        mapping
    };
    areas.iter().map(&mut describe).collect()
}

/// An address for scratch memory, far from where the kernel puts programs, heaps and libraries.
pub fn free_address(areas: &[MemoryArea]) -> Result<u64, Error> {
    let is_free = |start: &u64| {
        areas.iter().all(|area| area.range.end <= *start || area.range.start >= start + 2 * SCRATCH_BYTES)
    };
    let mut candidates = (0x1357_0000_0000..ADDRESSES_END).step_by(1 << 36);
    candidates.find(is_free).ok_or_else(|| Error::refused("its address space is full"))
}

/// The pages that the target cannot get from a file.
#[derive(Debug, Default)]
pub struct PrivatePages {
    pub all: Vec<Range>,
    /// The pages that another process may have too, as a result of fork(2).
    pub shared: Vec<Range>,
    /// The pages not written since they were last write-protected.
    pub clean: Vec<Range>,
    /// Guard pages, which have no content.
    pub guards: Vec<Range>,
    /// The pages of copies that lie beyond the end of their file, and have no content either.
    beyond_end: Vec<Range>,
}

impl PrivatePages {
    /// Records in the `mappings` which of their pages have no content.
    pub fn mark_empty(&self, mappings: &mut [Mapping]) {
        for mapping in mappings {
            mapping.guards = ranges::intersect(&[mapping.range()], &self.guards);
            mapping.bytes_beyond_end =
                ranges::bytes(&ranges::intersect(&[mapping.range()], &self.beyond_end));
        }
    }
}

/// Finds the pages of a stopped process. `mappings` correspond to `areas`.
pub fn pages(process: Process, areas: &[MemoryArea], mappings: &[Mapping]) -> Result<PrivatePages, Error> {
    const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;
    const OF_FILE: u64 = 1 << 61;
    const GUARD: u64 = 1 << 58;
    const PROTECTED: u64 = 1 << 57;
    let (reader, mut pages, mut zeros) = (PageReader::of(process)?, PrivatePages::default(), Vec::new());
    for (area, mapping) in areas.iter().zip(mappings).filter(|(area, _)| !area.is_special()) {
        mapping.content.iter().for_each(|range| ranges::push(&mut pages.all, *range));
        if !area.is_anonymous() && mapping.file.is_none() && mapping.alias == 0 {
            // Pages beyond the end of the file cannot be read.
            let ends_before =
                |end| reader.read_shared(&[Range { start: end - PAGE, end }], &mut Vec::new()).is_err();
            let mut copied = area.range;
            while copied.len() > 0 && ends_before(copied.end) {
                copied.end -= PAGE;
            }
            ranges::push(&mut pages.all, copied);
            ranges::push(&mut pages.shared, copied);
            ranges::push(&mut pages.beyond_end, Range { start: copied.end, end: area.range.end });
            continue;
        }
        if area.private_bytes == 0 && !area.may_have_guards() || area.has("dp") || area.is_shared() {
            continue;
        }
        let mut found_bytes = 0;
        let mut sort = |run: Range, entry: u64| {
            if entry & GUARD != 0 {
                ranges::push(&mut pages.guards, run);
            } else if entry & PRESENT_OR_SWAPPED != 0 && (area.inode == 0 || entry & OF_FILE == 0) {
                found_bytes += run.len();
                ranges::push(&mut pages.all, run);
                if entry & EXCLUSIVE == 0 {
                    ranges::push(&mut pages.shared, run);
                }
                if mapping.tracked && entry & PROTECTED != 0 {
                    ranges::push(&mut pages.clean, run);
                }
            }
        };
        for part in if area.has("gu") { vec![area.range] } else { reader.populated_parts(area.range) } {
            reader.visit_runs(part, &mut sort).context("read the page map")?;
        }
        // The page map shows a page that was only read as present, but `smaps` does not count it.
        if area.is_anonymous() && found_bytes > area.private_bytes {
            let shared = ranges::intersect(&[area.range], &pages.shared);
            let found = reader.zero_pages(area.range, &shared, found_bytes - area.private_bytes);
            zeros.extend(found.context("read the process's memory")?);
        }
    }
    pages.all = ranges::subtract(&pages.all, &zeros);
    pages.shared = ranges::subtract(&pages.shared, &zeros);
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMAPS: &[u8] = b"1000-3000 rw-s 00002000 00:01 77    /dev/shm/a b (deleted)\nAnonymous:  0 kB\nVmFlags: rd wr sh mw \n\
        4000-8000 rw-p 00000000 00:00 0 \nAnonymous:  8 kB\nAnonHugePages: 4 kB\nSwap: 4 kB\nSwapPss: 4 kB\nVmFlags: rd wr mw nr hg \n";

    #[test]
    fn smaps_gives_sizes_flags_and_obstacles() {
        let [shared, heap] = &parse(SMAPS)[..] else { panic!("two areas") };
        assert_eq!((&shared.path[..], shared.offset), (&b"/dev/shm/a b (deleted)"[..], 0x2000));
        assert_eq!((shared.mapping().may_write, shared.device, heap.obstacle()), (true, 1, None));
        assert_eq!((heap.private_bytes, heap.mapping().advice), (12 << 10, vec![libc::MADV_HUGEPAGE as u32]));
        assert_eq!(heap.mapping().flags as i32, libc::MAP_PRIVATE | libc::MAP_NORESERVE);
    }

    #[test]
    fn damaged_text_never_yields_more_areas_than_lines() {
        let mut prng = base::Prng::new(28);
        for _ in 0..2_000 {
            let mut text = SMAPS.to_vec();
            text[prng.below(SMAPS.len() as u64) as usize] = prng.below(256) as u8;
            assert!(parse(&text).iter().map(MemoryArea::mapping).count() <= 3);
        }
    }
}
