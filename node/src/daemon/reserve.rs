//! Disk space that `ssid` reserves so that it can start on a full disk: at its start it creates a few small files.

use crate::config::StateDir;
use rustix::fs::FallocateFlags;

const RESERVE_BYTES: u64 = 256 << 10;

/// Deletes the reserve file if the disk is full, and creates it if there is plenty of room.
pub fn adjust(state: &StateDir) {
    let path = state.0.join("reserve");
    let Ok(disk) = rustix::fs::statvfs(&state.0) else { return };
    let available = disk.f_bavail.saturating_mul(disk.f_frsize);
    if available < RESERVE_BYTES / 4 {
        let _ = std::fs::remove_file(path);
    } else if available > 4 * RESERVE_BYTES
        && let Ok(file) = std::fs::File::create_new(path)
    {
        let _ = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, RESERVE_BYTES);
    }
}
