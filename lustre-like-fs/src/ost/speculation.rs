//! XFS allocates blocks behind the end of a growing file, in case that it grows further. They are no part of the file.
//!
//! Those behind the end are left out of the count. Those that a later write has jumped over would stay for good, so they
//! are punched out. XFS does not tell them from those of fallocate(2), so an attribute records how far that has reached.

use super::extents;
use rustix::fs::{FallocateFlags, XattrFlags};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, ioctl, opcode};
use std::fs::File;
use std::ops::Range;

const FS_IOC_FSGETXATTR: Opcode = opcode::read::<Attributes>(b'X', 31);
const FS_XFLAG_PREALLOC: u32 = 2;
const ALLOCATED_END: &str = "user.ssi.allocated";

/// Linux's `struct fsxattr`.
#[repr(C)]
struct Attributes {
    flags: u32,
    others: [u32; 6],
}

pub fn is_on_xfs(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type == libc::XFS_SUPER_MAGIC)
}

#[expect(unsafe_code, reason = "rustix lacks this ioctl")]
fn has_been_allocated(file: &File) -> Result<bool, Errno> {
    // SAFETY: the kernel fills a structure of this layout, and every value of it is valid.
    let attributes = unsafe { ioctl(file, Getter::<FS_IOC_FSGETXATTR, Attributes>::new()) }?;
    Ok(attributes.flags & FS_XFLAG_PREALLOC != 0)
}

fn recorded_end(file: &File) -> Result<Option<u64>, Errno> {
    let mut value = [0; 8];
    match rustix::fs::fgetxattr(file, ALLOCATED_END, &mut value) {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        read => read.map(|_| Some(u64::from_le_bytes(value))),
    }
}

fn record_end(file: &File, end: u64) -> Result<(), Errno> {
    rustix::fs::fsetxattr(file, ALLOCATED_END, &end.to_le_bytes(), XattrFlags::empty())
}

/// No block from here on has been asked for. `None` if that is not known, because format 4 has allocated some.
fn allocated_end(file: &File) -> Result<Option<u64>, Errno> {
    if has_been_allocated(file)? { recorded_end(file) } else { Ok(Some(0)) }
}

/// Any blocks from here on may be speculative.
pub fn own_end(file: &File) -> Result<u64, Errno> {
    if !is_on_xfs(file) {
        return Ok(u64::MAX);
    }
    let end = rustix::fs::fstat(file)?.st_size.unsigned_abs().max(allocated_end(file)?.unwrap_or(0));
    Ok(end.next_multiple_of(crate::model::BLOCK))
}

/// To be called before fallocate(2) allocates up to `end`.
pub fn note_allocation(file: &File, end: u64) -> Result<(), Errno> {
    match is_on_xfs(file) && allocated_end(file)?.is_some_and(|known| known < end) {
        true => record_end(file, end),
        false => Ok(()),
    }
}

/// Unless it makes the file longer, this also frees what was allocated behind it.
pub fn truncate(file: &File, length: u64) -> Result<(), Errno> {
    let frees = recorded_end(file)?.is_some_and(|end| end > length)
        && length <= rustix::fs::fstat(file)?.st_size.unsigned_abs();
    rustix::io::retry_on_intr(|| rustix::fs::ftruncate(file, length))?;
    if frees {
        // If a full disk refuses this, some speculative blocks may count.
        let _ = record_end(file, length);
    }
    Ok(())
}

/// The blocks of 512 bytes that a file on XFS really has. Nothing has been written to its `gaps`. Blocks.
pub fn own_blocks(file: &File, gaps: &[Range<u64>]) -> Result<u64, Errno> {
    let Some(allocated) = allocated_end(file)? else {
        return Ok(rustix::fs::fstat(file)?.st_blocks.unsigned_abs());
    };
    let block = rustix::fs::fstatvfs(file)?.f_frsize.max(512);
    for gap in gaps {
        let (start, end) = (gap.start.max(allocated).next_multiple_of(block), gap.end / block * block);
        if start < end {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // A full disk may refuse this, and the blocks then count.
            let _ = rustix::fs::fallocate(file, punch, start, end - start);
        }
    }
    // XFS may free the blocks behind the end at any time.
    loop {
        let stat = rustix::fs::fstat(file)?;
        let behind =
            stat.st_size.unsigned_abs().max(allocated).next_multiple_of(block)..i64::MAX.unsigned_abs();
        let found = extents::overlapping(file, behind.clone())?.unwrap_or_default();
        let bytes: u64 =
            found.overlapping(&behind).map(|extent| extent.end - extent.start.max(behind.start)).sum();
        if rustix::fs::fstat(file)?.st_blocks == stat.st_blocks {
            return Ok(stat.st_blocks.unsigned_abs().saturating_sub(bytes / 512));
        }
    }
}
