//! How many files lack copies, kept up to date with every batch. It is counted anew when other stores are in service.

use super::Namespace;
use crate::error::Error;
use crate::mds::record::{self, Inode};
use crate::mds::store::{Batch, Store};
use crate::store_number::StoreNumber;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// What the counts depend on besides the files.
#[derive(Clone, Default, PartialEq)]
pub struct CensusInputs {
    pub serving: BTreeSet<StoreNumber>,
    /// The most copies that an object can have.
    pub possible: usize,
    pub default_copies: u32,
}

#[derive(Clone, Default, PartialEq)]
struct FileRedundancy {
    is_degraded: bool,
    is_unavailable: bool,
    /// The nodes with the only copy in service of an object.
    sole: Vec<StoreNumber>,
}

#[derive(Default)]
pub struct RedundancyCensus {
    basis: CensusInputs,
    /// The inode at which counting continues.
    next: Option<u64>,
    /// A bit for each regular file.
    regular: HashMap<u64, u64>,
    /// Only for the files whose redundancy differs from the default value.
    conditions: HashMap<u64, FileRedundancy>,
    pub files: u64,
    pub degraded: u64,
    pub unavailable: BTreeSet<u64>,
    pub sole: BTreeMap<StoreNumber, u64>,
}

impl RedundancyCensus {
    fn set(&mut self, ino: u64, is_regular: bool, new: FileRedundancy) {
        let (word, bit) = (self.regular.get(&(ino / 64)).copied().unwrap_or(0), 1 << (ino % 64));
        if is_regular != (word & bit != 0) {
            self.files = if is_regular { self.files + 1 } else { self.files - 1 };
            if word == bit {
                self.regular.remove(&(ino / 64))
            } else {
                self.regular.insert(ino / 64, word ^ bit)
            };
        }
        let old = self.conditions.remove(&ino).unwrap_or_default();
        self.degraded = self.degraded + u64::from(new.is_degraded) - u64::from(old.is_degraded);
        if new.is_unavailable {
            self.unavailable.insert(ino)
        } else {
            self.unavailable.remove(&ino)
        };
        old.sole.iter().for_each(|store| *self.sole.entry(*store).or_default() -= 1);
        new.sole.iter().for_each(|store| *self.sole.entry(*store).or_default() += 1);
        if new != FileRedundancy::default() {
            self.conditions.insert(ino, new);
        }
    }
}

impl<S: Store> Namespace<S> {
    /// Counts some more files. True if the numbers are final.
    pub(crate) fn count(&mut self, basis: CensusInputs) -> Result<bool, Error> {
        let census = self
            .census
            .get_or_insert_with(|| RedundancyCensus { next: Some(0), ..RedundancyCensus::default() });
        if census.basis != basis {
            (census.basis, census.next) = (basis, Some(0));
        }
        let Some(first) = census.next else { return Ok(true) };
        let inodes = self.inodes_from(first)?;
        inodes.iter().for_each(|inode| self.assess(inode.ino, Some(inode)));
        self.census.iter_mut().for_each(|census| census.next = inodes.last().map(|last| last.ino + 1));
        Ok(inodes.is_empty())
    }

    /// The files that a batch concerns, with their new inodes if it has them.
    pub(super) fn counted_in(&self, batch: &Batch) -> Vec<(u64, Option<Option<Inode>>)> {
        let rows = batch.iter().filter(|_| self.census.is_some());
        let file = |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| match &key[..1] {
            record::INODES => Some((
                record::lock_of(key)?,
                Some(value.as_deref().and_then(|value| Inode::decode(value).ok())),
            )),
            _ => Some((record::stale_of_key(key)?.0.ino, None)),
        };
        rows.filter_map(file).collect()
    }

    /// Updates the counts after the batch that changed `files` has been committed.
    pub(super) fn recount(&mut self, files: Vec<(u64, Option<Option<Inode>>)>) {
        for (ino, inode) in files {
            let inode = inode.unwrap_or_else(|| self.inode(ino).ok().flatten());
            self.assess(ino, inode.as_ref());
        }
    }

    fn assess(&mut self, ino: u64, inode: Option<&Inode>) {
        let Some(RedundancyCensus { basis, .. }) = &self.census else { return };
        let mut condition = FileRedundancy::default();
        for (inode, copies) in
            inode.iter().flat_map(|inode| self.copies_in(inode).map(move |copies| (inode, copies)))
        {
            let serving: Vec<StoreNumber> =
                copies.current.into_iter().filter(|store| basis.serving.contains(store)).collect();
            condition.is_unavailable |= serving.is_empty();
            condition.is_degraded |= serving.len() < self.wanted_copies(inode).min(basis.possible);
            if let [only] = serving[..]
                && !condition.sole.contains(&only)
            {
                condition.sole.push(only);
            }
        }
        condition.is_degraded &= !condition.is_unavailable;
        self.census
            .iter_mut()
            .for_each(|census| census.set(ino, inode.is_some_and(Inode::is_regular), condition.clone()));
    }
}
