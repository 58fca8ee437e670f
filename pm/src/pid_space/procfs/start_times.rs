//! The start times of this node's processes. Reading `stat` for each would slow a listing of /proc down, so they are
//! cached by the inode of the process's directory, which the kernel makes anew for a later process with the same pid.

use super::rows::start_time;
use super::snapshot::read_at;
use parking_lot::Mutex;
use rustix::fd::BorrowedFd;
use rustix::fs::{AtFlags, Stat, statat};
use std::collections::BTreeMap;

/// A cache with this many pids is emptied.
const CACHED_MAX: usize = 1 << 15;

/// An inode's number and time of creation.
type Identity = (u64, i64, u64);

static CACHE: Mutex<BTreeMap<u32, (Identity, u64)>> = Mutex::new(BTreeMap::new());

/// The attributes of the directory of the process or thread `id`, and its start time in clock ticks since boot.
pub(crate) fn identify(parent: BorrowedFd<'_>, id: u32) -> Option<(Stat, u64)> {
    let directory = statat(parent, id.to_string(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
    let identity = (directory.st_ino, directory.st_ctime, directory.st_ctime_nsec);
    if let Some((_, ticks)) = CACHE.lock().get(&id).filter(|(cached, _)| *cached == identity) {
        return Some((directory, *ticks));
    }
    let ticks = start_time(&read_at(parent, &format!("{id}/stat")).ok()?)?;
    let mut cache = CACHE.lock();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(id, (identity, ticks));
    Some((directory, ticks))
}
