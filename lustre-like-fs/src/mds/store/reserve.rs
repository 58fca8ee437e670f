//! A member's disk space: how much its store may grow, and a preallocated file that keeps room for a flush and a compaction.
//!
//! fjall stops at its first failed write, and a removal frees nothing before a compaction. So on a disk that is nearly full
//! both are started here, after the file has been shrunk to make room for them.

use super::DiskStore;
use crate::host::space;
use crate::model::{Error, failed};
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The preallocated file. Its length stays 0, so backups do not copy it.
const FILE: &str = "reserve";
const BASE_BYTES_MAX: u64 = 8 << 20;
/// More than fjall's largest compaction, of 26 tables of 64 MiB.
const WORK_BYTES_MAX: u64 = 2 << 30;
/// A record takes room in the Raft log, in the journal, in a table and in the reserve.
const SPACE_AMPLIFICATION: u64 = 4;
/// The pause after a full compaction, as a multiple of its duration.
const COMPACTION_PAUSE_FACTOR: u32 = 3;
const COMPACTION_PAUSE_MIN: Duration = Duration::from_secs(2);

/// Spare bytes, less what a database has written since they were measured.
#[derive(Clone, Copy, Debug)]
pub struct SpaceBudget {
    limit: u64,
}

impl SpaceBudget {
    pub fn new(spare: u64, written: u64) -> SpaceBudget {
        SpaceBudget { limit: spare.saturating_add(written) }
    }

    pub fn left(self, written: u64) -> u64 {
        self.limit.saturating_sub(written)
    }
}

pub struct SpaceReserve {
    directory: PathBuf,
    disk: DiskStore,
    /// Stands in for a measurement while a flush or compaction borrows space.
    budget: Mutex<Option<SpaceBudget>>,
    /// The database's removals before the last compaction, and the earliest time for the next.
    compacted: Mutex<Option<(u64, Instant)>>,
}

/// The disk's space, in bytes.
#[derive(Clone, Copy)]
struct DiskUsage {
    total: u64,
    available: u64,
    /// Allocated to the reserve file.
    held: u64,
    /// What a flush and a compaction may need.
    work: u64,
}

impl DiskUsage {
    fn floor(self) -> u64 {
        space::metadata_reserve(self.total)
    }

    fn wanted(self) -> u64 {
        (self.total / 32).min(BASE_BYTES_MAX) + self.work
    }

    /// The most that the reserve file can hold.
    fn room(self) -> u64 {
        (self.available + self.held).saturating_sub(self.floor())
    }

    fn spare(self) -> u64 {
        self.room().saturating_sub(self.wanted()) / SPACE_AMPLIFICATION
    }

    /// fjall's own flushes and compactions may find no room.
    fn is_tight(self) -> bool {
        self.available < self.wanted() + space::reserve(self.total)
    }
}

/// Gives the space of the file and of the archive to a store that is about to be opened after a failure, or on a full
/// disk.
pub fn release_if_needed(directory: &Path, has_failed: bool) {
    if has_failed
        || space::of(directory).is_ok_and(|disk| disk.available < space::metadata_reserve(disk.total))
    {
        let _ = fs::remove_file(directory.join(FILE));
        let _ = fs::remove_dir_all(directory.join(super::archive::DIRECTORY));
    }
}

/// An estimate for a store that has not reported yet.
pub fn estimate_spare_bytes(directory: &Path) -> u64 {
    let disk = space::of(directory).ok().filter(|disk| disk.total > 0);
    disk.map_or(u64::MAX, |disk| {
        disk.available.saturating_sub(space::metadata_reserve(disk.total)) / SPACE_AMPLIFICATION
    })
}

impl SpaceReserve {
    pub fn new(directory: PathBuf, disk: DiskStore) -> SpaceReserve {
        SpaceReserve { directory, disk, budget: Mutex::default(), compacted: Mutex::default() }
    }

    /// Measures the disk's space; `None` if its filesystem reports none.
    fn usage(&self) -> Option<DiskUsage> {
        let held = fs::metadata(self.directory.join(FILE)).map_or(0, |file| file.blocks() * 512);
        let disk = space::of(&self.directory).ok().filter(|disk| disk.total > 0)?;
        let work = (2 * self.disk.buffered_bytes() + self.disk.table_bytes()).min(WORK_BYTES_MAX);
        Some(DiskUsage { total: disk.total, available: disk.available, held, work })
    }

