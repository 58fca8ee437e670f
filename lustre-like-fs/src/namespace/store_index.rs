//! The index from stores to their files, with its counters. Every batch gets the rows that follow from it, so the
//! flushes of clients are covered too.
//!
//! Invariant: below [`StoreIndexState::next`] the counters equal a recount, and the lists have every file that belongs
//! in them. A list may have others, so its users look at the inode.

use super::file_groups::{FileCounters, FileGroup, FileShape, StaleMarks};
use super::saved::owner_of;
use super::{Batch, ChangedInode, Namespace, Store, put_or_remove, read_all};
use crate::model::{Error, Inode, StoreIndexState, decode, record};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// More rows of lists than this do not go into the batch that they follow from, which has a size limit.
const LIST_ROWS_MAX: usize = 4_096;
const INODES_PER_STEP: usize = 1_024;

/// A file that the index covers, before and after a batch.
pub(super) struct ChangedFile {
    pub ino: u64,
    pub old: FileShape,
    pub new: FileShape,
}

/// Changes of the index.
#[derive(Default)]
pub(super) struct IndexRows {
    counters: BTreeMap<FileGroup, FileCounters>,
    added: Vec<Vec<u8>>,
    removed: Vec<Vec<u8>>,
}

impl<S: Store> Namespace<S> {
    pub(crate) fn is_indexed(&self) -> bool {
        self.index.store_index.next == u64::MAX
    }

    pub(crate) fn counters_of(&self, group: FileGroup) -> FileCounters {
        self.index.groups.get(&group).cloned().unwrap_or_default()
    }

    pub(crate) fn marks_of(&self, ino: u64) -> Result<StaleMarks, Error> {
        let stale = FileGroup::Stale(Default::default())..FileGroup::Lacking(0);
        if ino < self.index.store_index.next && self.index.groups.range(stale).next().is_none() {
            return Ok(StaleMarks::new());
        }
        let prefix = record::marks_prefix(ino);
        let rows = self.store.scan(&prefix, &prefix, usize::MAX)?;
        Ok(rows
            .iter()
            .filter_map(|(key, value)| Some((record::stale_of_key(key)?, value == record::EMPTIED)))
            .collect())
    }

    pub(crate) fn shape_of(&self, ino: u64) -> Result<FileShape, Error> {
        let (marks, inode) = (self.marks_of(ino), self.inode(ino)?);
        Ok(FileShape::of(inode.as_ref(), &marks?, self.index.store_index.copies))
    }

    /// The files whose part in the index a batch changes.
    pub(super) fn changed_files(
        &self,
        batch: &Batch,
        inodes: &[ChangedInode],
    ) -> Result<Vec<ChangedFile>, Error> {
        let marks_in = |first, last| {
            let rows = batch.range(record::marks_prefix(first)..record::marks_prefix(last));
            rows.filter_map(|(key, value)| Some((record::stale_of_key(key)?, value.as_deref())))
        };
        let StoreIndexState { next, copies, .. } = self.index.store_index;
        let mut marked: BTreeSet<u64> = marks_in(0, next).map(|((object, _), _)| object.ino).collect();
        let change = |ino: u64, old: Option<&Inode>, new: Option<&Inode>, is_marked: bool| {
            let has_objects = old.into_iter().chain(new).any(|inode| inode.placed_objects().next().is_some());
            let mut marks = if is_marked || has_objects { self.marks_of(ino)? } else { StaleMarks::new() };
            let old = FileShape::of(old, &marks, copies);
            for (copy, value) in is_marked.then(|| marks_in(ino, ino + 1)).into_iter().flatten() {
                put_or_remove(&mut marks, copy, value.map(|value| value == record::EMPTIED));
            }
            Ok(ChangedFile { ino, old, new: FileShape::of(new, &marks, copies) })
        };
        let mut files = Vec::new();
        for ChangedInode { ino, old, new } in inodes.iter().filter(|inode| inode.ino < next) {
            files.push(change(*ino, old.as_ref(), new.as_ref(), marked.remove(ino)));
        }
        for ino in marked {
            files.push(
                self.shared_inode(ino)
                    .and_then(|inode| change(ino, inode.as_deref(), inode.as_deref(), true)),
            );
        }
        Ok(read_all(files)?.into_iter().filter(|file| file.old != file.new).collect())
    }

    pub(super) fn index_rows(&self, files: &[ChangedFile]) -> IndexRows {
        let mut rows = IndexRows::default();
        for alike in files.chunk_by(|one, other| (&one.old, &one.new) == (&other.old, &other.new)) {
            let (old, new) = (alike[0].old.groups(), alike[0].new.groups());
            let only_in = |one: &BTreeMap<FileGroup, _>, other: &BTreeMap<FileGroup, _>| {
                let groups = one.keys().filter(|group| group.is_listed() && !other.contains_key(group));
                Vec::from_iter(groups.flat_map(|group| alike.iter().map(|file| group.list_key(file.ino))))
            };
            rows.added.extend(only_in(&new, &old));
            rows.removed.extend(only_in(&old, &new));
            #[cfg(test)]
            let old = if crate::sim::has(crate::sim::CanaryBug::IndexMissesMoves) && !new.is_empty() {
                new.clone()
            } else {
                old
            };
            for (groups, others, apply) in
                [(&new, &old, FileCounters::add as fn(&mut _, &_)), (&old, &new, FileCounters::subtract)]
            {
                for (group, share) in groups.iter().filter(|(group, share)| others.get(group) != Some(share))
                {
                    let counters = rows.counters.entry(*group).or_insert_with(|| self.counters_of(*group));
                    alike.iter().for_each(|_| apply(counters, share));
                }
            }
        }
        rows
    }

