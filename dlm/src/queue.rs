//! Intrusive doubly linked lists of locks, so that insertion and removal never allocate.
//!
//! Invariant: a lock is exactly once in one queue of its resource ([`QUEUE`]) and in its owner's list ([`OWNED`]).

use crate::lock::Lock;
use crate::slab::{NONE, Slab};

/// The index of the link used by a resource's queues.
pub const QUEUE: usize = 0;
/// The index of the link used by an owner's list.
pub const OWNED: usize = 1;

/// A lock's neighbours in one list.
#[derive(Clone, Copy, Debug)]
pub struct ListLink {
    before: u32,
    after: u32,
}

impl ListLink {
    pub const UNLINKED: ListLink = ListLink { before: NONE, after: NONE };
}

/// A list of locks that uses link `WHICH`.
#[derive(Clone, Copy, Debug)]
pub struct LockList<const WHICH: usize> {
    head: u32,
    tail: u32,
    length: u32,
}

impl<const WHICH: usize> LockList<WHICH> {
    pub const EMPTY: Self = LockList { head: NONE, tail: NONE, length: 0 };

    pub fn len(&self) -> u32 {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub fn head(&self) -> Option<u32> {
        (self.head != NONE).then_some(self.head)
    }

    /// The lock after `index`.
    pub fn after(locks: &Slab<Lock>, index: u32) -> Option<u32> {
        let after = locks[index].links[WHICH].after;
        (after != NONE).then_some(after)
    }

    /// Iterates from head to tail.
    pub fn iter<'a>(&self, locks: &'a Slab<Lock>) -> impl Iterator<Item = u32> + use<'a, WHICH> {
        std::iter::successors(self.head(), move |index| Self::after(locks, *index))
    }

    pub fn push_back(&mut self, locks: &mut Slab<Lock>, index: u32) {
        locks[index].links[WHICH] = ListLink { before: self.tail, after: NONE };
        match self.tail {
            NONE => self.head = index,
            tail => locks[tail].links[WHICH].after = index,
        }
        self.tail = index;
        self.length += 1;
    }

    pub fn push_front(&mut self, locks: &mut Slab<Lock>, index: u32) {
        locks[index].links[WHICH] = ListLink { before: NONE, after: self.head };
        match self.head {
            NONE => self.tail = index,
            head => locks[head].links[WHICH].before = index,
        }
        self.head = index;
        self.length += 1;
    }

    /// Unlinks `index`, which must be in this list.
    pub fn remove(&mut self, locks: &mut Slab<Lock>, index: u32) {
        let ListLink { before, after } =
            std::mem::replace(&mut locks[index].links[WHICH], ListLink::UNLINKED);
        match before {
            NONE => self.head = after,
            before => locks[before].links[WHICH].after = after,
        }
        match after {
            NONE => self.tail = before,
            after => locks[after].links[WHICH].before = before,
        }
        self.length -= 1;
    }
}
