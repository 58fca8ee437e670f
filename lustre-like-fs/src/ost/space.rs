//! Free space on a store's disk.

use crate::wire::Space;
use rustix::io::Errno;
use std::path::Path;

const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// The space of the disk that holds `directory`.
pub fn of(directory: &Path) -> Result<Space, Errno> {
    rustix::fs::statvfs(directory).map(|stat| from_statvfs(&stat))
}

pub fn from_statvfs(stat: &rustix::fs::StatVfs) -> Space {
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Space { total: bytes(stat.f_blocks), free: bytes(stat.f_bfree), available: bytes(stat.f_bavail) }
}

/// What objects leave free on a disk of `total` bytes. A metadata store on the same disk must never find it full: fjall
/// would need a restart.
pub fn reserve(total: u64) -> u64 {
    (total / 20).min(RESERVE_BYTES_MAX)
}

pub fn is_in_memory(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|stat| stat.f_type == libc::TMPFS_MAGIC)
}
