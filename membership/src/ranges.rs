//! Id ranges that nodes own: spare pid blocks and object id ranges.
//!
//! | | pids | object ids |
//! |---|---|---|
//! | a range | block `b`: 1,024 ids from `b * 1024` | range `r`: 2^40 ids from `r << 40` |
//! | owner | a node, across incarnations, like its home region | a node, permanently: the objects stay on its disk |
//! | allocated | downwards from the highest pid, above the home region of the newest node | upwards from 0 |
//! | returned | by a live incarnation of the owner, when no pid in it is in use | never |
//!
//! Invariant: an id belongs to at most one node. A block changes owner only when its owner's kernel has no task with a pid in it.
//! So no two processes share a pid, because every process that left its origin node has a shadow there that holds the pid while
//! it lives. A dead node's blocks wait for its next incarnation, like its home region. A removed node's blocks are never reused,
//! like its id.

use base::regions::{PID_BLOCK, PID_BLOCKS};
use base::{NodeId, ObjectId, Pid, PidBlock};
use std::ops::Range;

#[doc(hidden)]
pub use crate::compat::ranges::*;

/// The maximum number of spare pid blocks per node.
pub const PID_BLOCKS_MAX: usize = 64;
/// The maximum number of object id ranges in a cluster.
pub const OBJECT_RANGES_MAX: usize = 4_096;
/// The number of low bits of an object id that index within its range.
pub const OBJECT_RANGE_BITS: u32 = 40;

/// The owners of all allocated ranges.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct IdRangeTable {
    /// Spare blocks of pids, by number.
    #[prost(message, repeated, tag = "1")]
    pub pids: Vec<RangeGrant>,
    /// Ranges of object ids, by number.
    #[prost(message, repeated, tag = "2")]
    pub objects: Vec<RangeGrant>,
}

/// One range and its owner.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RangeGrant {
    /// The number of the range.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The owning node, which may have been removed since.
    #[prost(uint32, tag = "2")]
    pub node: u32,
}

/// A change of one range's owner.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RangeChange {
    /// The number of the range.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// True for an object id range, false for a pid block.
    #[prost(bool, tag = "2")]
    pub objects: bool,
    /// The old owner; 0 for none.
    #[prost(uint32, tag = "3")]
    pub before: u32,
    /// The new owner; 0 for none.
    #[prost(uint32, tag = "4")]
    pub after: u32,
}

/// The object ids of range `number`.
pub fn object_ids(number: u32) -> Range<u64> {
    let first = |number: u64| number << OBJECT_RANGE_BITS;
    first(number.into())..first(u64::from(number) + 1)
}

impl IdRangeTable {
    /// The node that owns the spare block containing `pid`.
    pub fn pid_holder(&self, pid: Pid) -> Option<NodeId> {
        holder(&self.pids, PidBlock::of(pid).0)
    }

    /// The node that allocates `object`.
    pub fn object_holder(&self, object: ObjectId) -> Option<NodeId> {
        holder(&self.objects, u32::try_from(object.0 >> OBJECT_RANGE_BITS).ok()?)
    }

    /// The spare blocks of `node`, by number.
    pub fn pids_of(&self, node: NodeId) -> impl Iterator<Item = PidBlock> + '_ {
        self.pids.iter().filter(move |grant| grant.node == node.0).map(|grant| PidBlock(grant.number))
    }

    /// The ranges of object ids of `node`, by number.
    pub fn objects_of(&self, node: NodeId) -> impl Iterator<Item = u32> + '_ {
        self.objects.iter().filter(move |grant| grant.node == node.0).map(|grant| grant.number)
    }

    /// The blocks available for allocation when the first `taken` pids are reserved: as node-local pids, or as home regions (each node's
    /// fixed pid range). The lower half of all pids is excluded too, to leave room for new nodes.
    pub fn pool(taken: u32) -> Range<u32> {
        taken.div_ceil(PID_BLOCK).max(PID_BLOCKS / 2)..PID_BLOCKS
    }

    /// The highest unallocated block of the pool.
    pub(crate) fn free_block(&self, taken: u32) -> Option<PidBlock> {
        IdRangeTable::pool(taken).rev().find(|number| holder(&self.pids, *number).is_none()).map(PidBlock)
    }

    /// True if an allocated pid block overlaps `ids`.
    pub fn touches(&self, ids: &Range<u32>) -> bool {
        self.pids
            .iter()
            .map(|grant| PidBlock(grant.number).ids())
            .any(|block| !block.is_empty() && block.start < ids.end && ids.start < block.end)
    }

    /// The differences between these ranges and `after`.
    pub(crate) fn changes_to(&self, after: &IdRangeTable) -> Vec<RangeChange> {
        let mut changes = differences(&self.pids, &after.pids, false);
        changes.extend(differences(&self.objects, &after.objects, true));
        changes
    }

    /// Applies a change. Applying its reverse undoes it.
    pub(crate) fn set(&mut self, change: &RangeChange) {
        let grants = if change.objects { &mut self.objects } else { &mut self.pids };
        let grant = (change.after != 0).then_some(RangeGrant { number: change.number, node: change.after });
        match (grants.binary_search_by_key(&change.number, |grant| grant.number), grant) {
            (Ok(at), Some(grant)) => grants[at] = grant,
            (Err(at), Some(grant)) => grants.insert(at, grant),
            (Ok(at), None) => drop(grants.remove(at)),
            (Err(_), None) => {}
        }
    }
}

