//! Memory in which a process keeps pages for its future children. No Rust reference ever points into it.
#![allow(unsafe_code)]

use crate::wire::ranges::Range;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// A private mapping that can be read and written. It is never unmapped.
#[derive(Clone, Copy, Debug)]
pub struct StagingArea(Range);

impl StagingArea {
    /// Maps free addresses, to a file from an offset or else to zeros. Of the `flags` of mmap(2), only those for stacks
    /// and for overcommit count.
    pub fn map(
        range: Range,
        flags: i32,
        file: Option<(&File, u64)>,
        is_huge: bool,
    ) -> io::Result<StagingArea> {
        let (kind, fd, offset) =
            file.map_or((libc::MAP_ANONYMOUS, -1, 0), |(file, offset)| (0, file.as_raw_fd(), offset));
        let options = flags & (libc::MAP_GROWSDOWN | libc::MAP_NORESERVE);
        let flags = options | kind | libc::MAP_PRIVATE | libc::MAP_FIXED_NOREPLACE;
        let (start, length) = (range.start as *mut libc::c_void, range.len() as usize);
        // SAFETY: the mapping replaces nothing, and the advice changes no content.
        unsafe {
            if libc::mmap(start, length, libc::PROT_READ | libc::PROT_WRITE, flags, fd, offset as _) != start
            {
                return Err(io::Error::last_os_error());
            }
            if is_huge {
                libc::madvise(start, length, libc::MADV_HUGEPAGE);
            }
        }
        Ok(StagingArea(range))
    }

    pub fn write(self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset.saturating_add(bytes.len() as u64) > self.0.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // SAFETY: the destination lies in the mapping, to which no reference points.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), (self.0.start + offset) as *mut u8, bytes.len())
        };
        Ok(())
    }
}
