//! Limits of users over the whole cluster: this node's shares of them, and the control groups that enforce these.
//!
//! ```text
//!   table: limit of a user = free + share of node 1 + share of node 2 + ...
//!                                        |  ^
//!            pids.max of his group here <'  '--- more before it runs short, less when others may need it
//! ```
//!
//! Nobody is asked when a process starts: the kernel compares with the share. A node looks every [`LOOK`] what is in use, and takes half of what is
//! left for the user when it has less than a quarter of that. So one node can come to hold the whole limit, and fork(2) says EAGAIN when it is
//! reached; sooner only to who starts more processes between two looks than were in store.
//!
//! Invariant: the kernel never allows more than the table gives: more is allowed after the table says so, less before it is told.

mod group;

use crate::cgroup::Tree;
use crate::control::Shared;
use base::NodeId;
use group::Group;
use membership::View;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// How often it is looked at what users with a limit have.
const LOOK: Duration = Duration::from_millis(50);
/// Looks after which processes are looked for that came to a user otherwise than as tasks of his: by su(1), or before there was a limit.
const ROUND: u32 = 100;
/// By such a part of the difference per look the use that is remembered falls to the present one: it halves in a second.
const FORGOTTEN: u32 = 30;

/// What is known of a user's limit here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State {
    limit: u32,
    /// What no node has.
    free: u32,
    /// What this node has.
    share: u32,
    /// Processes here.
    used: u32,
    /// The most of them lately.
    lately: u32,
    /// Nodes that live.
    nodes: u32,
}

impl State {
    /// The share that this node should have; the present one if that will do.
    fn wanted(self) -> u32 {
        let scarce = self.free <= self.limit / 8;
        let need = if scarce { self.used } else { self.lately };
        if need == 0 {
            return self.in_store(scarce);
        }
        let spare = self.share.saturating_sub(need);
        let left = self.free.saturating_add(spare);
        if spare < left.div_ceil(4) || spare > left - left.div_ceil(4) {
            need.saturating_add(left.div_ceil(2)).min(self.free.saturating_add(self.share))
        } else {
            self.share
        }
    }

    /// What a node has where the user has nothing: enough to begin with, as long as nobody else is short of it.
    fn in_store(self, scarce: bool) -> u32 {
        let nodes = self.nodes.max(1);
        let (plenty, least) = (self.limit / 2 / nodes, self.limit / 8 / nodes);
        match scarce {
            true if self.free == 0 => 0,
            true => self.share.min(least),
            false if self.free > self.limit / 2 => self.share.max(plenty.min(self.free)),
            false => self.share,
        }
    }
}

/// A user with a limit.
struct Limited {
    group: Group,
    lately: u32,
    /// Given back, though the table may not say so yet.
    pledged: Option<u32>,
}

/// Users with a limit; `None`: this node cannot hold it.
type Users = BTreeMap<u32, Option<Limited>>;

/// Looks after the shares of this node until the shell ends.
pub(crate) async fn run(shared: Arc<Shared>, membership: membership::Handle, tree: Tree) {
    let mut views = membership.watch();
    let mut users = Users::new();
    for look in 0u32.. {
        let view = views.borrow_and_update().clone();
        let more = follow(&mut users, &view, &tree);
        if more || look.is_multiple_of(ROUND) {
            gather(&shared, &users).await;
        }
        for (uid, user) in &mut users {
            let Some(user) = user else { continue };
            if let Err(error) = user.settle(*uid, shared.node(), &membership).await {
                tracing::debug!(%error, "cannot change this node's share of the process limit of user {uid}");
                break;
            }
        }
        let limited = users.values().any(Option::is_some);
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LOOK), if limited => {}
        }
    }
}

/// Makes groups for who has a limit now, and sets those free who have none any more. True if there are more than before.
fn follow(users: &mut Users, view: &View, tree: &Tree) -> bool {
    users.retain(|uid, user| {
        view.quotas.limit(*uid).is_some() || user.as_mut().is_some_and(|user| !user.group.release())
    });
    let before = users.len();
    for (uid, _) in view.quotas.limits() {
        users.entry(uid).or_insert_with(|| match Group::make(tree, uid) {
            Ok(group) => Some(Limited { group, lately: 0, pledged: None }),
            Err(error) => {
                tracing::warn!(%error, "the limit of user {uid} is not enforced on this node: it needs control groups");
                None
            }
        });
    }
    users.len() > before
}

