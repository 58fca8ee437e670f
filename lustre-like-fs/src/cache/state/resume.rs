//! Taking over the locks under which the previous daemon left pages or buffered writes.

use super::CacheState;
use crate::cache::log::RANGE_LOCK;
use crate::cache::records::RecentFills;
use crate::model::{FileEvent, FileState};
use crate::rpc::{LockGrant, ResumeLocks};
use dlm::Mode;
use std::ops::Range;

/// The file and the bytes of a buffered write.
pub type BufferedRange = (u64, Range<u64>);

/// The modes of the previous daemon's locks, as in the log.
pub struct InheritedLocks(std::collections::BTreeMap<u64, u32>);

impl InheritedLocks {
    /// `None` if there are no locks.
    pub fn request(&self) -> Option<ResumeLocks> {
        let lock = |(&ino, &mode)| LockGrant {
            ino,
            mode: if mode == RANGE_LOCK { Mode::CW as u32 } else { mode },
            ..LockGrant::default()
        };
        (!self.0.is_empty()).then(|| ResumeLocks { locks: self.0.iter().map(lock).collect() })
    }
}

impl CacheState {
    /// Before the takeover: the files of which the last daemon may have left writable pages.
    pub fn inherited_writable_pages(&self) -> impl Iterator<Item = u64> {
        let locked = self.log.contents.page_locks.iter().filter(|(_, mode)| **mode == Mode::EX as u32);
        locked.map(|(ino, _)| ino).chain(&self.log.contents.stored_into).copied()
    }

    pub fn inherited_locks(&self, writes: &[BufferedRange]) -> InheritedLocks {
        let mut modes = self.log.contents.page_locks.clone();
        for (ino, _) in writes {
            if modes.get(ino) != Some(&RANGE_LOCK) {
                modes.insert(*ino, Mode::EX as u32);
            }
        }
        modes.extend(self.log.contents.times.keys().map(|ino| (*ino, Mode::EX as u32)));
        InheritedLocks(modes)
    }

    /// After the server's reply. If a lock was not granted again, the file is closed. Of a range lock, only the buffered bytes are known.
    pub fn resume_locks(&mut self, locks: &InheritedLocks, writes: &[BufferedRange]) {
        for (&ino, &mode) in &locks.0 {
            let buffered = writes.iter().filter(|write| write.0 == ino).map(|write| write.1.clone().into());
            self.records.entries.entry(ino).and_modify(|entry| match mode {
                RANGE_LOCK => {
                    entry.apply(FileEvent::Granted(FileState::Ranges));
                    entry.ranges = buffered.collect()
                }
                _ => (entry.pages, entry.fills) = (Some(0..u64::MAX), Some(RecentFills::UNKNOWN)),
            });
            self.log_page_lock(ino);
        }
    }
}
