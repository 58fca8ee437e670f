//! Free space on a store's disk.

use crate::model::DiskSpace;
use rustix::io::Errno;
use std::path::Path;

const SMALL_RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// The space of the disk that holds `directory`.
pub fn of(directory: &Path) -> Result<DiskSpace, Errno> {
    rustix::fs::statvfs(directory).map(|stat| from_statvfs(&stat))
}

pub fn from_statvfs(stat: &rustix::fs::StatVfs) -> DiskSpace {
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    DiskSpace { total: bytes(stat.f_blocks), free: bytes(stat.f_bfree), available: bytes(stat.f_bavail) }
}

/// What objects leave free on a disk of `total` bytes, so that a metadata store on the same disk can still grow: 5% of a
/// small disk, 0.5% of a large one.
pub fn reserve(total: u64) -> u64 {
    (total / 20).min((total / 200).clamp(SMALL_RESERVE_BYTES, RESERVE_BYTES_MAX))
}

/// What the metadata leaves free for removals. It is at most half of [`reserve`], so objects stop first.
pub fn metadata_reserve(total: u64) -> u64 {
    reserve(total).min(SMALL_RESERVE_BYTES) / 2
}

pub fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|stat| stat.f_type == libc::TMPFS_MAGIC)
}