    /// Writes a batch with its rows of the index. If those are many, the additions go before it and the removals after
    /// it, so that a failover in between leaves only rows that are not needed.
    pub(super) fn write_indexed(&mut self, mut batch: Batch, rows: IndexRows) -> Result<(), Error> {
        for (group, counters) in rows.counters {
            if self.index.groups.get(&group) != Some(&counters) {
                batch.insert(group.counters_key(), (counters.files > 0).then(|| counters.encode_to_vec()));
            }
        }
        let with = |keys: &[Vec<u8>], value: Option<Vec<u8>>| {
            Batch::from_iter(keys.iter().map(|key| (key.clone(), value.clone())))
        };
        let most = base::limits::shrinkable(LIST_ROWS_MAX, 1);
        if rows.added.len() + rows.removed.len() <= most {
            batch.extend(with(&rows.added, Some(Vec::new())).into_iter().chain(with(&rows.removed, None)));
            return self.write(batch);
        }
        rows.added.chunks(most).try_for_each(|keys| self.write(with(keys, Some(Vec::new()))))?;
        self.write(batch)?;
        rows.removed.chunks(most).try_for_each(|keys| self.write(with(keys, None)))
    }

    /// The rows that start the index afresh, unless it holds for these `reserved` inode numbers and default `copies`.
    pub(crate) fn rows_to_renew_index(&self, reserved: u64, copies: u32) -> Batch {
        let state = self.index.store_index;
        if (state.reserved, state.copies) == (reserved, copies) {
            return Batch::new();
        }
        let state = (
            record::STORE_INDEX.to_vec(),
            Some(StoreIndexState { next: 0, reserved, copies }.encode_to_vec()),
        );
        self.index.groups.keys().map(|group| (group.counters_key(), None)).chain([state]).collect()
    }

    /// Adds some more files to the index. True once it has all.
    pub(crate) fn index_more(&mut self) -> Result<bool, Error> {
        if self.is_indexed() {
            return Ok(true);
        }
        let (state, limit) = (self.index.store_index, base::limits::shrinkable(INODES_PER_STEP, 2));
        let inodes = self.store.scan(record::INODES, &record::inode_key(state.next), limit);
        let (marks, inodes) =
            (self.store.scan(record::STALE, &record::marks_prefix(state.next), limit)?, inodes?);
        let ends =
            [&inodes, &marks].map(|rows| rows.get(limit - 1).map_or(u64::MAX, |(key, _)| owner_of(key) + 1));
        let (next, mut files) = (ends[0].min(ends[1]), BTreeMap::<u64, (Option<Inode>, StaleMarks)>::new());
        for (key, value) in inodes.iter().filter(|(key, _)| owner_of(key) < next) {
            files.entry(owner_of(key)).or_default().0 = Some(decode(key, value)?);
        }
        for (copy, value) in marks.iter().filter_map(|(key, value)| Some((record::stale_of_key(key)?, value)))
        {
            if copy.0.ino < next {
                files.entry(copy.0.ino).or_default().1.insert(copy, value == record::EMPTIED);
            }
        }
        // The page of marks may have ended among those of the last file.
        if let Some(mut last) = files.last_entry().filter(|_| next == ends[1] && next < u64::MAX) {
            last.get_mut().1 = self.marks_of(next - 1)?;
        }
        let added = |(ino, (inode, marks)): (u64, (Option<Inode>, StaleMarks))| ChangedFile {
            ino,
            old: FileShape::default(),
            new: FileShape::of(inode.as_ref(), &marks, state.copies),
        };
        let rows = self.index_rows(&Vec::from_iter(files.into_iter().map(added)));
        let state = StoreIndexState { next, ..state }.encode_to_vec();
        self.write_indexed(Batch::from([(record::STORE_INDEX.to_vec(), Some(state))]), rows)?;
        Ok(self.is_indexed())
    }

    /// Takes files out of a list in which they do not belong.
    pub(crate) fn prune_list(&mut self, group: FileGroup, inos: &[u64]) -> Result<(), Error> {
        let is_foreign =
            |ino: &u64| Ok((!self.shape_of(*ino)?.groups().contains_key(&group)).then_some(*ino));
        let foreign = read_all(inos.iter().map(is_foreign))?;
        self.commit(foreign.into_iter().flatten().map(|ino| (group.list_key(ino), None)).collect())
    }

    /// Panics unless the index is what a count of all records gives.
    #[cfg(test)]
    pub(crate) fn assert_index_is_right(&self) {
        let (state, mut files) =
            (self.index.store_index, BTreeMap::<u64, (Option<Inode>, StaleMarks)>::new());
        for (key, value) in self.store.scan(record::INODES, record::INODES, usize::MAX).unwrap() {
            files.entry(record::lock_of(&key).unwrap()).or_default().0 = Some(decode(&key, &value).unwrap());
        }
        for (key, _) in self.store.scan(record::STALE, record::STALE, usize::MAX).unwrap() {
            let copy = record::stale_of_key(&key).unwrap();
            files.entry(copy.0.ino).or_default().1.insert(copy, false);
        }
        let mut counters = BTreeMap::<FileGroup, FileCounters>::new();
        for (ino, (inode, marks)) in files.range(..state.next) {
            for (group, share) in FileShape::of(inode.as_ref(), marks, state.copies).groups() {
                counters.entry(group).or_default().add(&share);
                let is_listed = self.store.read(&group.list_key(*ino)).unwrap().is_some();
                assert!(
                    is_listed || !group.is_listed(),
                    "the index differs from a recount: {group:?} lacks {ino}"
                );
            }
        }
        assert_eq!(self.index.groups, counters, "the index differs from a recount");
    }
}
