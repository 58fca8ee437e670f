//! Backs the file mappings of `rfork`'s child with files again.
//!
//! The restorer makes all mappings anonymous memory, in which a page that is discarded with `MADV_DONTNEED` comes back
//! as zeros. So the child puts each file's content into a memfd, and maps that privately. Where pages have been
//! changed, the file's content travels through an *alias*, a second mapping that only the paused process has.
//!
//! Invariant: the caller has one thread and blocks all signals, so nothing else changes memory meanwhile.

#![allow(unsafe_code)]

use crate::image::duplicate_page;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::mm::{
    Advice, MapFlags, MprotectFlags, MremapFlags, ProtFlags, madvise, mmap, mprotect, mremap, mremap_fixed,
    munmap,
};
use rustix::process::{Resource, getrlimit};
use std::ffi::c_void;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::ptr::null_mut;

const PAGE: usize = 4_096;

/// A mapping of a file in this process.
pub struct FileMapping {
    start: usize,
    length: usize,
    protection: MprotectFlags,
    is_changed: bool,
    is_left_out_of_dumps: bool,
    /// How many of its bytes lie before the end of the file.
    content_length: usize,
    alias: Option<usize>,
}

fn errno_of(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

fn pointer(address: usize) -> *mut c_void {
    address as *mut c_void
}

/// The file mappings in the text of `smaps`.
fn parse(smaps: &str) -> Vec<FileMapping> {
    let (mut found, mut area) = (Vec::new(), None);
    for line in smaps.lines() {
        match (&Vec::from_iter(line.split_ascii_whitespace())[..], &mut area) {
            (["Anonymous:" | "Swap:", kib, _], Some(FileMapping { is_changed, .. })) => {
                *is_changed |= *kib != "0"
            }
            (["VmFlags:", flags @ ..], Some(area)) => area.is_left_out_of_dumps = flags.contains(&"dd"),
            ([range, permissions, _, _, inode, path @ ..], _) if !range.ends_with(':') => {
                found.extend(area.take());
                area =
                    FileMapping::new(range, permissions).filter(|_| *inode != "0" && path != ["/dev/zero"]);
            }
            _ => {}
        }
    }
    found.extend(area);
    found
}

impl FileMapping {
    fn new(range: &str, permissions: &str) -> Option<FileMapping> {
        let (start, end) = range.split_once('-')?;
        let [start, end] = [start, end].map(|text| usize::from_str_radix(text, 16).ok());
        let bits = [('r', MprotectFlags::READ), ('w', MprotectFlags::WRITE), ('x', MprotectFlags::EXEC)];
        let protection =
            bits.into_iter().filter(|bit| permissions.contains(bit.0)).map(|bit| bit.1).collect();
        Some(FileMapping {
            start: start?,
            length: end?.checked_sub(start?)?,
            protection,
            is_changed: false,
            is_left_out_of_dumps: false,
            content_length: 0,
            alias: None,
        })
    }

    /// Lists the mappings in the process that is about to be copied, and adds their aliases.
    pub fn prepare_all() -> Result<Vec<FileMapping>, Errno> {
        let smaps = std::fs::read("/proc/self/smaps").map_err(errno_of)?;
        let mut mappings = parse(&String::from_utf8_lossy(&smaps));
        for mapping in mappings.iter_mut().filter(|mapping| mapping.is_changed) {
            mapping.alias = match mapping.add_alias() {
                // The mapping is sealed, so the kernel discards none of its pages.
                Err(Errno::PERM) => None,
                alias => Some(alias?),
            };
        }
        // Through this file even protected pages can be read, but none beyond the end of their file.
        let memory = File::open("/proc/self/mem").map_err(errno_of)?;
        for mapping in &mut mappings {
            let is_readable =
                |end: &usize| memory.read_exact_at(&mut [0], (mapping.start + end - 1) as u64).is_ok();
            let mut ends = (1..=mapping.length / PAGE).rev().map(|pages| pages * PAGE);
            mapping.content_length = ends.find(is_readable).unwrap_or(0);
        }
        Ok(mappings)
    }

    fn add_alias(&self) -> Result<usize, Errno> {
        let seed = pointer(duplicate_page(self.start)?);
        // SAFETY: nothing else refers to the new page.
        unsafe {
            mprotect(seed, PAGE, MprotectFlags::READ)?;
            mremap(seed, PAGE, self.length, MremapFlags::MAYMOVE).map(|alias| alias as usize)
        }
    }

    /// Replaces the anonymous memory that the mapping has become in the copy.
    pub fn restore(&self) -> Result<(), Errno> {
        // `ulimit -f` applies to a memfd too, so a mapping may need several.
        let part_max =
            getrlimit(Resource::Fsize).current.map_or(usize::MAX, |bytes| bytes as usize) / PAGE * PAGE;
        if part_max == 0 {
            return Err(Errno::FBIG);
        }
        // SAFETY: the mapping only becomes more accessible.
        unsafe { mprotect(pointer(self.start), self.length, self.protection | MprotectFlags::READ)? };
        for offset in (0..self.length).step_by(part_max) {
            self.restore_part(offset, part_max.min(self.length - offset))?;
        }
        // SAFETY: the program does not know the alias.
        self.alias.map_or(Ok(()), |alias| unsafe { munmap(pointer(alias), self.length) })
    }

    fn restore_part(&self, offset: usize, length: usize) -> Result<(), Errno> {
        let (own, original) = (self.start + offset, self.alias.unwrap_or(self.start) + offset);
        // SAFETY: both ranges are readable, and each slice is used only while nothing writes to it.
        let bytes =
            |start: usize, length: usize| unsafe { std::slice::from_raw_parts(start as *const u8, length) };
        let file = File::from(memfd_create("copied", MemfdFlags::CLOEXEC)?);
        let content_length = self.content_length.saturating_sub(offset).min(length);
        file.write_all_at(bytes(original, content_length), 0).map_err(errno_of)?;
        let access = if self.alias.is_some() { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // SAFETY: the new mapping has the content of the old one when it takes its place, in one system call. The old
        // one may hold the C library's data, so nothing that changes those is called after the comparison has begun.
        unsafe {
            let new = mmap(null_mut(), length, access, MapFlags::PRIVATE | MapFlags::NORESERVE, &file, 0)?;
            for at in (0..content_length).step_by(PAGE).filter(|_| self.alias.is_some()) {
                if bytes(own + at, PAGE) != bytes(original + at, PAGE) {
                    new.byte_add(at).copy_from_nonoverlapping(pointer(own + at), PAGE);
                }
            }
            mprotect(new, length, self.protection)?;
            if self.is_left_out_of_dumps {
                madvise(new, length, Advice::LinuxDontDump)?;
            }
            mremap_fixed(new, length, length, MremapFlags::MAYMOVE, pointer(own)).map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMAPS: &str = "1000-3000 rw-p 00002000 08:01 7 /a b (deleted)\nAnonymous: 0 kB\nSwap: 4 kB\n\
        VmFlags: rd wr mr mw me\n\
        3000-4000 r-xp 00000000 08:01 8 /c\nAnonymous: 0 kB\n4000-8000 rw-p 00000000 00:00 0\nAnonymous: 8 kB\n\
        8000-9000 rw-p 00000000 00:05 4 /dev/zero\nAnonymous: 4 kB\n";

    #[test]
    fn only_files_are_listed_and_swapped_pages_count_as_changed() {
        let found =
            Vec::from_iter(parse(SMAPS).iter().map(|each| (each.start, each.length, each.is_changed)));
        assert_eq!(found, [(0x1000, 0x2000, true), (0x3000, 0x1000, false)]);
    }

    #[test]
    fn damaged_text_never_yields_more_mappings_than_areas() {
        let mut prng = base::Prng::new(100);
        for _ in 0..2_000 {
            let mut text = SMAPS.as_bytes().to_vec();
            text[prng.below(SMAPS.len() as u64) as usize] = prng.below(256) as u8;
            assert!(parse(&String::from_utf8_lossy(&text)).len() <= 4);
        }
    }
}
