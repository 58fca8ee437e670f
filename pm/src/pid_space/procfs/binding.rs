//! Binds the inodes below `/proc/PID` to one process.
//!
//! Their numbers have no room for a start time, so their low 32 bits are *masked* with a hash of it. Unmasked with the
//! start time of a later process, such a number is invalid, or names a thread or descriptor that does not exist.

use super::inode::{ProcInode, StartTime};

const IS_MASKED: u64 = 1 << 63;
const IS_REMOTE_MASK: u64 = 1 << 61;

/// An inode, with the start time of the process that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BoundInode {
    pub(crate) node: ProcInode,
    pub(crate) start: StartTime,
}

impl BoundInode {
    /// The inode number.
    pub(crate) fn id(self) -> u64 {
        let is_masked = self.node.pid().is_some() && self.node.process().is_none() && !self.node.is_salted();
        self.node.id() ^ if is_masked { mask(self.start) } else { 0 }
    }
}

/// Fibonacci hashing keeps the masks of nearby start times far apart.
fn mask(start: StartTime) -> u64 {
    let hash = |ticks: u64| ticks.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    match start {
        StartTime::Unknown => 0,
        StartTime::Local(ticks) => IS_MASKED | hash(ticks),
        StartTime::Remote(ticks) => IS_MASKED | IS_REMOTE_MASK | hash(ticks),
    }
}

/// The node on which a start time is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartSource {
    Local,
    Remote,
}

/// An inode number from the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InodeNumber {
    id: u64,
    /// The inode. If the number is masked, only its kind and its pid are right.
    pub(crate) outline: ProcInode,
}

impl InodeNumber {
    /// `None` if the number is invalid.
    pub(crate) fn parse(id: u64) -> Option<InodeNumber> {
        let hidden = if id & IS_MASKED == 0 { 0 } else { IS_MASKED | IS_REMOTE_MASK | u64::from(u32::MAX) };
        Some(InodeNumber { id, outline: ProcInode::of_id(id & !hidden)? })
    }

    /// The pid whose start time [`InodeNumber::bind`] needs; `None` if the number depends on none.
    pub(crate) fn process(self) -> Option<(u32, StartSource)> {
        let source = match self.outline.process() {
            Some((_, StartTime::Local(_))) => StartSource::Local,
            Some((_, StartTime::Remote(_))) => StartSource::Remote,
            _ if self.id & IS_MASKED == 0 => return None,
            _ if self.id & IS_REMOTE_MASK == 0 => StartSource::Local,
            _ => StartSource::Remote,
        };
        Some((self.outline.pid()?, source))
    }

    /// The inode, if it belongs to the process with this start time.
    pub(crate) fn bind(self, start: StartTime) -> Option<BoundInode> {
        let node = match self.outline.process() {
            Some((_, own)) => (own == start).then_some(self.outline),
            None => ProcInode::of_id(self.id ^ mask(start)),
        };
        node.map(|node| BoundInode { node, start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_number_names_its_inode_only_for_its_own_process(
            pid in 1u32..1 << 22,
            tid in 1u32..1 << 20,
            ticks in 1u64..1 << 37,
            later in 1u64..1 << 30,
        ) {
            for node in [
                ProcInode::ProcessFile { pid, file: 3 },
                ProcInode::TaskFile { pid, tid, file: 3 },
                ProcInode::LocalTask { pid, tid },
                ProcInode::FdInfo { pid, fd: tid },
                ProcInode::Goto { pid },
            ] {
                let inode = BoundInode { node, start: StartTime::Remote(ticks) };
                let number = InodeNumber::parse(inode.id()).unwrap();
                prop_assert_eq!(number.process(), Some((pid, StartSource::Remote)));
                prop_assert_eq!(number.bind(inode.start), Some(inode));
                prop_assert_ne!(number.bind(StartTime::Remote(ticks + later)).map(|other| other.node), Some(node));
            }
        }
    }
}