    pub fn is_tight(&self) -> bool {
        self.usage().is_some_and(DiskUsage::is_tight)
    }

    pub fn written_bytes(&self) -> u64 {
        self.disk.written_bytes()
    }

    /// How many bytes of records the store may still take.
    pub fn spare_bytes(&self) -> Option<u64> {
        let budget = *self.budget.lock();
        budget.map(|budget| budget.left(self.disk.written_bytes())).or_else(|| Some(self.usage()?.spare()))
    }

    /// Flushes and compacts if that is due, and resizes the file. True if space is tight. Blocks.
    pub fn maintain(&self) -> Result<bool, Error> {
        let Some(usage) = self.usage() else { return Ok(false) };
        let result = self.work_if_due(usage).and_then(|usage| self.adjust(usage));
        *self.budget.lock() = None;
        result.map(|()| usage.is_tight())
    }

    fn borrow_space(&self, usage: DiskUsage) {
        self.budget.lock().get_or_insert(SpaceBudget::new(usage.spare(), self.disk.written_bytes()));
    }

    /// Flushes and compacts if that is due. Returns the usage afterwards.
    fn work_if_due(&self, usage: DiskUsage) -> Result<DiskUsage, Error> {
        let (began, removals) = (Instant::now(), self.disk.removals());
        let has_garbage =
            self.compacted.lock().is_none_or(|(before, next)| removals > before && began >= next);
        let compacts = has_garbage && usage.available < space::reserve(usage.total) + usage.floor() / 4;
        let flushes = usage.is_tight() && self.disk.buffered_bytes() > usage.floor();
        if !compacts && !flushes {
            return Ok(usage);
        }
        self.borrow_space(usage);
        let kept = usage.room().saturating_sub(usage.work);
        if kept < usage.held {
            self.resize(kept, usage.held)?;
        }
        if self.usage().is_some_and(|usage| usage.available > self.disk.buffered_bytes()) {
            self.disk.flush()?;
            if compacts && self.usage().is_some_and(|usage| usage.available > self.disk.table_bytes()) {
                self.disk.compact()?;
            }
            self.disk.flush()?;
        }
        if compacts {
            let pause = (began.elapsed() * COMPACTION_PAUSE_FACTOR).max(COMPACTION_PAUSE_MIN);
            *self.compacted.lock() = Some((removals, Instant::now() + pause));
        }
        Ok(self.usage().unwrap_or(usage))
    }

    fn adjust(&self, usage: DiskUsage) -> Result<(), Error> {
        let target = usage.wanted().min(usage.room());
        let is_too_large = usage.held > target + (target / 8).max(usage.floor() / 2);
        let must_yield = usage.held > target && usage.available < usage.floor() / 2;
        if usage.held < target || is_too_large || must_yield {
            self.borrow_space(usage);
            self.resize(target, usage.held)?;
        }
        Ok(())
    }

    /// Where the filesystem cannot preallocate, or another program is quicker, the space is only accounted for.
    fn resize(&self, bytes: u64, held: u64) -> Result<(), Error> {
        let path = self.directory.join(FILE);
        if bytes < held {
            fs::remove_file(&path).map_err(failed(&path))?;
        }
        if let Ok(file) = File::options().create(true).append(true).open(&path) {
            let _ = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_stop_first_and_releasing_the_reserve_admits_nothing() {
        for total in [12 << 20, 2 << 30, 4 << 40] {
            let empty = DiskUsage { total, available: space::reserve(total), held: 0, work: total / 8_000 };
            let usage = DiskUsage { held: empty.wanted(), ..empty };
            assert!(usage.spare() >= usage.floor() / SPACE_AMPLIFICATION, "{total}");
            let full = DiskUsage { available: usage.floor(), ..usage };
            let released = DiskUsage { available: full.available + full.held, held: 0, ..full };
            assert_eq!((full.spare(), released.spare()), (0, 0), "{total}");
        }
    }
}
