//! Chooses the range from which this node allocates pids, and acquires and returns spare blocks.
//!
//! ```text
//!   ssi-init --the range wrapped--> count the ids in use --> next: stay
//!      ^                                                      |---- use another range of ours --+
//!      +--------------------- use this range -----------------+---- take a block ---------------+
//!                                                             '---- return an empty block
//! ```
//!
//! Invariant: a block is used only after the cluster table assigns it to this node. It is returned only while new pids come from
//! another range and no local task, group or session has an id in it. A process that runs on another node counts, through its
//! shadow (a remote task's stand-in on its home node).

use crate::daemon::RuntimeState;
use crate::procfs::ids_in_use;
use crate::wire::init::{PidInterval, Request};
use base::PidBlock;
use membership::ranges::PID_BLOCKS_MAX;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// How often a node with spare blocks checks whether it still needs them.
const REVIEW_INTERVAL: Duration = Duration::from_secs(30);
/// Most consecutive steps; each but the last takes, returns or switches a range.
const STEPS_MAX: usize = 8;

/// A range of ours, and how many of its ids are in use.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PidRange {
    ids: Range<u32>,
    used: usize,
}

/// The next step in managing this node's pid ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PidRangeAction {
    /// No change is needed.
    Stay,
    /// New processes get their ids from this range of ours.
    Use(Range<u32>),
    /// Acquire a spare block.
    Take,
    /// Return this block.
    Return(PidBlock),
}

impl PidRange {
    /// True if at least half of the range's pids are free, so that allocation is quick and the range will last.
    fn is_half_free(&self) -> bool {
        self.used * 2 <= self.ids.len()
    }

    fn free(&self) -> usize {
        self.ids.len().saturating_sub(self.used)
    }
}

/// Decides the next action. The ranges are the home region, then the blocks; `present` is the one in use. `may_take` is false if
/// a block was just refused.
fn next(ranges: &[PidRange], present: &Range<u32>, may_take: bool) -> PidRangeAction {
    let (Some(home), Some(now)) = (ranges.first(), ranges.iter().find(|range| range.ids == *present)) else {
        // The current range is unset or no longer ours: fall back to the home region.
        return ranges.first().map_or(PidRangeAction::Stay, |home| PidRangeAction::Use(home.ids.clone()));
    };
    let at_home = now.ids == home.ids;
    if !at_home && home.used * 4 <= home.ids.len() {
        return PidRangeAction::Use(home.ids.clone());
    }
    if now.is_half_free() {
        let empty = ranges[1..].iter().find(|range| range.used == 0 && range.ids != *present);
        return match empty {
            Some(range) if at_home => PidRangeAction::Return(PidBlock::of(base::Pid(range.ids.start))),
            _ => PidRangeAction::Stay,
        };
    }
    if let Some(other) = ranges.iter().find(|range| range.is_half_free()) {
        return PidRangeAction::Use(other.ids.clone());
    }
    if may_take && ranges.len() <= PID_BLOCKS_MAX {
        return PidRangeAction::Take;
    }
    match ranges.iter().max_by_key(|range| range.free()) {
        Some(best) if best.free() > now.free() * 2 => PidRangeAction::Use(best.ids.clone()),
        _ => PidRangeAction::Stay,
    }
}

/// Manages the pid ranges until the runtime stops.
pub(crate) async fn run(shared: Arc<RuntimeState>, membership: membership::Handle) {
    let mut told = shared.pids();
    loop {
        let has_spare = membership.view().ranges.pids_of(shared.node()).next().is_some();
        tokio::select! {
            changed = told.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(REVIEW_INTERVAL), if has_spare => {}
        }
        let Some(present) = *told.borrow_and_update() else { continue };
        rebalance(&shared, &membership, present.first..present.end).await;
    }
}

