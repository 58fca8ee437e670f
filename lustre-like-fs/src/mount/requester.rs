//! Who has sent a request, and what is done for it without the mount's state: locks, rights, and the kernel's pages.

mod imposed_sizes;
mod live_files;
mod ownership;
mod privileges;
mod written_pages;

use super::pending::PendingRequest;
use super::processes::ProcessAccess;
use crate::cache::{Cache, IoGuard, LockDemand, PagedFile};
use crate::client::{CallerContext, Client};
use crate::model::Error;
use std::ops::Range;
use std::sync::Arc;

/// All that the mount's components get of a request, so that none can reach another's state.
#[derive(Clone, Copy)]
pub struct Requester<'a> {
    pub client: &'a Client,
    pub processes: &'a Arc<dyn ProcessAccess>,
    pub header: &'a fuse::Header,
    pub caller: &'a CallerContext,
    pub pending: &'a PendingRequest,
}

impl Requester<'_> {
    pub async fn lock(&self, need: &LockDemand) -> Result<Option<IoGuard>, Error> {
        let Some(cache) = self.client.cache() else { return Ok(None) };
        if cache.is_serving()
            && let Some(lock) = cache.try_io(need)
        {
            return Ok(Some(lock));
        }
        let _parked = self.pending.park();
        Box::pin(cache.io(need)).await.map(Some)
    }

    /// Lets a revocation pass these pages. Filling them under the old lock would need another invalidation, which
    /// a busy reader would block again.
    pub async fn lock_for_fill(
        &self,
        mut need: LockDemand,
        pages: &Range<u64>,
    ) -> Result<Option<IoGuard>, Error> {
        let mut _passed = None;
        if let Some(cache) = self.cache_unless_repeated()
            && cache.state().records.cached(need.ino).is_some()
        {
            if let Some(lock) = cache.is_serving().then(|| cache.try_io(&need)).flatten() {
                return Ok(Some(lock));
            }
            _passed = Some(cache.kernel.note_invalid_pages(need.ino, pages.clone()));
            // The revocation also raises the kernel's size, for which it needs the last page.
            if cache.state().inodes.last_given(need.ino).is_some_and(|attr| pages.end < attr.size) {
                need.since += LockDemand::FILL_PATIENCE;
            }
        }
        self.lock(&need).await
    }

    /// `None` if the last daemon may have answered this request, and so unlocked its pages.
    pub fn cache_unless_repeated(&self) -> Option<&Arc<Cache>> {
        self.client.cache().filter(|cache| !cache.predecessor.has_read(self.caller.operation.sequence))
    }

    pub fn note_paged_reader(&self, ino: u64, handle: u64) {
        self.client
            .cache()
            .inspect(|cache| cache.kernel.note_paged_reader(ino, handle, self.thread_directory()));
    }

    fn thread_directory(&self) -> Option<std::path::PathBuf> {
        self.thread().map(|thread| self.directory_of(thread))
    }

    /// A thread's directory in /proc.
    pub fn directory_of(&self, thread: u32) -> std::path::PathBuf {
        self.processes.procfs().join(format!("{thread}/task/{thread}"))
    }

    /// Does nothing unless the request's file is being read through the page cache.
    pub fn with_paged_file(&self, work: impl FnOnce(&mut PagedFile)) {
        self.client.cache().and_then(|cache| cache.kernel.with_paged_file(self.header.nodeid, work));
    }

    /// The calling thread, unless it is outside the mount's pid namespace.
    pub fn thread(&self) -> Option<u32> {
        Some(self.header.pid).filter(|thread| *thread != 0)
    }
}
