//! The replies to `SETATTR` and `LINK`, whose size the kernel stores even if it has a newer one.
//!
//! If that changes its size, the kernel zeroes the last page from the smaller of the two sizes on, and discards the
//! pages behind it, dirty or not.
//!
//! Invariant: no size is raised from the choice of such a reply's size until its caller has stored it. Except in a
//! truncation, the kernel has that size already.

use super::KernelCache;
use super::growth::outwait;
use crate::model::Attr;
use std::path::PathBuf;
use tokio::sync::OwnedMutexGuard;

/// While it exists, the daemon does not raise the kernel's size of the file.
pub struct HeldSize(OwnedMutexGuard<()>);

impl HeldSize {
    /// To be called after the reply. Its thread, with this directory in /proc, stores the size before it sleeps again.
    pub async fn release(self, thread: Option<PathBuf>) {
        outwait(thread.into_iter().collect()).await;
        drop(self.0);
    }
}

impl KernelCache {
    /// `None` if no handle reads the file's pages.
    pub async fn hold_size(&self, ino: u64) -> Option<HeldSize> {
        self.with_paged_file(ino, |_| ())?;
        Some(HeldSize(self.size_turns.lock(ino).await))
    }

    /// To be called before the kernel is given a larger size.
    pub(super) async fn announce_size(&self, ino: u64, size: u64) {
        let _held = self.hold_size(ino).await;
        self.with_paged_file(ino, |file| file.announced = file.announced.max(size));
    }

    /// To be called before such a reply. Gives `attr` the kernel's size, which it raises first if that is behind.
    pub async fn impose_size(&self, attr: &mut Attr) -> Option<HeldSize> {
        loop {
            self.grow_first(attr.ino, attr.size).await;
            let held = self.hold_size(attr.ino).await?;
            match self.with_paged_file(attr.ino, |file| file.announced) {
                Some(newer) if newer > attr.size => attr.size = newer,
                _ => {
                    self.with_paged_file(attr.ino, |file| file.note_imposed(attr));
                    return Some(held);
                }
            }
        }
    }
}
