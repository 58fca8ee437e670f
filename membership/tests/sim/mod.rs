//! A deterministic simulation of membership cores in virtual time. Faults: crashes that lose or tear unsynced data, partitions
//! (also one-way), connections that the network closes, pauses, clock drift, message loss and duplication, wiped disks, changes
//! of voters, and snapshots. simkit's membership oracle checks the invariants after every step.
//!
//! A failure prints its seed. `MEMBERSHIP_SEED=N` runs that seed alone; `MEMBERSHIP_SEEDS=N` runs N seeds of each test.

mod arrivals;
mod cut_links;
mod event;
mod fault_test;
mod fencing;
mod fixtures;
mod leases;
mod machine;
mod observer_mode;
mod recovery;
mod restarts;
mod scenarios;
mod slow_disks;
mod slow_observers;
mod timeouts;
mod tokens;
mod unfit;
mod world;

mod oracle {
    simkit::membership_oracle!(crate);
}

use crate::core::CanaryBug;
use fault_test::{ClusterKind, check_seed, run_with_faults};
use simkit::seeds;
use world::World;

/// The default run takes a quarter of `count`, but at least four: some scenarios choose a variant by the seed.
fn seeds(first: u64, count: u64) -> seeds::SeedSweep {
    let is_long = std::env::var_os("SSI_TEST_LONG").is_some();
    let count = if is_long { count } else { count.div_ceil(4).max(count.min(4)) };
    seeds::sweep("MEMBERSHIP", first, count)
}

fn check(world: &World, seed: u64) {
    assert!(world.oracle.faults.is_empty(), "seed {seed}: {:#?}{}", world.oracle.faults, world.describe());
}

fn check_seeds(first: u64, few: u64, kind: ClusterKind) {
    let (mut ends, mut looks, mut steps, mut epochs) = (0, 0, 0, 0);
    let mut count = 0;
    for seed in seeds(first, few) {
        count += 1;
        let world = check_seed(seed, kind);
        ends += world.oracle.ends.len() as u64;
        looks += world.oracle.checks;
        steps += world.steps;
        epochs += world.oracle.epoch();
    }
    println!("{count} seeds: {steps} steps, {looks} looks, {epochs} transitions, {ends} lives ended");
    assert!(
        seeds::skips_coverage("MEMBERSHIP", count) || looks > count * 100 && ends * 2 > count,
        "the storms leave nothing to check"
    );
}

#[test]
fn storms_leave_one_history_and_end_in_peace_1() {
    check_seeds(0, 50, ClusterKind::Direct);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_2() {
    check_seeds(10_000, 50, ClusterKind::Direct);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_3() {
    check_seeds(20_000, 50, ClusterKind::Direct);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_4() {
    check_seeds(30_000, 50, ClusterKind::Direct);
}

#[test]
fn storms_over_nodes_that_watch_one_another_1() {
    check_seeds(40_000, 25, ClusterKind::Observers);
}

#[test]
fn storms_over_nodes_that_watch_one_another_2() {
    check_seeds(50_000, 25, ClusterKind::Observers);
}

#[test]
fn storms_over_a_cluster_that_crosses_the_size_1() {
    check_seeds(60_000, 25, ClusterKind::Switching);
}

#[test]
fn storms_over_a_cluster_that_crosses_the_size_2() {
    check_seeds(70_000, 25, ClusterKind::Switching);
}

/// The first seed for which the oracle detects the injected bug.
fn first_failing_seed(kind: ClusterKind, canary: CanaryBug, within: u64) -> Option<u64> {
    (0..within).find(|&seed| !run_with_faults(seed, kind, canary).oracle.faults.is_empty())
}

#[test]
#[ignore = "long"]
fn the_oracle_hears_every_canary() {
    let small = [
        CanaryBug::GrantsBeyondOwnLease,
        CanaryBug::KeepsExpiredLease,
        CanaryBug::BypassesLog,
        CanaryBug::SkipsEarlyElectionWait,
    ];
    let watched = [CanaryBug::KeepsExpiredLease, CanaryBug::BypassesLog];
    let crossing = [CanaryBug::IgnoresModeSwitch];
    let all = small.map(|canary| (ClusterKind::Direct, canary)).into_iter();
    let all = all.chain(watched.map(|canary| (ClusterKind::Observers, canary)));
    for (kind, canary) in all.chain(crossing.map(|canary| (ClusterKind::Switching, canary))) {
        let seed = first_failing_seed(kind, canary, 4_000);
        println!("{canary:?}: heard with seed {seed:?}");
        assert!(seed.is_some(), "nobody hears {canary:?}");
    }
}

#[test]
fn a_seed_is_a_run() {
    let run = |seed| run_with_faults(seed, ClusterKind::Switching, CanaryBug::None).describe();
    assert_eq!(run(11), run(11));
}
