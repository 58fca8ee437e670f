//! Asks a filesystem which parts of a file have blocks. Unlike `SEEK_HOLE`, `FS_IOC_FIEMAP` counts those that
//! fallocate(2) has allocated and nobody has written yet.

use rangemap::RangeSet;
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::fs::File;
use std::ops::Range;

const EXTENTS_PER_CALL: usize = 32;
const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);

/// Linux's `struct fiemap`.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// Linux's `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    flags_and_reserved: [u32; 8],
}

#[repr(C)]
struct Request(Header, [Extent; EXTENTS_PER_CALL]);

/// The extents that overlap `range`; `None` if the filesystem does not tell.
#[expect(unsafe_code, reason = "rustix lacks this ioctl")]
pub fn overlapping(file: &File, mut range: Range<u64>) -> Result<Option<RangeSet<u64>>, Errno> {
    let mut found = RangeSet::new();
    while !range.is_empty() {
        let (start, length, extent_count) = (range.start, range.end - range.start, EXTENTS_PER_CALL as u32);
        let mut request =
            Request(Header { start, length, extent_count, ..Header::default() }, Default::default());
        // SAFETY: the request has the kernel's layout, and room for as many extents as its header announces.
        match unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Request>::new(&mut request)) } {
            Err(Errno::OPNOTSUPP | Errno::NOTTY) => return Ok(None),
            result => result?,
        }
        let Request(Header { mapped_extents, .. }, extents) = request;
        for extent in extents.iter().take(mapped_extents as usize).filter(|extent| extent.length > 0) {
            range.start = extent.logical.saturating_add(extent.length);
            found.insert(extent.logical..range.start);
        }
        if mapped_extents < extent_count || range.start <= start {
            break;
        }
    }
    Ok(Some(found))
}
