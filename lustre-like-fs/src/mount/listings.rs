//! Listing a directory. A listing leaves out the names that came after its start, so it ends whatever is created meanwhile.

use super::{MountState, ReplyResult, RequestTask, fuse_attr};
use crate::cache::now;
use crate::model::{DIRECTORY, EntryName};
use crate::rpc::{Entry, KERNEL_VALID, NamespaceOp, Readdir, idempotent};
use fuse::{DirBuffer, EntryOut, FileType, open_flags};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Cookies of the two names that every directory has.
const SELF_COOKIE: u64 = 1;
const PARENT_COOKIE: u64 = 2;
/// The shortest entry in the kernel's buffer, without and with attributes.
const ENTRY_BYTES_MIN: [u32; 2] = [32, 160];
/// Names asked of the server at once.
const NAMES_MAX: u32 = 1_024;

/// For each directory handle, the cookie at which its running listing ends. After a daemon restart, a later cookie is taken.
#[derive(Default)]
pub struct ListingEndCookies(Mutex<HashMap<u64, u64>>);

impl ListingEndCookies {
    pub fn end(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }

    /// The cookie at which a listing ends. `next_cookie` is the directory's; 0 from a leader of format 2.
    fn limit(&self, handle: u64, offset: u64, next_cookie: u64) -> u64 {
        let (mut limits, limit) = (self.0.lock(), if next_cookie == 0 { u64::MAX } else { next_cookie });
        // An earlier build opened all directories as handle 0.
        match (handle, offset) {
            (0, _) => u64::MAX,
            (_, 0) => *limits.entry(handle).insert_entry(limit).get(),
            _ => *limits.entry(handle).or_insert(limit),
        }
    }
}

impl MountState {
    pub(super) fn directory_flags(&self, ino: u64) -> u32 {
        let state = self.client.cache().and_then(|cache| cache.state_for_kernel());
        let cacheable = state.map(|mut state| state.open_directory(ino)).unwrap_or_default();
        (if cacheable.is_paged { open_flags::CACHE_DIR } else { 0 })
            | (if cacheable.keep { open_flags::KEEP_CACHE } else { 0 })
    }
}

impl RequestTask {
    pub(super) async fn read_directory(
        &self,
        handle: u64,
        offset: u64,
        size: u32,
        plus: bool,
    ) -> ReplyResult {
        let ino = self.header.nodeid;
        let after = if offset < PARENT_COOKIE { 0 } else { offset };
        let limit = (size / ENTRY_BYTES_MIN[usize::from(plus)]).clamp(1, NAMES_MAX);
        let call = idempotent(NamespaceOp::Readdir(Readdir { ino, after, limit }));
        let response = match self.client().cache().filter(|_| call.is_cacheable()) {
            Some(cache) => cache.call(&call, plus).await?,
            None => self.client().call(call).await?,
        };
        let (listing, end) =
            (response.reply, self.mount.listings.limit(handle, offset, response.names.added));
        if offset >= PARENT_COOKIE && listing.entries.first().is_none_or(|first| first.cookie >= end) {
            self.mount.listings.end(handle);
            // At the end of the listing the kernel treats its cached listing as complete.
            if let Some(cache) = self.client().cache().filter(|_| !listing.entries.is_empty()) {
                let _ = cache.notifier().invalidate_listing(ino);
            }
        }
        let own = [(ino, SELF_COOKIE, "."), (listing.parent, PARENT_COOKIE, "..")];
        let own = own.into_iter().filter(|(_, cookie, _)| *cookie > offset);
        let own = own.map(|(ino, cookie, name)| Entry { ino, kind: DIRECTORY, cookie, name: name.into() });
        let mut buffer = DirBuffer::new(size);
        for entry in own.chain(listing.entries).take_while(|entry| entry.cookie < end) {
            let name = OsStr::from_bytes(&entry.name);
            let fits = match plus {
                false => buffer.add(entry.ino, entry.cookie, FileType::of_mode(entry.kind), name),
                true => {
                    buffer.has_room_plus(name)
                        && buffer.add_plus(&self.listed_entry(&entry), entry.cookie, name)
                }
            };
            if !fits {
                break;
            }
        }
        Ok(Box::new(move |reply| reply.directory(&buffer)))
    }

    /// An entry for READDIRPLUS. It has node id 0, which the kernel ignores, unless both the name and the attributes are
    /// cached.
    fn listed_entry(&self, entry: &Entry) -> EntryOut {
        let cached = || {
            let cache = self.client().cache().filter(|_| entry.cookie > PARENT_COOKIE)?;
            let mut state = cache.state_for_kernel()?;
            let (now, place) = (now(), EntryName { parent: self.header.nodeid, name: entry.name.clone() });
            let attr = state.give_attributes(now.steady, entry.ino)?;
            let entry_valid =
                Some(state.give_name(now, &place, entry.ino)).filter(|valid| !valid.is_zero())?;
            state.inodes.count_lookup(&attr);
            if attr.mode & libc::S_IFMT == libc::S_IFDIR {
                state.found_directory(entry.ino, &place, || cache.may_have_inherited(entry.ino));
            }
            let attr = fuse_attr(&attr);
            let attr_valid = if self.mount.size_changes.may_cache(entry.ino, self.header.pid) {
                KERNEL_VALID
            } else {
                Duration::ZERO
            };
            Some(EntryOut {
                nodeid: entry.ino,
                generation: state.generation(entry.ino),
                entry_valid,
                attr_valid,
                attr,
            })
        };
        let attr = fuse::Attr { ino: entry.ino, mode: entry.kind, ..fuse::Attr::default() };
        cached()
            .inspect(|entry| self.withhold_attributes(entry))
            .map_or(EntryOut { attr, ..EntryOut::default() }, |entry| self.limit_caching(entry))
    }
}
