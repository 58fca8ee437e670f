//! Counts the events that can unmap a page, so that a direct read can tell that its pinned buffer is still mapped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

#[derive(Default)]
pub struct Unmappings {
    begun: AtomicU64,
    ended: Arc<AtomicU64>,
    /// Held for reading while a reply is copied to a buffer that is known to be mapped.
    replies: Arc<RwLock<()>>,
}

/// The number of unmappings that had ended at some time.
#[derive(Clone, Copy)]
pub struct UnmappingCount(u64);

/// No invalidation of pages begins while this exists.
pub struct MappedGuard {
    _replies: OwnedRwLockReadGuard<()>,
}

/// An unmapping, which ends when this is dropped.
pub struct Unmapping(Arc<AtomicU64>);

impl Drop for Unmapping {
    fn drop(&mut self) {
        self.0.fetch_add(1, SeqCst);
    }
}

impl Unmappings {
    /// Counts an unmapping that the kernel may have begun by itself.
    pub fn note(&self) -> Unmapping {
        self.begun.fetch_add(1, SeqCst);
        Unmapping(self.ended.clone())
    }

    /// To be held during an invalidation of pages.
    pub async fn begin(&self) -> Unmapping {
        let unmapping = self.note();
        drop(self.replies.write().await);
        unmapping
    }

    pub fn count(&self) -> UnmappingCount {
        UnmappingCount(self.ended.load(SeqCst))
    }

    /// `None` if a page may have been unmapped since `count` was taken.
    pub fn none_since(&self, count: UnmappingCount) -> Option<MappedGuard> {
        let guard = MappedGuard { _replies: self.replies.clone().try_read_owned().ok()? };
        (self.begun.load(SeqCst) == count.0).then_some(guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn a_reply_and_an_unmapping_exclude_each_other() {
        let unmappings = Unmappings::default();
        let before = unmappings.count();
        let reply = unmappings.none_since(before).unwrap();
        let mut begin = Box::pin(unmappings.begin());
        assert!(begin.as_mut().now_or_never().is_none());
        drop(reply);
        let unmapping = begin.now_or_never().unwrap();
        let during = unmappings.count();
        assert!(unmappings.none_since(during).is_none());
        drop(unmapping);
        let is_mapped =
            [before, during, unmappings.count()].map(|count| unmappings.none_since(count).is_some());
        assert_eq!(is_mapped, [false, false, true]);
    }
}
