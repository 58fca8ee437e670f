//! Follows the caller of a reply that imposes a size, until the kernel has stopped zeroing pages for it.
//!
//! The kernel's size may be behind another node's appends, which a fill has brought into the last page. A truncation
//! zeroes them, and suspends write-back, so the daemon can neither drop that page nor raise the size first.

use super::Requester;
use crate::cache::{Cache, Extension, HeldSize, SuspectBytes};
use crate::mount::Answer;
use crate::mount::processes::{ProcessAccess, system_call};
use fuse::{CallReader, ThreadCall};
use std::ops::Range;
use std::sync::Arc;

/// While it exists, a file counts as one whose pages are read.
pub struct PageWatch {
    cache: Arc<Cache>,
    ino: u64,
    handle: u64,
}

impl Drop for PageWatch {
    fn drop(&mut self) {
        self.cache.kernel.release_paged_reader(self.ino, self.handle);
    }
}

/// The file's extension, if its thread is still in that call. Forgets one that has returned.
async fn running_extension(cache: &Cache, processes: &dyn ProcessAccess, ino: u64) -> Option<Extension> {
    let extension = cache.kernel.with_paged_file(ino, |file| file.extension.clone())??;
    match system_call(processes, extension.thread).await {
        call if call == extension.call => return Some(extension),
        // Dropping a large file's pages can take so long.
        ThreadCall::Running => {}
        _ => _ = cache.kernel.with_paged_file(ino, |file| file.extension.take_if(|own| *own == extension)),
    }
    None
}

impl Requester<'_> {
    /// For a request that may change the kernel's size. A mapping of a direct descriptor may get its first page, with
    /// another node's data, just before the kernel zeroes that.
    pub fn watch_pages(&self, ino: u64, is_mappable: bool) -> Option<PageWatch> {
        let cache = self.client.cache().filter(|_| is_mappable && self.client.may_be_shared(ino))?.clone();
        let handle = self.client.handle_number(*self.caller);
        cache.kernel.note_paged_reader(ino, handle, None);
        Some(PageWatch { cache, ino, handle })
    }

    /// To be called before the reply to a truncation.
    pub async fn note_truncation(&self, size: u64) {
        let (ino, thread) = (self.header.nodeid, self.header.pid);
        let Some(cache) = self.client.cache() else { return };
        let bytes = cache.kernel.with_paged_file(ino, |file| file.note_truncation(size));
        let mut extension = None;
        if let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty())
            && let call @ ThreadCall::Known { .. } = Box::pin(system_call(&**self.processes, thread)).await
        {
            extension = Some(Extension { bytes, thread, call });
        }
        self.with_paged_file(|file| file.extension = extension);
    }

    /// Makes `answer` release the size of the file `ino` once the caller has stored it.
    pub fn releasing(
        &self,
        ino: u64,
        held: Option<HeldSize>,
        watch: Option<PageWatch>,
        answer: Answer,
    ) -> Answer {
        let Some((held, cache)) = held.zip(self.client.cache().cloned()) else { return answer };
        let (thread, processes) = (self.thread_directory(), self.processes.clone());
        Box::new(move |reply| {
            answer(reply);
            service::task::spawn(async move {
                held.release(&cache.kernel, thread).await;
                while running_extension(&cache, &*processes, ino).await.is_some() {
                    tokio::time::sleep(CallReader::RETRY_DELAY).await;
                }
                drop(watch);
            });
        })
    }

    /// Adds to the suspects of a write-back what a running truncation may have zeroed. No program has stored there yet.
    pub async fn suspect_extension(&self, cache: &Cache, range: &Range<u64>, suspects: &mut SuspectBytes) {
        let (ino, is_inside) = (self.header.nodeid, |own: &Extension| range.contains(&own.bytes.start));
        if cache.kernel.with_paged_file(ino, |file| file.extension.as_ref().is_some_and(is_inside))
            == Some(true)
            && let Some(Extension { bytes, .. }) =
                Box::pin(running_extension(cache, &**self.processes, ino)).await.filter(is_inside)
        {
            suspects.known_size = suspects.known_size.min(bytes.start);
            suspects.ranges.push(bytes.start..bytes.end.min(range.end));
        }
    }
}