impl RangeChange {
    /// The change that undoes this one.
    pub(crate) fn reverse(&self) -> RangeChange {
        RangeChange { before: self.after, after: self.before, ..*self }
    }
}

fn holder(grants: &[RangeGrant], number: u32) -> Option<NodeId> {
    let at = grants.binary_search_by_key(&number, |grant| grant.number).ok()?;
    Some(NodeId(grants[at].node))
}

fn differences(old: &[RangeGrant], new: &[RangeGrant], objects: bool) -> Vec<RangeChange> {
    let node = |grants: &[RangeGrant], number| holder(grants, number).map_or(0, |node| node.0);
    let mut numbers: Vec<u32> = old.iter().chain(new).map(|grant| grant.number).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let change =
        |number| RangeChange { number, objects, before: node(old, number), after: node(new, number) };
    numbers.into_iter().map(change).filter(|change| change.before != change.after).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn grants() -> impl Strategy<Value = Vec<RangeGrant>> {
        prop::collection::btree_map(0u32..40, 1u32..5, 0..20)
            .prop_map(|grants| grants.into_iter().map(|(number, node)| RangeGrant { number, node }).collect())
    }

    fn ranges() -> impl Strategy<Value = IdRangeTable> {
        (grants(), grants()).prop_map(|(pids, objects)| IdRangeTable { pids, objects })
    }

    #[test]
    fn a_number_says_who_has_it() {
        let grant = |number, node| RangeGrant { number, node };
        let ranges = IdRangeTable {
            pids: vec![grant(4_000, 3), grant(4_095, 2)],
            objects: vec![grant(0, 1), grant(7, 2)],
        };
        assert_eq!(ranges.pid_holder(Pid(4_096_000)), Some(NodeId(3)));
        assert_eq!(ranges.pid_holder(Pid(4_097_024)), None);
        assert_eq!(ranges.pid_holder(Pid(4_194_303)), Some(NodeId(2)));
        assert_eq!(ranges.object_holder(ObjectId(1)), Some(NodeId(1)));
        assert_eq!(ranges.object_holder(ObjectId(object_ids(7).end - 1)), Some(NodeId(2)));
        assert_eq!(ranges.object_holder(ObjectId(u64::MAX)), None);
        assert_eq!(ranges.pids_of(NodeId(2)).collect::<Vec<_>>(), [PidBlock(4_095)]);
        assert!(ranges.touches(&(4_096_500..4_096_501)) && !ranges.touches(&(4_097_024..4_193_280)));
    }

    #[test]
    fn the_pool_begins_above_the_last_home_region_and_in_the_upper_half() {
        assert_eq!(IdRangeTable::pool(49_152), 2_048..4_096);
        assert_eq!(IdRangeTable::pool(3_000_001), 2_930..4_096);
        assert!(IdRangeTable::pool(4_194_304).is_empty());
    }

    proptest! {
        #[test]
        fn changes_lead_there_and_back(old in ranges(), new in ranges()) {
            let mut ranges = old.clone();
            let changes = old.changes_to(&new);
            changes.iter().for_each(|change| ranges.set(change));
            prop_assert_eq!(&ranges, &new);
            changes.iter().for_each(|change| ranges.set(&change.reverse()));
            prop_assert_eq!(&ranges, &old);
        }

        #[test]
        fn garbage_is_an_error_or_ranges(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Ok(ranges) = <IdRangeTable as prost::Message>::decode(bytes.as_slice()) {
                let _ = (ranges.pid_holder(Pid(u32::MAX)), ranges.object_holder(ObjectId(u64::MAX)), ranges.free_block(u32::MAX));
                prop_assert!(ranges.touches(&(0..u32::MAX)) || ranges.pids.iter().all(|grant| grant.number >= PID_BLOCKS));
            }
        }
    }
}
