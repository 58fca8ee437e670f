//! What one file adds to the store index: the lists that it is in, and its share of the counters. Pure.
//!
//! Nothing here depends on which stores are in service, so a failure changes no record.

use crate::model::{Inode, ObjectId, StoreNumber, distinct_nodes, record};
use base::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A set of files that has counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileGroup {
    /// The regular files.
    All,
    /// The files that list a copy on a node.
    OnNode(NodeId),
    /// The files that list a copy on a store, current or not.
    OnStore(StoreNumber),
    /// The files with a stale mark for a store. That includes copies that have to be destroyed, also of removed files.
    Stale(StoreNumber),
    /// The files with an object that lists only this many copies, which is too few.
    Lacking(u32),
    /// The files with an object that lists too many copies, or two on one node.
    Surplus,
}

impl FileGroup {
    /// Whether the index lists the group's files, besides counting them.
    pub fn is_listed(self) -> bool {
        !matches!(self, FileGroup::All | FileGroup::OnNode(_))
    }

    fn key(self, prefix: &[u8]) -> Vec<u8> {
        let (kind, number) = match self {
            FileGroup::All => (b'a', 0),
            FileGroup::OnNode(node) => (b'n', node.0),
            FileGroup::OnStore(store) => (b'o', store.0),
            FileGroup::Stale(store) => (b's', store.0),
            FileGroup::Lacking(copies) => (b'l', copies),
            FileGroup::Surplus => (b'x', 0),
        };
        [prefix, &[kind], &number.to_be_bytes()].concat()
    }

    pub fn counters_key(self) -> Vec<u8> {
        self.key(record::FILE_COUNTERS)
    }

    pub fn of_counters_key(key: &[u8]) -> Option<FileGroup> {
        let (kind, number) = key.strip_prefix(record::FILE_COUNTERS)?.split_first()?;
        let number = u32::from_be_bytes(number.try_into().ok()?);
        Some(match kind {
            b'a' => FileGroup::All,
            b'n' => FileGroup::OnNode(NodeId(number)),
            b'o' => FileGroup::OnStore(StoreNumber(number)),
            b's' => FileGroup::Stale(StoreNumber(number)),
            b'l' => FileGroup::Lacking(number),
            b'x' => FileGroup::Surplus,
            _ => return None,
        })
    }

    pub fn list_prefix(self) -> Vec<u8> {
        self.key(record::FILE_LISTS)
    }

    pub fn list_key(self, ino: u64) -> Vec<u8> {
        [&self.list_prefix()[..], &ino.to_be_bytes()].concat()
    }
}

/// How well a file is protected, by its weakest object.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Redundancy {
    pub wanted: usize,
    pub current: usize,
    /// The current copies that are left without the group's store or node.
    pub without: usize,
}

impl Redundancy {
    fn code(self) -> u32 {
        u32::from_be_bytes([0, self.wanted as u8, self.current as u8, self.without as u8])
    }

