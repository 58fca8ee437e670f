//! Lookups, and for how long the kernel may keep what they find.

use super::{ReplyResult, RequestTask, fuse_attr};
use crate::cache::now;
use crate::model::{Attr, DIRECTORY, EntryName, Error, KIND_MASK, is_snapshots_name};
use crate::rpc::{KERNEL_DELAY, KERNEL_VALID};
use fuse::EntryOut;
use rustix::io::Errno;
use std::ffi::OsString;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl RequestTask {
    pub(super) fn uncached_entry(&self, attr: &Attr) -> EntryOut {
        let (mut attr, mut generation) = (attr.clone(), 0);
        if let Some(mut state) = self.client().cache().map(|cache| cache.state()) {
            state.inodes.count_lookup(&attr);
            generation = state.generation(attr.ino);
            attr = state.with_dirty_pages(attr);
        }
        EntryOut { nodeid: attr.ino, generation, attr: fuse_attr(&attr), ..EntryOut::default() }
    }

    /// The reply for a name that was found to have `attr`. What the cache has by now takes precedence.
    pub(super) fn entry(&self, place: &EntryName, attr: &Attr) -> EntryOut {
        let mut entry = self.uncached_entry(attr);
        let is_directory = attr.mode & KIND_MASK == DIRECTORY;
        if let Some(cache) = self.client().cache().filter(|_| is_directory) {
            cache.state().found_directory(attr.ino, place, || cache.may_have_inherited(attr.ino));
        }
        let awaits_move = is_directory && self.mount.moves.concern(attr.ino);
        if let Some(mut state) = self.client().cache().and_then(|cache| cache.state_for_kernel()) {
            let now = now();
            entry.entry_valid = state.give_name(now, place, attr.ino);
            if entry.entry_valid.is_zero() {
                state.sightings.add(attr.ino, place, now.steady + KERNEL_DELAY, self.requester().thread());
            }
            if let Some(attr) = state.give_attributes(now.steady, attr.ino)
                && !awaits_move
                && self.mount.size_changes.may_cache(attr.ino, self.header.pid)
            {
                (entry.attr, entry.attr_valid) = (fuse_attr(&attr), KERNEL_VALID);
            }
        }
        self.limit_caching(entry)
    }

    /// Makes the kernel ignore attributes that would change its size of a file with pages, or its link count during a
    /// removal. It then asks for them.
    pub(super) fn withhold_attributes(&self, &EntryOut { nodeid, ref attr, .. }: &EntryOut) {
        self.client().cache().inspect(|cache| cache.kernel.withhold_link_count(attr));
        if let Some(cache) = self.client().cache()
            && cache
                .kernel
                .with_paged_file(nodeid, |file| file.grows_to(attr.size) || attr.size < file.expected_size())
                == Some(true)
        {
            let _ = cache.notifier().invalidate_attributes(nodeid);
        }
    }

    pub(super) async fn lookup(&self, name: OsString) -> ReplyResult {
        self.mount.knows_root_mode.store(true, Relaxed);
        let place = self.place(name);
        let entry = match &place.name[..] {
            // The kernel asks for these two only to open a file handle.
            b"." => self.uncached_entry(&Box::pin(self.client().getattr(place.parent)).await?),
            b".." => self.uncached_entry(&Box::pin(self.client().lookup(place)).await?),
            _ => match self.mount.retries.find(self.requester(), &self.mount.moves, &place).await {
                Err(Error::Errno(Errno::NOENT)) if is_snapshots_name(&place.name) => {
                    Box::pin(self.snapshots_entry(&place)).await?
                }
                Err(Error::Errno(Errno::NOENT)) => {
                    self.mount.moves.cancel(self.header.pid);
                    let state = self.client().cache().and_then(|cache| cache.state_for_kernel());
                    let entry_valid =
                        state.map_or(Duration::ZERO, |mut state| state.give_name(now(), &place, 0));
                    EntryOut { entry_valid, ..EntryOut::default() }
                }
                Ok(attr) if self.is_shared_fifo(&attr) => Box::pin(self.fifo_entry(&place, attr)).await?,
                found => self.entry(&place, &found?),
            },
        };
        self.withhold_attributes(&entry);
        Ok(Box::new(move |reply| reply.entry(&entry)))
    }
}