/// Has the groups take in what their users have outside of them.
async fn gather(shared: &Arc<Shared>, users: &Users) {
    let groups: Vec<Group> = users.values().flatten().map(|user| user.group.clone()).collect();
    let Some(procfs) = shared.procfs.clone().filter(|_| !groups.is_empty()) else { return };
    // If it fails the next round finds them.
    let _ = tokio::task::spawn_blocking(move || group::gather(procfs.as_fd(), &groups)).await;
}

impl Limited {
    /// Has the kernel enforce the present share, and the table give another one where that is needed.
    async fn settle(
        &mut self,
        uid: u32,
        node: NodeId,
        membership: &membership::Handle,
    ) -> Result<(), membership::Error> {
        let view = membership.view();
        let Some(limit) = view.quotas.limit(uid) else { return Ok(()) };
        let held = view.quotas.share(uid, node);
        self.pledged = self.pledged.filter(|pledged| *pledged < held);
        let share = self.pledged.unwrap_or(held);
        self.group.allow(share);
        let used = self.group.used();
        self.lately = used.max(self.lately - self.lately.saturating_sub(used).div_ceil(FORGOTTEN));
        let nodes = u32::try_from(view.lives().count()).unwrap_or(u32::MAX);
        let state = State { limit, free: view.quotas.free(uid), share, used, lately: self.lately, nodes };
        let mut wanted = state.wanted();
        if wanted < held {
            // First nobody may start more here, then it is counted again: so what is given back is not in use.
            self.group.allow(wanted);
            wanted = wanted.max(self.group.used()).min(held);
            self.group.allow(wanted);
        }
        self.pledged = Some(wanted).filter(|wanted| *wanted < held);
        if wanted == held {
            return Ok(());
        }
        let since = membership.hold_share(uid, wanted).await?;
        // Until this node knows it too: else it would ask again. An error is the end of membership, which others see.
        let _ = membership.watch().wait_for(|view| view.epoch() >= since).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Every node looks once; true if one of them wanted another share.
    fn look(limit: u32, shares: &mut [u32], used: &[u32]) -> bool {
        let mut changed = false;
        for at in 0..shares.len() {
            let free = limit - shares.iter().sum::<u32>();
            let nodes = shares.len() as u32;
            let state = State { limit, free, share: shares[at], used: used[at], lately: used[at], nodes };
            let wanted = state.wanted().max(used[at].min(shares[at])).min(free + shares[at]);
            changed |= wanted != shares[at];
            shares[at] = wanted;
        }
        changed
    }

    #[test]
    fn one_node_comes_to_the_whole_limit() {
        let (mut shares, mut used) = ([0; 3], [0; 3]);
        while look(100, &mut shares, &used) {}
        assert_eq!(shares, [16; 3], "each has some in store");
        for _ in 0..200 {
            used[1] = shares[1];
            look(100, &mut shares, &used);
        }
        assert_eq!(used, [0, 100, 0]);
        // What ends there can begin elsewhere.
        used[1] = 40;
        for _ in 0..200 {
            // The first process of a user may always start.
            used[2] = shares[2].max(1);
            look(100, &mut shares, &used);
        }
        assert!(used[2] >= 59, "{used:?} {shares:?}");
    }

    proptest! {
        /// Whatever is in use, the shares come to rest, and the limit is kept.
        #[test]
        fn shares_come_to_rest(limit in 1u32..500, wanted in prop::collection::vec(0u32..100, 1..12)) {
            let mut shares = vec![0; wanted.len()];
            let mut quiet = 0;
            for _ in 0..1_000 {
                let used: Vec<u32> = wanted.iter().zip(&shares).map(|(wanted, share)| *wanted.min(share)).collect();
                quiet = if look(limit, &mut shares, &used) { 0 } else { quiet + 1 };
                prop_assert!(shares.iter().sum::<u32>() <= limit);
                if quiet == 3 {
                    return Ok(());
                }
            }
            prop_assert!(false, "no rest: {:?} of {} for {:?}", shares, limit, wanted);
        }
    }
}
