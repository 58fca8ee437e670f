//! A client's stock of spare files (see `namespace::ops::spare`), which it keeps while it quickly writes files too large to be inline.

use super::{CacheAttempt, CacheState};
use crate::cache::records::SizeAndMtime;
use crate::host::RequestTime;
use crate::model::{Attr, INLINE_BYTES_MAX, Inode};
use crate::rpc::{Create, MetaRequest, MetadataCall, MountCreate, NamespaceOp, Setattr, idempotent};
use std::collections::VecDeque;
use std::time::Duration;

/// Spares are used after this many large files in a row, each within the time after the last.
const RUN_MIN: usize = 8;
const GAP_MAX: Duration = Duration::from_millis(500);
const BATCH_MAX: usize = 64;
const SUFFIXES_MAX: usize = 8;

#[derive(Default)]
pub struct SpareFiles {
    /// The server has committed these.
    ready: VecDeque<u64>,
    run: usize,
    last_close: Duration,
    /// The suffixes whose latest file was small, such as that of the labels between a data set's images. Oldest first.
    small_suffixes: VecDeque<Vec<u8>>,
}

impl SpareFiles {
    fn note_written(&mut self, now: Duration, is_large: bool, suffix: Option<&[u8]>) {
        let known = self.small_suffixes.iter().position(|small| Some(&small[..]) == suffix);
        match known {
            Some(_) if !is_large => return,
            Some(at) => drop(self.small_suffixes.remove(at)),
            None => self.small_suffixes.extend(suffix.filter(|_| !is_large).map(<[u8]>::to_vec)),
        }
        self.small_suffixes.drain(..self.small_suffixes.len().saturating_sub(SUFFIXES_MAX));
        let continues = is_large && now < self.last_close + GAP_MAX;
        (self.run, self.last_close) = (if continues { BATCH_MAX.min(self.run + 1) } else { 0 }, now);
    }

    fn expects_large(&self, name: &[u8]) -> bool {
        self.run >= RUN_MIN && !self.small_suffixes.iter().any(|small| Some(&small[..]) == suffix_of(name))
    }
}

fn suffix_of(name: &[u8]) -> Option<&[u8]> {
    name.iter().rposition(|byte| *byte == b'.').map(|dot| &name[dot..])
}

impl CacheState {
    /// Records the size of a file that was written, if it is known. True if more spares are wanted.
    pub fn note_written(&mut self, now: Duration, ino: u64, size: Option<u64>) -> bool {
        let place = self.records.cached(ino).and_then(|entry| entry.inode(ino)?.last_name);
        let suffix = place.as_ref().and_then(|place| suffix_of(&place.name));
        self.spares.note_written(now, size > Some(INLINE_BYTES_MAX), suffix);
        self.spares_wanted() > 0
    }

    fn spares_wanted(&self) -> usize {
        let SpareFiles { ready, run, .. } = &self.spares;
        if *run >= RUN_MIN && ready.len() <= run / 2 { *run } else { 0 }
    }

    /// Pass the result to [`CacheState::add_spares`] after a flush.
    pub fn create_spares(&mut self, now: RequestTime) -> Vec<Inode> {
        let request =
            MetaRequest { verb: Some(NamespaceOp::Create(Create::default())), ..Default::default() };
        let call = MetadataCall::Make(MountCreate { request, is_spare: true, ..Default::default() });
        // A new inode is locked from the start. That is safe only beside a lock that no new leader has recalled yet.
        let has_lock = self.records.entries.values().any(|entry| entry.caches() && !entry.is_being_revoked);
        let wanted = if has_lock { self.spares_wanted() } else { 0 };
        let create = || match self.execute(now, &call) {
            CacheAttempt::Done(Ok(response)) => self.usable_spare(response.reply.attr?.ino),
            _ => None,
        };
        std::iter::from_fn(create).take(wanted).collect()
    }

    pub fn add_spares(&mut self, committed: &[Inode]) {
        self.spares.ready.extend(committed.iter().map(|inode| inode.ino));
    }

    /// The spare, if it is still locked and its copies are where a new file's might be.
    fn usable_spare(&self, ino: u64) -> Option<Inode> {
        let entry = self.records.exclusive(ino).filter(|entry| !entry.is_being_revoked)?;
        let inode = entry.inode(ino).filter(|inode| inode.writers == 1)?;
        let (_, stores) = inode.placed_object(0)?;
        let copies = self.settings.copies as usize;
        let has_all_copies =
            stores.len() == copies || stores.len() == self.settings.topology.nodes().len().min(copies);
        (has_all_copies && self.settings.topology.allows(&stores)).then_some(inode)
    }

