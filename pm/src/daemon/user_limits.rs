//! Cluster-wide process limits per user: this node's shares, and the cgroups that enforce them.
//!
//! ```text
//!   table: limit of a user = free + share of node 1 + share of node 2 + ...
//!                                        |  ^
//!          pids.max of the user's group <'  '--- raised before it runs short, lowered when others may need it
//! ```
//!
//! A fork needs no message: the kernel checks the share. A node samples the usage every `POLL_INTERVAL`, and takes half of the
//! user's remainder when it holds less than a quarter of it. One node can thus reach the whole limit, where fork(2) returns
//! EAGAIN. It does so earlier only if a burst between two samples exceeds the spare share.
//!
//! Invariant: the kernel never allows more than the table grants. `pids.max` is raised after the table changes, and lowered
//! before.

mod group;

use crate::cgroup::CgroupTree;
use crate::daemon::RuntimeState;
use base::NodeId;
use group::UserCgroup;
use membership::View;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// How often the usage of limited users is sampled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Samples between scans for a user's processes outside the cgroup, which came from su(1) or predate the limit.
const POLLS_PER_SCAN: u32 = 100;
/// Each sample moves the remembered peak towards the current usage by one part in this many, halving the gap in a second.
const PEAK_DECAY: u32 = 30;

/// The inputs for computing this node's share of one user's process limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LimitShareInputs {
    limit: u32,
    /// The part of the limit that is assigned to no node.
    free: u32,
    /// This node's current share of the limit.
    share: u32,
    /// The user's processes on this node.
    used: u32,
    /// The recent peak of `used`.
    recent_peak: u32,
    /// The number of live nodes.
    nodes: u32,
}

impl LimitShareInputs {
    /// The share that this node should have; the present one if that will do.
    fn wanted(self) -> u32 {
        let scarce = self.free <= self.limit / 8;
        let need = if scarce { self.used } else { self.recent_peak };
        if need == 0 {
            return self.idle_share(scarce);
        }
        let spare = self.share.saturating_sub(need);
        let left = self.free.saturating_add(spare);
        if spare < left.div_ceil(4) || spare > left - left.div_ceil(4) {
            need.saturating_add(left.div_ceil(2)).min(self.free.saturating_add(self.share))
        } else {
            self.share
        }
    }

    /// The share of a node where the user has no process: a starting reserve, unless other nodes are short.
    fn idle_share(self, scarce: bool) -> u32 {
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
struct LimitedUser {
    group: UserCgroup,
    recent_peak: u32,
    /// The reduced share, which the table may not show yet.
    reduced_share: Option<u32>,
}

/// Users with a limit; `None` if this node cannot enforce it.
type LimitedUsers = BTreeMap<u32, Option<LimitedUser>>;

/// Manages this node's shares until the runtime stops.
pub(crate) async fn run(shared: Arc<RuntimeState>, membership: membership::Handle, tree: CgroupTree) {
    let mut views = membership.watch();
    let mut users = LimitedUsers::new();
    for look in 0u32.. {
        let view = views.borrow_and_update().clone();
        let more = follow(&mut users, &view, &tree);
        if more || look.is_multiple_of(POLLS_PER_SCAN) {
            gather(&shared, &users).await;
        }
        for (uid, user) in &mut users {
            let Some(user) = user else { continue };
            if let Err(error) = user.rebalance(*uid, shared.node(), &membership).await {
                tracing::debug!(%error, "cannot change this node's share of the process limit of user {uid}");
                break;
            }
        }
        let limited = users.values().any(Option::is_some);
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL_INTERVAL), if limited => {}
        }
    }
}

/// Creates cgroups for newly limited users, and releases those no longer limited. True if the set grew.
fn follow(users: &mut LimitedUsers, view: &View, tree: &CgroupTree) -> bool {
    users.retain(|uid, user| {
        view.quotas.limit(*uid).is_some() || user.as_mut().is_some_and(|user| !user.group.release())
    });
    let before = users.len();
    for (uid, _) in view.quotas.limits() {
        users.entry(uid).or_insert_with(|| match UserCgroup::make(tree, uid) {
            Ok(group) => Some(LimitedUser { group, recent_peak: 0, reduced_share: None }),
            Err(error) => {
                tracing::warn!(%error, "the limit of user {uid} is not enforced on this node: it needs control groups");
                None
            }
        });
    }
    users.len() > before
}

/// Moves the users' stray processes into their cgroups.
async fn gather(shared: &Arc<RuntimeState>, users: &LimitedUsers) {
    let groups: Vec<UserCgroup> = users.values().flatten().map(|user| user.group.clone()).collect();
    let Some(procfs) = shared.procfs.clone().filter(|_| !groups.is_empty()) else { return };
    // Processes that this pass misses are moved by the next.
    let _ = service::task::spawn_blocking(move || group::gather(procfs.as_fd(), &groups)).await;
}

impl LimitedUser {
    /// Enforces the current share, and requests a different one from the table if needed.
    async fn rebalance(
        &mut self,
        uid: u32,
        node: NodeId,
        membership: &membership::Handle,
    ) -> Result<(), membership::Error> {
        let view = membership.view();
        let Some(limit) = view.quotas.limit(uid) else { return Ok(()) };
        let held = view.quotas.share(uid, node);
        self.reduced_share = self.reduced_share.filter(|pledged| *pledged < held);
        let share = self.reduced_share.unwrap_or(held);
        self.group.allow(share);
        let used = self.group.used();
        self.recent_peak =
            used.max(self.recent_peak - self.recent_peak.saturating_sub(used).div_ceil(PEAK_DECAY));
        let nodes = u32::try_from(view.lives().count()).unwrap_or(u32::MAX);
        let state = LimitShareInputs {
            limit,
            free: view.quotas.free(uid),
            share,
            used,
            recent_peak: self.recent_peak,
            nodes,
        };
        let mut wanted = state.wanted();
        if wanted < held {
            // Lower the limit first and then recount, so that the returned part is unused.
            self.group.allow(wanted);
            wanted = wanted.max(self.group.used()).min(held);
            self.group.allow(wanted);
        }
        self.reduced_share = Some(wanted).filter(|wanted| *wanted < held);
        if wanted == held {
            return Ok(());
        }
        let since = membership.hold_share(uid, wanted).await?;
        // Wait for our membership view to show the new share, or we would request it again. An error means that membership has
        // stopped, which is handled elsewhere.
        let _ = membership.watch().wait_for(|view| view.epoch() >= since).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Lets every simulated node recompute its share once; true if any share changed.
    fn look(limit: u32, shares: &mut [u32], used: &[u32]) -> bool {
        let mut changed = false;
        for at in 0..shares.len() {
            let free = limit - shares.iter().sum::<u32>();
            let nodes = shares.len() as u32;
            let state = LimitShareInputs {
                limit,
                free,
                share: shares[at],
                used: used[at],
                recent_peak: used[at],
                nodes,
            };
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
        // A share freed on one node becomes usable on another.
        used[1] = 40;
        for _ in 0..200 {
            // The first process of a user may always start.
            used[2] = shares[2].max(1);
            look(100, &mut shares, &used);
        }
        assert!(used[2] >= 59, "{used:?} {shares:?}");
    }

    proptest! {
        /// For any usage the shares converge and respect the limit.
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
