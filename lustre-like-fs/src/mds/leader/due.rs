//! The work that is due. Any component may add to it without knowing the one that does the work.

use crate::model::ObjectId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tokio::sync::Notify;

/// If more single files than this wait, the lists are walked instead.
const FILES_MAX: usize = 1 << 16;

const SUSPECTS_MAX: usize = 1 << 16;

#[derive(Default)]
pub struct DueWork {
    pub view_changed: Notify,
    pub files_removed: Notify,
    pub files_closed: Notify,
    pub directories_moved: Notify,
    pub table_crowded: Notify,
    /// An object server has registered, or the settings have changed.
    pub servers_changed: Notify,
    /// The store index has to be built again.
    pub index_renewed: Notify,
    pub scrub_schedule_changed: Notify,
    pub repairs: RepairQueue,
    pub suspects: SuspectQueue,
}

#[derive(Default)]
pub struct RepairQueue {
    /// Files that have just become due. They would wait in their lists until the next walk.
    pub files: Mutex<InodeSet>,
    pub files_due: Notify,
    pub stores_changed: Notify,
}

impl RepairQueue {
    pub fn add(&self, ino: u64) {
        self.files.lock().add(ino);
        self.files_due.notify_one();
    }

    /// Has all lists walked again.
    pub fn add_all(&self) {
        self.files.lock().all = true;
        self.wake();
    }

    /// Has the states of the stores looked at.
    pub fn wake(&self) {
        self.stores_changed.notify_one();
    }
}

#[derive(Default)]
pub struct InodeSet {
    pub all: bool,
    pub inos: BTreeSet<u64>,
}

impl InodeSet {
    pub fn add(&mut self, ino: u64) {
        self.all |= self.inos.len() >= base::limits::shrinkable(FILES_MAX, 1);
        self.inos.extend((!self.all).then_some(ino));
    }
}

/// The objects that the scrubber should compare.
#[derive(Default)]
pub struct SuspectQueue {
    pub objects: Mutex<BTreeSet<ObjectId>>,
    pub is_due: Notify,
}

impl SuspectQueue {
    pub fn add(&self, object: ObjectId) {
        let mut suspects = self.objects.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert(object);
        }
        self.is_due.notify_one();
    }
}