    fn of_code(code: u32) -> Redundancy {
        let [_, wanted, current, without] = code.to_be_bytes().map(usize::from);
        Redundancy { wanted, current, without }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct FileCounters {
    #[prost(uint64, tag = "1")]
    pub files: u64,
    /// The copies that put these files into the group: those on the store, the stale ones, or those that are lacking.
    #[prost(uint64, tag = "2")]
    pub copies: u64,
    /// The size of these copies, as last recorded.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The files with objects, by the code of their [`Redundancy`].
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    by_redundancy: BTreeMap<u32, u64>,
}

impl FileCounters {
    pub fn by_redundancy(&self) -> impl Iterator<Item = (Redundancy, u64)> {
        self.by_redundancy.iter().map(|(code, files)| (Redundancy::of_code(*code), *files))
    }

    pub fn add(&mut self, share: &FileShare) {
        self.combine(share, u64::saturating_add);
    }

    pub fn subtract(&mut self, share: &FileShare) {
        self.combine(share, u64::saturating_sub);
    }

    fn combine(&mut self, share: &FileShare, apply: fn(u64, u64) -> u64) {
        self.files = apply(self.files, 1);
        (self.copies, self.bytes) = (apply(self.copies, share.copies), apply(self.bytes, share.bytes));
        if let Some(code) = share.redundancy.map(Redundancy::code) {
            let files = apply(self.by_redundancy.get(&code).copied().unwrap_or(0), 1);
            super::put_or_remove(&mut self.by_redundancy, code, (files > 0).then_some(files));
        }
    }
}

/// What one file adds to the [`FileCounters`] of a group.
#[derive(Clone, Default, PartialEq)]
pub struct FileShare {
    copies: u64,
    bytes: u64,
    redundancy: Option<Redundancy>,
}

/// The stale marks of one file, each with whether nothing is left of its copy.
pub type StaleMarks = BTreeMap<(ObjectId, StoreNumber), bool>;

/// All that the index depends on of one file.
#[derive(Clone, Default, PartialEq)]
pub struct FileShape {
    is_regular: bool,
    pub wanted: usize,
    objects: Vec<ObjectShape>,
    /// The store of each stale mark, and the size of its object if the inode lists that copy.
    marks: Vec<(StoreNumber, u64)>,
}

#[derive(Clone, PartialEq)]
struct ObjectShape {
    listed: Vec<StoreNumber>,
    current: Vec<StoreNumber>,
    bytes: u64,
}

impl FileShape {
    /// A file that is gone has no `inode`, but may still have marks.
    pub fn of(inode: Option<&Inode>, marks: &StaleMarks, default_copies: u32) -> FileShape {
        let (mut objects, mut sizes) = (Vec::new(), BTreeMap::new());
        for (inode, map) in inode.iter().filter_map(|inode| Some((inode, inode.objects.as_ref()?))) {
            for ((object, listed), record) in inode.placed_objects().zip(&map.objects) {
                let (object, bytes) = (ObjectId::from(object), record.stat.blocks * 512);
                let (stale, current): (Vec<_>, _) =
                    listed.iter().partition(|store| marks.contains_key(&(object, **store)));
                sizes.extend(stale.into_iter().map(|store| ((object, store), bytes)));
                objects.push(ObjectShape { listed, current, bytes });
            }
        }
        FileShape {
            is_regular: inode.is_some_and(Inode::is_regular),
            wanted: inode.map(|inode| inode.copies).filter(|own| *own != 0).unwrap_or(default_copies)
                as usize,
            objects,
            marks: marks.keys().map(|copy| (copy.1, sizes.get(copy).copied().unwrap_or(0))).collect(),
        }
    }

    /// For each object, the nodes of the current copies on the stores that `serve`.
    pub fn serving(&self, serves: impl Fn(StoreNumber) -> bool) -> impl Iterator<Item = BTreeSet<NodeId>> {
        self.objects.iter().map(move |object| {
            object.current.iter().filter(|store| serves(**store)).map(|store| store.node()).collect()
        })
    }

    /// The groups that the file is in, and what it adds to their counters.
    pub fn groups(&self) -> BTreeMap<FileGroup, FileShare> {
        let mut groups: BTreeMap<FileGroup, FileShare> = BTreeMap::new();
        let mut add = |group, copies: usize, bytes: u64| {
            let counters = groups.entry(group).or_default();
            counters.copies += copies as u64;
            counters.bytes += copies as u64 * bytes;
        };
        if self.is_regular {
            add(FileGroup::All, 0, 0);
        }
        self.marks.iter().for_each(|(store, bytes)| add(FileGroup::Stale(*store), 1, *bytes));
        for ObjectShape { listed, bytes, .. } in &self.objects {
            for store in listed {
                add(FileGroup::OnStore(*store), 1, *bytes);
                add(FileGroup::OnNode(store.node()), 0, 0);
            }
            let nodes = distinct_nodes(listed.iter().copied());
            if nodes < self.wanted {
                add(FileGroup::Lacking(nodes as u32), self.wanted - nodes, *bytes);
            }
            if listed.len() > nodes.min(self.wanted) {
                add(FileGroup::Surplus, 0, 0);
            }
        }
        self.add_redundancy(&mut groups);
        groups
    }

    fn add_redundancy(&self, groups: &mut BTreeMap<FileGroup, FileShare>) {
        let nodes = self.objects.iter().map(|object| distinct_nodes(object.current.iter().copied()));
        let Some(current) = nodes.min() else { return };
        let mut lower = |group, left: usize| {
            if let Some(share) = groups.get_mut(&group) {
                let least = share.redundancy.get_or_insert(Redundancy {
                    wanted: self.wanted,
                    current,
                    without: current,
                });
                least.without = left.min(least.without);
            }
        };
        lower(FileGroup::All, current);
        for (object, store) in
            self.objects.iter().flat_map(|object| object.listed.iter().map(move |store| (object, *store)))
        {
            let others = || object.current.iter().copied().filter(|other| *other != store);
            let elsewhere = distinct_nodes(others().filter(|other| other.node() != store.node()));
            let has_sibling = others().any(|other| other.node() == store.node());
            lower(FileGroup::OnNode(store.node()), elsewhere);
            lower(FileGroup::OnStore(store), elsewhere + usize::from(has_sibling));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_key_tells_its_group(number: u32, foreign in proptest::collection::vec(0u8..128, 0..8)) {
            use FileGroup::*;
            for group in [All, OnNode(NodeId(number)), OnStore(StoreNumber(number)), Stale(StoreNumber(number)), Lacking(number), Surplus] {
                proptest::prop_assert_eq!(FileGroup::of_counters_key(&group.counters_key()), Some(group));
            }
            let _ = FileGroup::of_counters_key(&[record::FILE_COUNTERS, &foreign].concat());
        }
    }
}
