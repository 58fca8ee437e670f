//! A mount's record of its open files and locks, from which a new owner restores them.

use crate::wire::{FileState, HeldLock};
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

const OPEN_FILES_MAX: usize = 16_384;
const USER_FILES_MAX: usize = OPEN_FILES_MAX / 2;

struct OpenFile {
    inode: u64,
    state: FileState,
    watched: u32,
}

#[derive(Default)]
pub struct FileTable {
    open: HashMap<u64, OpenFile>,
    /// The keys of `open`.
    by_inode: HashMap<u64, HashSet<u64>>,
    /// The open inodes that have been mapped as shared, each with an `O_PATH` descriptor if we could get one.
    mapped: HashMap<u64, Option<Arc<OwnedFd>>>,
    /// By inode.
    locks: HashMap<u64, Vec<HeldLock>>,
}

impl FileTable {
    pub fn insert(&mut self, inode: u64, state: FileState) {
        self.by_inode.entry(inode).or_default().insert(state.file);
        self.open.insert(state.file, OpenFile { inode, state, watched: 0 });
    }

    pub fn remove(&mut self, file: u64) {
        let Some(OpenFile { inode, .. }) = self.open.remove(&file) else { return };
        if self.by_inode.get_mut(&inode).is_some_and(|files| files.remove(&file) && files.is_empty()) {
            self.by_inode.remove(&inode);
            self.mapped.remove(&inode);
        }
    }

    pub fn numbers(&self) -> impl Iterator<Item = &u64> {
        self.open.keys()
    }

    /// The poll events for which a task is waiting.
    pub fn watched(&mut self, file: u64) -> Option<&mut u32> {
        self.open.get_mut(&file).map(|file| &mut file.watched)
    }

    pub fn mapped(&self, inode: u64) -> Option<Option<Arc<OwnedFd>>> {
        self.mapped.get(&inode).cloned()
    }

    pub fn is_open_for_writing(&self, inode: u64) -> bool {
        let mut files = self.by_inode.get(&inode).into_iter().flatten();
        files.any(|file| self.open[file].state.flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY)
    }

    /// A file that is no longer mapped counts too, since a new mapping would find its pages without a request.
    pub fn has_writable_mappings(&self) -> bool {
        self.mapped.keys().any(|inode| self.is_open_for_writing(*inode))
    }

    pub fn note_mapped(&mut self, inode: u64, handle: Option<OwnedFd>) {
        if self.by_inode.contains_key(&inode) {
            self.mapped.insert(inode, handle.map(Arc::new));
        }
    }

    pub fn has_pages(&self, inode: u64) -> bool {
        self.by_inode.get(&inode).into_iter().flatten().any(|file| self.open[file].state.has_pages)
    }

    pub fn note_pages(&mut self, inode: u64) {
        for file in self.by_inode.get(&inode).into_iter().flatten() {
            self.open.entry(*file).and_modify(|file| file.state.has_pages = true);
        }
    }

    /// Only root can use up the table alone.
    pub fn has_room_for(&self, uid: u32) -> bool {
        let own = self.open.values().filter(|file| file.state.credentials.uid == uid);
        self.open.len() < USER_FILES_MAX
            || (self.open.len() < OPEN_FILES_MAX && (uid == 0 || own.count() < USER_FILES_MAX))
    }

    /// Records a lock or an unlock, which replaces the owner's locks in its range.
    pub fn set_lock(&mut self, inode: u64, new: HeldLock) {
        let mut kept = Vec::new();
        for old in self.locks.remove(&inode).unwrap_or_default() {
            if (old.owner, old.is_flock) != (new.owner, new.is_flock) {
                kept.push(old);
                continue;
            }
            if old.start < new.start {
                kept.push(HeldLock { end: old.end.min(new.start - 1), ..old });
            }
            if old.end > new.end {
                kept.push(HeldLock { start: old.start.max(new.end + 1), ..old });
            }
        }
        kept.extend((new.kind != libc::F_UNLCK).then_some(new));
        self.locks.extend((!kept.is_empty()).then_some((inode, kept)));
    }

    pub fn open_count(&self, inode: u64) -> usize {
        self.by_inode.get(&inode).map_or(0, HashSet::len)
    }

    pub fn lock_count(&self, inode: u64) -> usize {
        self.locks.get(&inode).map_or(0, Vec::len)
    }

    /// Forgets the matching locks. True if there were any.
    pub fn drop_locks(&mut self, inode: u64, matches: impl Fn(&HeldLock) -> bool) -> bool {
        let (dropped, kept): (Vec<_>, Vec<_>) =
            self.locks.remove(&inode).into_iter().flatten().partition(matches);
        self.locks.extend((!kept.is_empty()).then_some((inode, kept)));
        !dropped.is_empty()
    }

    pub fn states(&self) -> Vec<FileState> {
        let state = |file: &OpenFile| {
            let locks = self.locks.get(&file.inode).into_iter().flatten();
            let locks = locks.filter(|lock| lock.file == file.state.file).copied().collect();
            FileState { locks, ..file.state.clone() }
        };
        self.open.values().map(state).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn one_user_leaves_room_for_the_others() {
        let mut table = FileTable::default();
        for (uid, room) in [(1, [true, false, true]), (0, [false; 3])] {
            let mut state = FileState::default();
            state.credentials.uid = uid;
            for _ in 0..USER_FILES_MAX {
                table.insert(1, FileState { file: table.open.len() as u64, ..state.clone() });
            }
            assert_eq!([0, 1, 2].map(|uid| table.has_room_for(uid)), room);
        }
        assert_eq!([1, 2].map(|inode| table.open_count(inode)), [OPEN_FILES_MAX, 0]);
        (0..OPEN_FILES_MAX as u64).for_each(|file| table.remove(file));
        assert!(table.by_inode.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn the_recorded_ranges_match_a_model_of_single_bytes(
            steps in prop::collection::vec((0..2u64, 0..12u64, 0..12u64, 0..3i32), 0..30),
        ) {
            let (mut table, mut model) = (FileTable::default(), [[libc::F_UNLCK; 12]; 2]);
            for (owner, one, other, kind) in steps {
                let (start, end) = (one.min(other), one.max(other));
                table.set_lock(1, HeldLock { file: 1, owner, is_flock: false, start, end, kind });
                model[owner as usize][start as usize..=end as usize].fill(kind);
            }
            let mut recorded = [[libc::F_UNLCK; 12]; 2];
            for lock in table.locks.values().flatten() {
                for byte in &mut recorded[lock.owner as usize][lock.start as usize..=lock.end as usize] {
                    prop_assert_eq!(std::mem::replace(byte, lock.kind), libc::F_UNLCK);
                }
            }
            prop_assert_eq!(recorded, model);
        }
    }
}
