//! Identifiers of members, log positions, requests and writes.
//!
//! Invariant: a [`Member`] names a node *and* the disk that holds its votes. A node whose disk was wiped is a different member,
//! so it cannot vote twice in one term.

use base::NodeId;
use std::fmt;

/// A Raft term. It increases with each election and has at most one leader. 0 precedes the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Term(pub u64);

/// The position of an entry in the log, from 1. 0 precedes the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Index(pub u64);

/// The identity of a store: random, chosen at creation, and lost when the disk is wiped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct DiskId(pub u128);

/// A member of a Raft group: a node and the store that holds its persistent state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Member {
    /// The node that runs the member.
    pub node: NodeId,
    /// The identity of its store.
    pub disk: DiskId,
}

/// An entry's term and index. Two logs that share a `LogId` are identical up to it. Ordered by Raft's "more up to date": by term,
/// then by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogId {
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The entry's position in the log.
    pub index: Index,
}

/// The caller's id for a request to a [`Core`](crate::Core); the resulting effect carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RequestId(pub u64);

/// The sequence number of a disk write. Writes complete in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WriteId(pub u64);

impl Term {
    /// The term after this one.
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl Index {
    /// The next index.
    pub fn next(self) -> Index {
        Index(self.0.saturating_add(1))
    }
    /// The previous index, saturating at 0.
    pub fn before(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

macro_rules! number {
    ($($name:ident)*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    )*};
}
number!(Term Index);

impl fmt::Debug for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} (disk {:?})", self.node, self.disk)
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.node, self.disk)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index.0, self.term.0)
    }
}
