//! Cluster-wide process limits of users, and each node's share of them.
//!
//! ```text
//!   limit of a user = free + share of node 1 + share of node 2 + ...
//! ```
//!
//! Each node's kernel enforces its share, so starting a process needs no message. A node requests more before it runs short, and
//! returns what it does not need.
//!
//! Invariant: a user's shares never exceed the limit, and only live incarnations hold one, since a DOWN node has no processes.

use base::NodeId;
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::quota::*;

/// The maximum number of users with a limit.
pub const LIMITS_MAX: usize = 1_024;
/// The node id under which the limit itself is stored.
const LIMIT_KEY: u32 = 0;

/// A user's limit, or a node's share of it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LimitShare {
    /// The user id.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The node id, or 0 for the limit itself.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// The number of processes. Each thread counts, as for fork(2).
    #[prost(uint32, tag = "3")]
    pub processes: u32,
}

/// A change of a limit or share.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LimitShareChange {
    /// The user id.
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    /// The node id, or 0 for the limit itself.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// The old value; 0 if there was none.
    #[prost(uint32, tag = "3")]
    pub before: u32,
    /// The new value; 0 if there is none.
    #[prost(uint32, tag = "4")]
    pub after: u32,
}

/// All limits and shares.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProcessLimits {
    /// Sorted by user, then by node.
    #[prost(message, repeated, tag = "1")]
    pub portions: Vec<LimitShare>,
}

impl ProcessLimits {
    fn portion(&self, uid: u32, node: u32) -> u32 {
        let position = self.portions.binary_search_by_key(&(uid, node), |known| (known.uid, known.node));
        position.map_or(0, |at| self.portions[at].processes)
    }

    /// A user's process limit; `None` if there is none.
    pub fn limit(&self, uid: u32) -> Option<u32> {
        Some(self.portion(uid, LIMIT_KEY)).filter(|limit| *limit > 0)
    }

    /// Users with a limit, and their limits.
    pub fn limits(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        let limits = self.portions.iter().filter(|share| share.node == LIMIT_KEY);
        limits.map(|limit| (limit.uid, limit.processes))
    }

    /// A node's share of a user's limit.
    pub fn share(&self, uid: u32, node: NodeId) -> u32 {
        if node.0 == LIMIT_KEY { 0 } else { self.portion(uid, node.0) }
    }

