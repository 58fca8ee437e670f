//! How many files lack copies while stores are out of service.
//!
//! The counters of the store index answer that at once for no outage, one disk or one node. For any other, the files on
//! those stores are looked at, once. The result then follows every batch, and takes no memory for each file.

use super::file_groups::{FileGroup, FileShape};
use super::store_index::ChangedFile;
use super::{Namespace, Store, read_all};
use crate::model::{Error, StoreNumber};
use base::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The most unavailable files that are named.
pub const NAMED_MAX: usize = 100;

/// What the counts depend on besides the files.
#[derive(Clone, PartialEq)]
pub struct Outage {
    /// The stores that have copies and do not serve.
    pub stores: BTreeSet<StoreNumber>,
    /// The most copies that an object can have.
    pub possible: usize,
}

/// Numbers of files. As a difference of two counts, they may be negative.
#[derive(Clone, Default)]
pub struct FileCounts {
    pub degraded: i64,
    pub unavailable: i64,
    /// For each node, the files with data of which it has the only copy in service.
    pub sole: BTreeMap<NodeId, i64>,
}

impl FileCounts {
    fn add_files(&mut self, files: i64, serving: usize, wanted: usize, outage: &Outage) {
        if serving == 0 {
            self.unavailable += files;
        } else if serving < wanted.min(outage.possible) {
            self.degraded += files;
        }
    }

    /// Adds so many times what the outage does to a file. True if it makes the file unavailable.
    fn add_effect(&mut self, times: i64, file: &FileShape, outage: &Outage) -> bool {
        let mut count = |times: i64, serves: &dyn Fn(StoreNumber) -> bool| {
            let objects: Vec<BTreeSet<NodeId>> = file.serving(serves).collect();
            let least = objects.iter().map(BTreeSet::len).min()?;
            self.add_files(times, least, file.wanted, outage);
            let sole = BTreeSet::from_iter(objects.iter().filter(|nodes| nodes.len() == 1).flatten());
            sole.into_iter().for_each(|node| *self.sole.entry(*node).or_default() += times);
            Some(least)
        };
        count(-times, &|_| true);
        count(times, &|store| !outage.stores.contains(&store)) == Some(0)
    }
}

/// A look at the files on the stores of an outage.
pub struct OutageScan {
    outage: Outage,
    /// The files below this number have been looked at.
    pub next: u64,
    /// What the outage does to them.
    effect: FileCounts,
    /// Some of them that are unavailable.
    pub named: BTreeSet<u64>,
    /// While a page of the lists is read without the lock, the files from `next` on that change. The page may lack
    /// them.
    changed: Option<BTreeSet<u64>>,
}

impl OutageScan {
    fn add(&mut self, ino: u64, file: &FileShape) {
        if self.effect.add_effect(1, file, &self.outage) && self.named.len() < NAMED_MAX {
            self.named.insert(ino);
        }
    }

    pub(super) fn follow(&mut self, files: &[ChangedFile]) {
        for ChangedFile { ino, old, new } in files {
            if *ino < self.next {
                self.effect.add_effect(-1, old, &self.outage);
                self.named.remove(ino);
                self.add(*ino, new);
            } else if let Some(changed) = &mut self.changed {
                changed.insert(*ino);
            }
        }
    }
}

impl<S: Store> Namespace<S> {
    /// The stores that have copies.
    pub(crate) fn used_stores(&self) -> impl Iterator<Item = StoreNumber> {
        let groups = self.index.groups.range(FileGroup::OnStore(Default::default())..);
        groups.map_while(|(group, _)| if let FileGroup::OnStore(store) = group { Some(*store) } else { None })
    }

