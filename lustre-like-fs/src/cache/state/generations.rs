//! Gives a directory that a recovery puts back a new inode in the kernel.
//!
//! The kernel that has removed a directory refuses new names in it for as long as any process holds the inode. It takes
//! the same node id for another inode only if the generation differs.

use super::CacheState;

/// The cache's log has room for so many.
const GENERATIONS_MAX: usize = 4_096;

impl CacheState {
    pub fn generation(&self, ino: u64) -> u64 {
        self.log.contents.jobs.generations.get(&ino).copied().unwrap_or(0)
    }

    /// To be called when a job has removed the directory.
    pub fn raise_generation(&mut self, ino: u64) {
        let old = self.generation(ino);
        if old > 0 || self.log.contents.jobs.generations.len() < GENERATIONS_MAX {
            self.log.change_jobs(|_, change| _ = change.generations.insert(ino, old + 1));
            self.inodes.note_removed(ino);
        }
    }

    /// Counts forgotten lookups. A generation that the kernel has been given stays: the count lacks the lookups of
    /// earlier daemons, and another generation would make an inode fail that is still in use.
    pub(super) fn forget_lookups(&mut self, ino: u64, lookups: u64) {
        let is_removed = self.inodes.is_removed(ino);
        self.inodes.forget(ino, lookups);
        if !self.inodes.contains(ino) {
            self.unmoved.remove(ino);
        }
        if is_removed && !self.inodes.contains(ino) {
            self.log.change_jobs(|_, change| _ = change.generations.insert(ino, 0));
        }
    }
}