    /// The shares of a user, by node.
    pub fn shares(&self, uid: u32) -> impl Iterator<Item = (NodeId, u32)> + '_ {
        let shares = self.portions.iter().filter(move |share| share.uid == uid && share.node != LIMIT_KEY);
        shares.map(|share| (NodeId(share.node), share.processes))
    }

    /// The part of a user's limit that no node holds.
    pub fn free(&self, uid: u32) -> u32 {
        let given: u32 = self.shares(uid).map(|(_, share)| share).sum();
        self.portion(uid, LIMIT_KEY).saturating_sub(given)
    }

    /// Sets a user's limit, or removes it (0). Shares that exceed the new limit shrink proportionally.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub(crate) fn set_limit(&mut self, uid: u32, processes: u32) -> Result<(), String> {
        if uid == 0 {
            return Err("root cannot be limited: the nodes depend on its processes".into());
        }
        if self.limit(uid).is_none() && processes > 0 && self.limits().count() >= LIMITS_MAX {
            return Err(format!("at most {LIMITS_MAX} users can have a limit"));
        }
        let shares: Vec<(NodeId, u32)> = self.shares(uid).collect();
        let given: u64 = shares.iter().map(|(_, share)| u64::from(*share)).sum();
        for (node, share) in shares.into_iter().filter(|_| given > processes.into()) {
            let smaller = u64::from(share) * u64::from(processes) / given;
            self.put(uid, node.0, u32::try_from(smaller).unwrap_or(share));
        }
        self.put(uid, LIMIT_KEY, processes);
        Ok(())
    }

    /// Sets a node's share to `wanted`, or to as much as is free, and returns it.
    pub(crate) fn hold(&mut self, uid: u32, node: NodeId, wanted: u32) -> u32 {
        let granted = wanted.min(self.free(uid) + self.share(uid, node));
        self.put(uid, node.0, granted);
        granted
    }

    /// Frees the shares of the nodes for which `is_over` holds.
    pub(crate) fn forget(&mut self, is_over: impl Fn(NodeId) -> bool) {
        self.portions.retain(|share| share.node == LIMIT_KEY || !is_over(NodeId(share.node)));
    }

    fn put(&mut self, uid: u32, node: u32, processes: u32) {
        let position = self.portions.binary_search_by_key(&(uid, node), |known| (known.uid, known.node));
        match (position, processes) {
            (Ok(at), 0) => drop(self.portions.remove(at)),
            (Ok(at), _) => self.portions[at].processes = processes,
            (Err(_), 0) => {}
            (Err(at), _) => self.portions.insert(at, LimitShare { uid, node, processes }),
        }
    }

    /// The differences between these quotas and `after`.
    pub(crate) fn changes_to(&self, after: &ProcessLimits) -> Vec<LimitShareChange> {
        let mut changes: BTreeMap<(u32, u32), (u32, u32)> = BTreeMap::new();
        for old in &self.portions {
            changes.entry((old.uid, old.node)).or_default().0 = old.processes;
        }
        for new in &after.portions {
            changes.entry((new.uid, new.node)).or_default().1 = new.processes;
        }
        let differ = changes.into_iter().filter(|(_, (before, after))| before != after);
        differ.map(|((uid, node), (before, after))| LimitShareChange { uid, node, before, after }).collect()
    }

    /// Applies a change. Applying its reverse undoes it.
    pub(crate) fn set(&mut self, change: &LimitShareChange) {
        self.put(change.uid, change.node, change.after);
    }
}

impl LimitShareChange {
    /// The change that undoes this one.
    pub(crate) fn reverse(self) -> LimitShareChange {
        LimitShareChange { before: self.after, after: self.before, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_share_is_what_is_wanted_or_what_is_free() {
        let mut quotas = ProcessLimits::default();
        assert_eq!(quotas.hold(7, NodeId(1), 5), 0, "no limit, no share");
        quotas.set_limit(7, 10).unwrap();
        assert_eq!([quotas.hold(7, NodeId(1), 6), quotas.hold(7, NodeId(2), 6)], [6, 4]);
        assert_eq!((quotas.free(7), quotas.limit(7), quotas.limit(8)), (0, Some(10), None));
        assert_eq!([quotas.hold(7, NodeId(1), 1), quotas.hold(7, NodeId(2), 6)], [1, 6]);
        quotas.set_limit(7, 4).unwrap();
        assert_eq!(quotas.shares(7).collect::<Vec<_>>(), [(NodeId(2), 3)], "smaller alike");
        quotas.forget(|node| node == NodeId(2));
        assert_eq!(quotas.free(7), 4);
        quotas.set_limit(7, 0).unwrap();
        assert_eq!(quotas, ProcessLimits::default());
        assert!(quotas.set_limit(0, 9).unwrap_err().contains("root"));
    }

    proptest! {
        #[test]
        fn shares_are_never_more_than_the_limit(steps in prop::collection::vec((1u32..3, 0u32..5, 0u32..90), 0..60)) {
            let mut quotas = ProcessLimits::default();
            for (uid, node, processes) in steps {
                let before = quotas.clone();
                match node {
                    0 => quotas.set_limit(uid, processes).unwrap(),
                    node => drop(quotas.hold(uid, NodeId(node), processes)),
                }
                for uid in 1..3 {
                    let given: u32 = quotas.shares(uid).map(|(_, share)| share).sum();
                    prop_assert!(given <= quotas.limit(uid).unwrap_or(0));
                }
                let mut back = quotas.clone();
                before.changes_to(&quotas).into_iter().for_each(|change| back.set(&change.reverse()));
                prop_assert_eq!(back, before);
            }
        }
    }
}
