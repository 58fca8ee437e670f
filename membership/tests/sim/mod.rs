//! A deterministic simulation of membership cores in virtual time. Faults: crashes that lose or tear unsynced data, partitions
//! (also one-way), connections that the network closes, pauses, clock drift, message loss and duplication, wiped disks, changes
//! of voters, and snapshots. oracle.rs checks the invariants after every step.
//!
//! A failure prints its seed. `MEMBERSHIP_SEED=N` runs that seed alone; `MEMBERSHIP_SEEDS=N` runs N seeds of each test.

mod agenda;
mod cuts;
#[allow(dead_code, reason = "replog damages it too")]
#[path = "../../../replog/tests/sim/disk.rs"]
mod disk;
mod fencing;
mod ground;
mod leases;
mod machine;
mod network;
mod oracle;
mod restarts;
mod scenes;
#[path = "../../../replog/tests/sim/seeds.rs"]
mod seeds;
mod storm;
mod timeouts;
mod tokens;
mod unfit;
mod watched;
mod what;
mod world;

use crate::core::Canary;
use storm::{Kind, judge, storm};
use world::World;

fn seeds(first: u64, count: u64) -> seeds::Sweep {
    seeds::sweep("MEMBERSHIP", first, count)
}

fn check(world: &World, seed: u64) {
    assert!(world.oracle.faults.is_empty(), "seed {seed}: {:#?}{}", world.oracle.faults, world.describe());
}

fn judge_all(first: u64, few: u64, kind: Kind) {
    let (mut ends, mut looks, mut steps, mut epochs) = (0, 0, 0, 0);
    let mut count = 0;
    for seed in seeds(first, few) {
        count += 1;
        let world = judge(seed, kind);
        ends += world.oracle.ends.len() as u64;
        looks += world.oracle.looks;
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
    judge_all(0, 50, Kind::Small);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_2() {
    judge_all(10_000, 50, Kind::Small);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_3() {
    judge_all(20_000, 50, Kind::Small);
}

#[test]
fn storms_leave_one_history_and_end_in_peace_4() {
    judge_all(30_000, 50, Kind::Small);
}

#[test]
fn storms_over_nodes_that_watch_one_another_1() {
    judge_all(40_000, 25, Kind::Watched);
}

#[test]
fn storms_over_nodes_that_watch_one_another_2() {
    judge_all(50_000, 25, Kind::Watched);
}

#[test]
fn storms_over_a_cluster_that_crosses_the_size_1() {
    judge_all(60_000, 25, Kind::Crossing);
}

#[test]
fn storms_over_a_cluster_that_crosses_the_size_2() {
    judge_all(70_000, 25, Kind::Crossing);
}

/// The first seed for which the oracle detects the injected bug.
fn heard(kind: Kind, canary: Canary, within: u64) -> Option<u64> {
    (0..within).find(|&seed| !storm(seed, kind, canary).oracle.faults.is_empty())
}

#[test]
fn the_oracle_hears_every_canary() {
    let small = [Canary::GrantsBlindly, Canary::KeepsItsLease, Canary::DecidesAlone, Canary::JudgesAtOnce];
    let watched = [Canary::KeepsItsLease, Canary::DecidesAlone];
    let crossing = [Canary::GoesOverBlindly];
    let all = small.map(|canary| (Kind::Small, canary)).into_iter();
    let all = all.chain(watched.map(|canary| (Kind::Watched, canary)));
    for (kind, canary) in all.chain(crossing.map(|canary| (Kind::Crossing, canary))) {
        let seed = heard(kind, canary, 4_000);
        println!("{canary:?}: heard with seed {seed:?}");
        assert!(seed.is_some(), "nobody hears {canary:?}");
    }
}

#[test]
fn a_seed_is_a_run() {
    let run = |seed| storm(seed, Kind::Crossing, Canary::None).describe();
    assert_eq!(run(11), run(11));
}
