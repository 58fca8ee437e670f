//! Lookups, attributes and listings, and for how long the kernel may keep them.

use super::{Answer, Shared, Task, fuse_attr, stale_if_gone};
use crate::cache::now;
use crate::client::idempotent;
use crate::error::Error;
use crate::mds::record::{DIRECTORY, KIND_MASK};
use crate::rpc::KERNEL_VALID;
use crate::wire::{Attr, Entry, MetaVerb, Place, Readdir};
use fuse::{DirBuffer, EntryOut, FileType, open_flags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Cookies of the two names that every directory has.
const SELF_COOKIE: u64 = 1;
const PARENT_COOKIE: u64 = 2;
/// The shortest entry in the kernel's buffer, without and with attributes.
const ENTRY_BYTES_MIN: [u32; 2] = [32, 160];
/// Names asked of the server at once.
const NAMES_MAX: u32 = 1_024;

impl Shared {
    pub(super) fn directory_flags(&self, ino: u64) -> u32 {
        let state = self.client.cache().and_then(|cache| cache.state_for_kernel());
        let cacheable = state.map(|mut state| state.open(ino)).unwrap_or_default();
        (if cacheable.now { open_flags::CACHE_DIR } else { 0 })
            | (if cacheable.keep { open_flags::KEEP_CACHE } else { 0 })
    }
}

impl Task {
    pub(super) fn uncached_entry(&self, attr: &Attr) -> EntryOut {
        self.client().cache().inspect(|cache| cache.state().count_lookup(attr.ino));
        EntryOut { nodeid: attr.ino, attr: fuse_attr(attr), ..EntryOut::default() }
    }

    /// The reply for a name that was found to have `attr`. What the cache has by now takes precedence.
    pub(super) fn entry(&self, place: &Place, attr: &Attr) -> EntryOut {
        let mut entry = self.uncached_entry(attr);
        if let Some(mut state) = self.client().cache().and_then(|cache| cache.state_for_kernel()) {
            let now = now();
            entry.entry_valid = state.give_name(now, place, attr.ino);
            if let Some(attr) = state.give_attributes(now.steady, attr.ino) {
                (entry.attr, entry.attr_valid) = (fuse_attr(&attr), KERNEL_VALID);
            }
        }
        entry
    }

    pub(super) async fn lookup(&self, name: OsString) -> Answer {
        let place = self.place(name);
        let entry = match self.client().lookup(place.clone()).await {
            Err(Error::Errno(Errno::NOENT)) => {
                let state = self.client().cache().and_then(|cache| cache.state_for_kernel());
                let entry_valid = state.map_or(Duration::ZERO, |mut state| state.give_name(now(), &place, 0));
                EntryOut { entry_valid, ..EntryOut::default() }
            }
            found => self.entry(&place, &found?),
        };
        Ok(Box::new(move |reply| reply.entry(&entry)))
    }

    pub(super) async fn getattr(&self) -> Answer {
        let (client, ino) = (self.client(), self.header.nodeid);
        let given = || client.cache()?.state_for_kernel()?.give_attributes(now().steady, ino);
        let (attr, valid) = match given() {
            Some(attr) => (attr, KERNEL_VALID),
            None => {
                let attr = Box::pin(self.fetch_attributes()).await?;
                given().map_or((attr, Duration::ZERO), |attr| (attr, KERNEL_VALID))
            }
        };
        Ok(Box::new(move |reply| reply.attr(&fuse_attr(&attr), valid)))
    }

    async fn fetch_attributes(&self) -> Result<Attr, Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        let response = client.call(idempotent(MetaVerb::Getattr(ino))).await.map_err(stale_if_gone)?;
        let attr = client.attributes(&response).await.map_err(stale_if_gone)?;
        if let Some(cache) = client.cache().filter(|_| attr.mode & KIND_MASK == DIRECTORY) {
            cache.check_names(ino, response.names).await?;
        }
        Ok(attr)
    }

    pub(super) async fn read_directory(&self, offset: u64, size: u32, plus: bool) -> Answer {
        let ino = self.header.nodeid;
        let after = if offset < PARENT_COOKIE { 0 } else { offset };
        let limit = (size / ENTRY_BYTES_MIN[usize::from(plus)]).clamp(1, NAMES_MAX);
        let call = idempotent(MetaVerb::Readdir(Readdir { ino, after, limit }));
        let listing = match self.client().cache() {
            Some(cache) => cache.call(&call, plus).await?.reply,
            None => self.client().call(call).await?.reply,
        };
        let own = [(ino, SELF_COOKIE, "."), (listing.parent, PARENT_COOKIE, "..")];
        let own = own.into_iter().filter(|(_, cookie, _)| *cookie > offset);
        let own = own.map(|(ino, cookie, name)| Entry { ino, kind: DIRECTORY, cookie, name: name.into() });
        let mut buffer = DirBuffer::new(size);
        for entry in own.chain(listing.entries) {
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

    /// With node id 0, which tells the kernel nothing, unless both the name and the attributes are cached.
    fn listed_entry(&self, entry: &Entry) -> EntryOut {
        let cached = || {
            let mut state =
                self.client().cache().filter(|_| entry.cookie > PARENT_COOKIE)?.state_for_kernel()?;
            let (now, place) = (now(), Place { parent: self.header.nodeid, name: entry.name.clone() });
            let attr = fuse_attr(&state.give_attributes(now.steady, entry.ino)?);
            let entry_valid =
                Some(state.give_name(now, &place, entry.ino)).filter(|valid| !valid.is_zero())?;
            state.count_lookup(entry.ino);
            Some(EntryOut { nodeid: entry.ino, generation: 0, entry_valid, attr_valid: KERNEL_VALID, attr })
        };
        let attr = fuse::Attr { ino: entry.ino, mode: entry.kind, ..fuse::Attr::default() };
        cached().unwrap_or(EntryOut { attr, ..EntryOut::default() })
    }
}