    /// The counts, and whether they are final. Those of the `sole` copies need a scan in any outage.
    pub(crate) fn count_files(&self, outage: &Outage, with_sole: bool) -> (FileCounts, bool) {
        let mut counts = FileCounts::default();
        for (class, files) in self.counters_of(FileGroup::All).by_redundancy() {
            counts.add_files(files.cast_signed(), class.current, class.wanted, outage);
        }
        for (group, counters) in self.index.groups.iter().filter(|_| with_sole) {
            if let FileGroup::OnNode(node) = group {
                let sole = counters.by_redundancy().filter(|(class, _)| class.without == 0);
                counts.sole.insert(*node, sole.map(|(_, files)| files.cast_signed()).sum());
            }
        }
        let Some(&first) = outage.stores.first() else { return (counts, true) };
        let is_one_node =
            self.used_stores().filter(|store| store.node() == first.node()).eq(outage.stores.iter().copied());
        let group = if is_one_node {
            Some(FileGroup::OnNode(first.node()))
        } else {
            (outage.stores.len() == 1).then_some(FileGroup::OnStore(first))
        };
        let scan = self.outage_scan(outage);
        if let Some(group) = group {
            for (class, files) in self.counters_of(group).by_redundancy() {
                counts.add_files(-files.cast_signed(), class.current, class.wanted, outage);
                counts.add_files(files.cast_signed(), class.without, class.wanted, outage);
            }
        } else if let Some(scan) = scan {
            counts.degraded += scan.effect.degraded;
            counts.unavailable += scan.effect.unavailable;
        }
        if with_sole {
            for (node, files) in scan.iter().flat_map(|scan| &scan.effect.sole) {
                *counts.sole.entry(*node).or_default() += files;
            }
        }
        (counts, (group.is_some() && !with_sole) || scan.is_some_and(|scan| scan.next == u64::MAX))
    }

    pub(crate) fn outage_scan(&self, outage: &Outage) -> Option<&OutageScan> {
        self.scan.as_ref().filter(|scan| scan.outage == *outage)
    }

    /// Returns the number from which to read the next page of the outage's lists, after the batches so far are applied.
    /// A scan that has ended starts again.
    pub(crate) fn begin_outage_page(&mut self, outage: &Outage) -> u64 {
        let scan = self.scan.take().filter(|scan| scan.outage == *outage && scan.next < u64::MAX);
        let (effect, named, changed) = Default::default();
        let scan = self.scan.insert(scan.unwrap_or_else(|| OutageScan {
            outage: outage.clone(),
            next: 0,
            effect,
            named,
            changed,
        }));
        scan.changed = Some(BTreeSet::new());
        scan.next
    }

    /// Counts the files of a page that ends before `next`.
    pub(crate) fn end_outage_page(&mut self, inos: &[u64], next: u64) -> Result<(), Error> {
        let Some(changed) = self.scan.as_ref().and_then(|scan| scan.changed.as_ref()) else { return Ok(()) };
        let inos = BTreeSet::from_iter(inos.iter().chain(changed.range(..next)).copied());
        let files = read_all(inos.into_iter().map(|ino| Ok((ino, self.shape_of(ino)?))))?;
        if let Some(scan) = &mut self.scan {
            files.iter().for_each(|(ino, file)| scan.add(*ino, file));
            (scan.next, scan.changed) = (next, None);
        }
        Ok(())
    }
}

#[cfg(test)]
impl<S: Store> Namespace<S> {
    /// Panics if counts that are final differ from what the inodes say.
    pub(crate) fn assert_outage_is_counted(&self, stores: &crate::mds::stores::StoreStates) {
        let out = self.used_stores().filter(|store| !stores.serves(*store)).collect();
        let (outage, mut expected) =
            (Outage { stores: out, possible: stores.possible(usize::MAX) }, FileCounts::default());
        for inode in self.inodes_from(0).unwrap() {
            let objects = self.copies_in(&inode).unwrap();
            if let Some(least) = objects.iter().map(|copies| stores.serving(copies)).min() {
                expected.add_files(1, least, self.wanted_copies(&inode), &outage);
            }
            let sole = objects
                .iter()
                .filter(|copies| stores.serving(copies) == 1)
                .flat_map(|copies| &copies.current);
            for node in
                BTreeSet::from_iter(sole.filter(|store| stores.serves(**store)).map(|store| store.node()))
            {
                *expected.sole.entry(node).or_default() += 1;
            }
        }
        for with_sole in [false, true] {
            let (mut counts, is_final) = self.count_files(&outage, with_sole);
            counts.sole.retain(|_, files| *files != 0);
            let is_right = (counts.degraded, counts.unavailable) == (expected.degraded, expected.unavailable)
                && (!with_sole || counts.sole == expected.sole);
            assert!(is_right || !is_final || !self.is_indexed(), "the health differs from a recount");
        }
    }
}
