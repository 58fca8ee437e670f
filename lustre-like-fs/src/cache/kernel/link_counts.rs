//! Keeps the kernel from counting the removal of a name twice.
//!
//! The caller of `unlink` or `rename` lowers the kernel's link count after the reply, even if another reply has brought
//! the lower count by then. The kernel refuses to link a file whose count it takes for 0, and does not ask first.
//!
//! Invariant: from the request of a removal until its caller has gone on, no reply stores only a new link count.

use super::KernelCache;
use super::growth::outwait;
use crate::model::EntryName;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

/// The mode, owner, group and size. The kernel uses them without asking again, so it must not miss a change of them.
type Essentials = (u32, u32, u32, u64);

struct Removals {
    count: usize,
    /// As they were before the first of these removals.
    given: Essentials,
}

/// By inode, the removals that the kernel may not have counted yet.
#[derive(Default)]
pub(super) struct UncountedRemovals(Mutex<HashMap<u64, Removals>>);

/// The removal of one of a file's several names.
pub struct NameRemoval {
    kernel: Arc<KernelCache>,
    ino: u64,
}

impl NameRemoval {
    /// To be called after the reply. Its thread, with this directory in /proc, lowers the count before it sleeps again.
    pub async fn finish(self, thread: PathBuf) {
        outwait([thread].into(), false).await;
    }
}

impl Drop for NameRemoval {
    fn drop(&mut self) {
        let mut all = self.kernel.removals.0.lock();
        all.entry(self.ino).and_modify(|own| own.count -= 1);
        if all.get(&self.ino).is_some_and(|own| own.count == 0) {
            all.remove(&self.ino);
        }
    }
}

impl KernelCache {
    /// To be called before the name is removed or replaced. `None` unless its file has been shown with several names.
    pub fn begin_removal(self: &Arc<Self>, place: &EntryName, thread: u32) -> Option<NameRemoval> {
        let attr = self.state().linked_file_at(place, thread)?;
        let given = (attr.mode, attr.uid, attr.gid, attr.size);
        self.removals.0.lock().entry(attr.ino).or_insert(Removals { count: 0, given }).count += 1;
        Some(NameRemoval { kernel: self.clone(), ino: attr.ino })
    }

    /// To be called before a reply with these attributes. Makes the kernel ignore them during a removal.
    pub fn withhold_link_count(&self, &fuse::Attr { ino, mode, uid, gid, size, .. }: &fuse::Attr) {
        if self.removals.0.lock().get(&ino).is_some_and(|own| own.given == (mode, uid, gid, size)) {
            let _ = self.notifier.invalidate_attributes(ino);
        }
    }
}