    /// The spare that this call may take.
    pub(super) fn next_spare(&mut self, call: &MetadataCall) -> Option<Inode> {
        let (MetadataCall::Make(_), Some(NamespaceOp::Create(create))) = (call, call.verb()) else {
            return None;
        };
        create.place.as_ref().filter(|place| self.spares.expects_large(&place.name))?;
        loop {
            match self.usable_spare(*self.spares.ready.front()?) {
                None => self.spares.ready.pop_front(),
                usable => return usable,
            };
        }
    }

    pub(super) fn spare_taken(&mut self, now: RequestTime) {
        if let Some(ino) = self.spares.ready.pop_front() {
            self.set_extent(ino, Some(SizeAndMtime { size: 0, blocks: 0, mtime: now.wall, ctime: now.wall }));
            self.records.entries.entry(ino).and_modify(|entry| entry.is_blank = true);
        }
    }

    /// Truncates a file to nothing, if it is a spare that has nothing yet. The caller must be the lock's only user.
    pub fn truncate_blank(&mut self, now: RequestTime, set: &Setattr) -> Option<Attr> {
        self.records.cached(set.ino).filter(|entry| entry.is_blank)?;
        let call = idempotent(NamespaceOp::Setattr(set.clone()));
        let CacheAttempt::Done(Ok(response)) = self.execute(now, &call) else { return None };
        response.reply.attr.inspect(|attr| self.set_extent(set.ino, Some(SizeAndMtime::of(attr))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::records::CachedInode;
    use crate::model::{ObjectMap, ObjectRecord, REGULAR, Racks, Topology, record};
    use prost::Message;

    #[test]
    fn small_files_with_a_suffix_of_their_own_do_not_end_a_run() {
        let mut spares = SpareFiles::default();
        let mut write = |files: &[(&str, bool)]| {
            for (name, is_large) in files {
                spares.note_written(Duration::ZERO, *is_large, suffix_of(name.as_bytes()));
            }
            ["a.jpg", "a.json", "a"].map(|name| spares.expects_large(name.as_bytes()))
        };
        assert_eq!(write(&[("1.jpg", true), ("1.json", false)].repeat(RUN_MIN + 1)), [true, false, true]);
        assert_eq!(write(&[("2.json", true)]), [true; 3]);
        assert_eq!(write(&[("2.jpg", false)]), [false; 3]);
    }

    #[test]
    fn a_spare_is_not_used_once_its_copies_share_a_rack() {
        let mut state = CacheState::new(base::NodeId(1), Box::new(vec![0; 10_000]));
        (state.held.credit, state.settings.copies) = (1_000, 2);
        let layout = Some(crate::Layout { stripe_size: 1 << 20, osts: vec![1] });
        let objects = vec![ObjectRecord { replicas: vec![2], ..ObjectRecord::new(0) }];
        let objects = Some(ObjectMap { objects, ..ObjectMap::default() });
        let inode = Inode { ino: 7, mode: REGULAR, writers: 1, layout, objects, ..Inode::default() };
        state.records.insert(state.requests.lock(7), Duration::ZERO, CachedInode::complete);
        state.commit([(record::inode_key(7), Some(inode.encode_to_vec()))].into(), None);
        let is_usable = |racks: [u32; 3]| {
            let racks = Racks { first: (1..).zip(racks).collect() };
            state.settings.topology = Topology::of_nodes([1, 2, 3].map(base::NodeId), racks);
            state.usable_spare(7).is_some()
        };
        assert_eq!([[1, 2, 3], [1, 1, 3], [1, 2, 2], [1, 1, 1]].map(is_usable), [true, false, true, true]);
    }

    #[test]
    fn only_a_spare_that_is_unwritten_is_truncated_in_the_cache() {
        let at = |wall| RequestTime { wall, steady: Duration::ZERO };
        let mut state = CacheState::new(base::NodeId(1), Box::new(vec![0; 10_000]));
        state.held.credit = 1_000;
        for ino in [7, 8] {
            let inode = Inode { ino, mode: REGULAR, nlink: 1, ..Inode::default() };
            state.records.insert(state.requests.lock(ino), Duration::ZERO, CachedInode::complete);
            state.commit([(record::inode_key(ino), Some(inode.encode_to_vec()))].into(), None);
            state.add_spares(&[inode]);
            state.spare_taken(at(1));
        }
        state.note_write(8, &(0..5), 2);
        let truncate = |ino| {
            let set = Setattr { ino, resized: true, ..Setattr::default() };
            (
                state.truncate_blank(at(3), &set).is_some(),
                state.attributes(ino).map(|attr| (attr.size, attr.mtime)),
            )
        };
        assert_eq!([7, 8].map(truncate), [(true, Some((0, 3))), (false, Some((5, 2)))]);
    }
}
