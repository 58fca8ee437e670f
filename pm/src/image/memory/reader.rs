//! Reads the pages of another process without making it use more memory.
//!
//! process_vm_readv(2) pins the pages, and before that the kernel gives the process its own copy of each one that fork(2)
//! has shared. `/proc/PID/mem` copies none and ignores page protection, but is slower.

use crate::image::arch::PAGE;
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::sys::inject;
use crate::wire::ranges::{self, Range};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The bit of a `pagemap` entry whose page is in memory, and is mapped only once.
pub const EXCLUSIVE: u64 = 1 << 56;
const ENTRY_BYTES: u64 = 8;
const ENTRIES_AT_ONCE: u64 = 16 << 10;
/// A smaller area's entries are read sooner than the kernel lists its pages.
const LISTED_BYTES_MIN: u64 = 64 << 20;
/// Reading the entries of a smaller gap costs less than another system call.
const SKIPPED_BYTES_MIN: u64 = 1 << 20;
const COMPARED_AT_ONCE: u64 = 256 << 10;

#[derive(Debug)]
pub struct PageReader {
    pid: u32,
    memory: File,
    pagemap: File,
}

impl PageReader {
    pub fn of(process: Process) -> Result<PageReader, Error> {
        PageReader::open(process.0, &process.path("")).context("open the process's memory")
    }

    /// `directory` is that of the process in procfs.
    pub fn open(pid: u32, directory: &Path) -> io::Result<PageReader> {
        let (memory, pagemap) = (File::open(directory.join("mem"))?, File::open(directory.join("pagemap"))?);
        Ok(PageReader { pid, memory, pagemap })
    }

    /// The parts of an area outside of which it has no pages. The page map has 2 GiB for each TiB, however empty that is,
    /// but only Linux 6.7 can tell what to skip.
    pub fn populated_parts(&self, area: Range) -> Vec<Range> {
        let list = || inject::populated_pages(self.pagemap.as_fd(), area);
        let Some(Ok(listed)) = (area.len() >= LISTED_BYTES_MIN).then(list) else { return vec![area] };
        let mut parts = Vec::new();
        for run in listed {
            ranges::push(&mut parts, Range { end: area.end.min(run.end + SKIPPED_BYTES_MIN), ..run });
        }
        parts
    }

    /// Passes each run of pages with equal flags to `visit`, with the `pagemap` entry of its first page.
    pub fn visit_runs(&self, range: Range, mut visit: impl FnMut(Range, u64)) -> io::Result<()> {
        let (mut start, mut entries) = (range.start, Vec::new());
        while start < range.end {
            entries
                .resize(((range.end - start).div_ceil(PAGE).min(ENTRIES_AT_ONCE) * ENTRY_BYTES) as usize, 0);
            self.pagemap.read_exact_at(&mut entries, start / PAGE * ENTRY_BYTES)?;
            let all = entries.as_chunks::<8>().0;
            // One comparison of bytes finds that all entries are equal, as those of unused addresses are.
            if entries[8..] == entries[..entries.len() - 8] {
                let end = start + all.len() as u64 * PAGE;
                visit(Range { start, end }, u64::from_le_bytes(all[0]));
                start = end;
                continue;
            }
            // The flags are in the last byte.
            for run in all.chunk_by(|one, other| one[7] == other[7]) {
                let end = start + run.len() as u64 * PAGE;
                visit(Range { start, end }, u64::from_le_bytes(run[0]));
                start = end;
            }
        }
        Ok(())
    }

    /// Appends `pages` to `buffer`, in the faster way if the process shares none of them.
    pub fn read(&self, pages: &[Range], buffer: &mut Vec<u8>) -> io::Result<()> {
        let (before, length, mut is_exclusive) = (buffer.len(), ranges::bytes(pages) as usize, true);
        for range in pages {
            self.visit_runs(*range, |_, entry| is_exclusive &= entry & EXCLUSIVE != 0)?;
        }
        if is_exclusive {
            buffer.reserve(length);
            inject::read_memory(self.pid, pages, buffer);
            if buffer.len() == before + length {
                return Ok(());
            }
            buffer.truncate(before);
        }
        self.read_shared(pages, buffer)
    }

    /// Appends `pages` to `buffer` in the slower way.
    pub fn read_shared(&self, pages: &[Range], buffer: &mut Vec<u8>) -> io::Result<()> {
        pages.iter().try_for_each(|range| {
            let start = buffer.len();
            (0..range.len() / PAGE).for_each(|_| buffer.extend_from_slice(&[0; PAGE as usize]));
            self.memory.read_exact_at(&mut buffer[start..], range.start)
        })
    }

    /// Finds the pages of an anonymous `area` that were only read, and so are the kernel's page of zeros. They are among
    /// `shared`, and should have `expected_bytes`. The result may have other pages of zeros too.
    pub fn zero_pages(&self, area: Range, shared: &[Range], expected_bytes: u64) -> io::Result<Vec<Range>> {
        // Only Linux 6.7 can list them, and at first it missed the huge ones.
        let listed = inject::zero_pages(self.pagemap.as_fd(), area).unwrap_or_default();
        if ranges::bytes(&listed) >= expected_bytes {
            return Ok(listed);
        }
        Ok(ranges::union(&listed, &self.full_of_zeros(&ranges::subtract(shared, &listed))?))
    }

    fn full_of_zeros(&self, pages: &[Range]) -> io::Result<Vec<Range>> {
        let (mut found, mut content) = (Vec::new(), Vec::new());
        for run in ranges::batches(pages, COMPARED_AT_ONCE, 1) {
            content.clear();
            self.read_shared(&run, &mut content)?;
            for (start, page) in (run[0].start..).step_by(PAGE as usize).zip(content.chunks(PAGE as usize)) {
                if page == [0; PAGE as usize] {
                    ranges::push(&mut found, Range { start, end: start + PAGE });
                }
            }
        }
        Ok(found)
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    #[test]
    fn pages_that_were_only_read_are_found_with_and_without_the_kernels_list() {
        rustix::thread::disable_transparent_huge_pages(true).unwrap();
        let mut memory = vec![0u8; 64 << 20];
        let first = memory.as_ptr().align_offset(PAGE as usize);
        let base = memory[first..].as_ptr() as u64;
        let pages = |from, to| Range { start: base + from * PAGE, end: base + to * PAGE };
        memory[first + 3 * PAGE as usize - 1] = 1;
        assert_eq!(std::hint::black_box(&memory)[first..][..5 * PAGE as usize].iter().sum::<u8>(), 1);
        let reader = PageReader::open(std::process::id(), "/proc/self".as_ref()).unwrap();
        let (all, zeros) = (pages(0, 5), [pages(0, 2), pages(3, 5)]);
        assert_eq!(reader.zero_pages(all, &[all], 4 * PAGE).unwrap(), zeros);
        assert_eq!(reader.full_of_zeros(&[all]).unwrap(), zeros);
    }
}