/// Takes steps until no change is needed, or `ssi-init` must switch ranges and report back.
async fn rebalance(shared: &Arc<RuntimeState>, membership: &membership::Handle, present: Range<u32>) {
    let mut may_take = true;
    for _ in 0..STEPS_MAX {
        match next(&range_usage(shared, membership).await, &present, may_take) {
            PidRangeAction::Stay => return,
            PidRangeAction::Use(ids) => {
                return shared.notify_init(Request::Pids(PidInterval { first: ids.start, end: ids.end }));
            }
            PidRangeAction::Take => match membership.take_pids().await {
                Ok(block) => {
                    let ids = block.ids();
                    tracing::info!(
                        "pid range {present:?} is running low: adding {}-{}",
                        ids.start,
                        ids.end - 1
                    );
                    // Wait for the block to appear in our own membership view, or a local kill could not be routed.
                    let mut views = membership.watch();
                    let node = shared.node();
                    let ours = |view: &Arc<membership::View>| view.origin(base::Pid(ids.start)) == Some(node);
                    if views.wait_for(ours).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "pid range {present:?} is running low, and no spare block is available");
                    may_take = false;
                }
            },
            PidRangeAction::Return(block) => {
                tracing::info!("returning pid range {:?}", block.ids());
                if let Err(error) = membership.return_pids(block).await {
                    return tracing::warn!(%error, "cannot return pid range {:?}", block.ids());
                }
                let mut views = membership.watch();
                let gone = |view: &Arc<membership::View>| {
                    view.ranges.pid_holder(base::Pid(block.ids().start)).is_none()
                };
                if views.wait_for(gone).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// The ranges of this node, and what is in use of each.
async fn range_usage(shared: &Arc<RuntimeState>, membership: &membership::Handle) -> Vec<PidRange> {
    let view = membership.view();
    let home = view.regions().home(shared.node());
    let blocks = view.ranges.pids_of(shared.node()).map(PidBlock::ids);
    let ranges: Vec<Range<u32>> = std::iter::once(home).chain(blocks).collect();
    let Some(procfs) = shared.procfs.clone() else { return Vec::new() };
    let used = service::task::spawn_blocking(move || ids_in_use(procfs.as_fd()));
    let Ok(mut used) = used.await else { return Vec::new() };
    // Count our pids that run elsewhere, even if their shadows are gone.
    used.extend(shared.routes().shadows());
    let range = |ids: Range<u32>| PidRange { used: used.range(ids.clone()).count(), ids };
    ranges.into_iter().map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOME: Range<u32> = 1_024..1_536;

    fn block(number: u32) -> Range<u32> {
        PidBlock(number).ids()
    }

    fn range_usage(home: usize, blocks: &[(u32, usize)]) -> Vec<PidRange> {
        let spare = blocks.iter().map(|(number, used)| PidRange { ids: block(*number), used: *used });
        std::iter::once(PidRange { ids: HOME, used: home }).chain(spare).collect()
    }

    #[test]
    fn a_block_is_taken_when_nothing_of_ours_is_half_free() {
        assert_eq!(next(&range_usage(256, &[]), &HOME, true), PidRangeAction::Stay);
        assert_eq!(next(&range_usage(257, &[]), &HOME, true), PidRangeAction::Take);
        assert_eq!(next(&range_usage(400, &[(9, 513)]), &HOME, true), PidRangeAction::Take);
        assert_eq!(next(&range_usage(400, &[(9, 512)]), &HOME, true), PidRangeAction::Use(block(9)));
        assert_eq!(
            next(&range_usage(400, &[(9, 600), (8, 7)]), &block(9), true),
            PidRangeAction::Use(block(8))
        );
    }

    #[test]
    fn home_is_best_and_empty_blocks_go_back() {
        assert_eq!(next(&range_usage(129, &[(9, 3)]), &block(9), true), PidRangeAction::Stay);
        assert_eq!(next(&range_usage(128, &[(9, 3)]), &block(9), true), PidRangeAction::Use(HOME));
        assert_eq!(
            next(&range_usage(128, &[(9, 3)]), &HOME, true),
            PidRangeAction::Stay,
            "three still have ids of it"
        );
        assert_eq!(next(&range_usage(128, &[(9, 0)]), &HOME, true), PidRangeAction::Return(PidBlock(9)));
        assert_eq!(
            next(&range_usage(5, &[]), &block(9), true),
            PidRangeAction::Use(HOME),
            "it is not ours any more"
        );
    }

    #[test]
    fn without_a_block_it_makes_the_best_of_what_there_is() {
        assert_eq!(next(&range_usage(500, &[(9, 800)]), &HOME, false), PidRangeAction::Use(block(9)));
        assert_eq!(next(&range_usage(500, &[(9, 1_020)]), &HOME, false), PidRangeAction::Stay);
        let many: Vec<_> = (0..PID_BLOCKS_MAX as u32).map(|number| (2_048 + number, 600)).collect();
        assert_eq!(
            next(&range_usage(400, &many), &HOME, true),
            PidRangeAction::Use(block(2_111)),
            "no more may be taken"
        );
    }

    proptest! {
        /// For any usage the steps terminate, and no block in use is returned.
        #[test]
        fn it_comes_to_rest(home in 0usize..513, blocks in prop::collection::btree_map(3_000u32..3_010, 0usize..1_025, 0..5), at in 0usize..6) {
            let blocks: Vec<_> = blocks.into_iter().collect();
            let mut ranges = range_usage(home, &blocks);
            let mut present = ranges[at % ranges.len()].ids.clone();
            let mut fresh = 3_100;
            for _ in 0..20 {
                match next(&ranges, &present, true) {
                    PidRangeAction::Stay => return Ok(()),
                    PidRangeAction::Use(ids) => {
                        prop_assert!(ids != present);
                        present = ids;
                    }
                    PidRangeAction::Take => {
                        fresh += 1;
                        ranges.push(PidRange { ids: block(fresh), used: 0 });
                    }
                    PidRangeAction::Return(gone) => {
                        let at = ranges.iter().position(|range| range.ids == gone.ids()).unwrap();
                        prop_assert!(ranges[at].used == 0 && ranges[at].ids != present && at > 0);
                        ranges.remove(at);
                    }
                }
            }
            prop_assert!(false, "no end: {:?} at {:?}", ranges, present);
        }
    }
}
