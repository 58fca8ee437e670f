//! Maps a pid to the node that allocates it. For home regions this is arithmetic and needs no lookup; the cluster table records
//! the owners of spare blocks.
//!
//! ```text
//!  0            size          2*size         3*size                    4,194,304
//!  | node-local  | home of 1   | home of 2   | home of 3 | ...  | spare blocks |
//!                                              more nodes -->  <-- more blocks
//! ```

use crate::{NodeId, Pid};
use std::ops::Range;

/// The largest pid a Linux kernel hands out, plus one (`PID_MAX_LIMIT` on 64-bit machines).
pub const PID_LIMIT: u32 = 4_194_304;

/// Ids in a spare block.
pub const PID_BLOCK: u32 = 1_024;
/// The number of blocks in the whole pid space, home regions included.
pub const PID_BLOCKS: u32 = PID_LIMIT / PID_BLOCK;

/// The number of a spare block, counted from pid 0. A node gets spare blocks when its home region runs short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PidBlock(pub u32);

impl PidBlock {
    /// The block that `pid` is in.
    pub fn of(pid: Pid) -> PidBlock {
        PidBlock(pid.0 / PID_BLOCK)
    }

    /// The block's pids; empty if the block is out of range.
    pub fn ids(self) -> Range<u32> {
        if self.0 < PID_BLOCKS { self.0 * PID_BLOCK..(self.0 + 1) * PID_BLOCK } else { 0..0 }
    }
}

/// The division of the pid space into home regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PidRegions {
    size: u32,
}

impl PidRegions {
    /// Regions of `size` ids each; `None` unless `size` is a power of two from 512 to 2^20. After wrapping around, the kernel
    /// never allocates pids below 300, so smaller regions would be unusable.
    pub fn new(size: u32) -> Option<PidRegions> {
        (size.is_power_of_two() && (512..=1 << 20).contains(&size)).then_some(PidRegions { size })
    }

    /// Ids in each region.
    pub fn size(self) -> u32 {
        self.size
    }

    /// The home region: the pids that `node`'s kernel allocates.
    pub fn home(self, node: NodeId) -> Range<u32> {
        node.0 * self.size..(node.0 + 1) * self.size
    }

    /// The pids that are valid on one node only (daemons, low ids, overflow).
    pub fn node_local(self) -> Range<u32> {
        0..self.size
    }

    /// The node whose home region holds `pid`; `None` for a node-local id.
    pub fn origin(self, pid: Pid) -> Option<NodeId> {
        let node = pid.0 / self.size;
        (node != 0).then_some(NodeId(node))
    }

    /// The largest node number that has a home region.
    pub fn node_max(self) -> NodeId {
        NodeId(PID_LIMIT / self.size - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_of_a_home_region_names_its_node_and_no_other() {
        let regions = PidRegions::new(16_384).unwrap();
        for node in [1, 2, 3, 255] {
            let home = regions.home(NodeId(node));
            assert_eq!(regions.origin(Pid(home.start)), Some(NodeId(node)));
            assert_eq!(regions.origin(Pid(home.end - 1)), Some(NodeId(node)));
            assert_ne!(regions.origin(Pid(home.end)), Some(NodeId(node)));
        }
        assert_eq!(regions.origin(Pid(1)), None);
        assert_eq!(regions.node_max(), NodeId(255));
    }

    #[test]
    fn blocks_cover_all_pids_and_no_more() {
        assert_eq!(PidBlock::of(Pid(PID_LIMIT - 1)), PidBlock(4_095));
        assert_eq!(PidBlock(4_095).ids(), 4_193_280..PID_LIMIT);
        assert_eq!(PidBlock(2).ids(), 2_048..3_072);
        assert!(PidBlock(4_096).ids().is_empty() && PidBlock(u32::MAX).ids().is_empty());
    }

    #[test]
    fn sizes_that_the_kernel_could_not_keep_are_refused() {
        for size in [0, 256, 1000, 16_383, 1 << 21] {
            assert_eq!(PidRegions::new(size), None, "{size}");
        }
    }
}
