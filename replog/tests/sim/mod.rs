//! A deterministic simulation of the Raft core in virtual time. Faults: crashes that lose or tear unsynced data, partitions (also
//! one-way), closed connections to a live or dead leader, pauses, clock drift, message loss, duplication and reordering,
//! reconfiguration, wiped, full, failing and hanging disks, and snapshots under load. oracle.rs checks the invariants after every
//! step.
//!
//! A failure prints its seed. `REPLOG_SEED=N` runs that seed alone; `REPLOG_SEEDS=N` runs N seeds of each test.

pub mod disk;
mod disk_faults;
mod fault_test;
mod machine;
mod network;
mod oracle;
mod reads;
mod scenarios;
mod state;
mod store;
mod world;

use crate::core::CanaryBug;
use fault_test::{FaultMix, check_seed, heal_and_converge, run_with_faults};
use simkit::seeds;
use world::{World, millis};

fn seeds(count: u64) -> seeds::SeedSweep {
    seeds::sweep("REPLOG", 0, count)
}

/// Event counts summed over a test's seeds, which show that the runs exercised enough.
#[derive(Default, Debug)]
struct CoverageCounters {
    acknowledged: u64,
    reads: u64,
    elections: u64,
    changes: u64,
    restores: u64,
    steps: u64,
}

fn check_seeds(few: u64, faults: FaultMix, voters: &[u32]) {
    let mut sum = CoverageCounters::default();
    let mut count = 0;
    for seed in seeds(few) {
        let voters = voters[(seed % voters.len() as u64) as usize];
        let world = check_seed(seed, voters, faults);
        count += 1;
        let oracle = &world.oracle;
        sum.acknowledged += oracle.acknowledgements;
        sum.reads += oracle.reads;
        sum.elections += oracle.elections;
        sum.changes += oracle.changes;
        sum.restores += oracle.restores;
        sum.steps += world.steps;
    }
    println!("{count} seeds, {faults:?}: {sum:?}");
    assert!(
        seeds::skips_coverage("REPLOG", count) || sum.acknowledged > count * 10 && sum.reads > count,
        "the storms leave nothing to check: {sum:?}"
    );
}

#[test]
fn storms_over_1_and_3_voters_lose_nothing_and_end_in_peace() {
    check_seeds(70, FaultMix::Faults, &[3, 1, 3]);
}

#[test]
fn storms_over_5_and_7_voters_lose_nothing_and_end_in_peace() {
    check_seeds(40, FaultMix::Faults, &[5, 5, 7]);
}

#[test]
fn storms_with_changing_voters_lose_nothing_and_end_in_peace() {
    check_seeds(90, FaultMix::Changes, &[3, 1, 3, 5]);
}

#[test]
fn seeds_that_have_found_faults_pass() {
    // An installation of a snapshot fails, and entries that follow the snapshot are queued behind it.
    check_seed(1_004_569, 1, FaultMix::Changes);
}

#[test]
fn a_seed_is_a_run() {
    for seed in [3, 14] {
        let run = || {
            let mut world = run_with_faults(seed, 3, FaultMix::Changes, CanaryBug::None, true);
            let rest = heal_and_converge(&mut world);
            (world.trace, rest, world.steps, world.now)
        };
        let (one, other) = (run(), run());
        assert!(one.0.as_ref().is_some_and(|trace| trace.len() > 1_000), "the trace holds everything");
        assert!(one == other, "seed {seed} gives two runs");
    }
}

/// The first seed for which the oracle detects the injected bug.
fn caught(canary: CanaryBug, voters: u32, faults: FaultMix) -> (u64, String) {
    for seed in 0..6_000 {
        let world = run_with_faults(seed, voters, faults, canary, false);
        if let Some(fault) = world.oracle.faults.first() {
            return (seed, fault.clone());
        }
    }
    panic!("{canary:?} sings unheard");
}

#[test]
#[ignore = "long"]
fn canaries_are_heard() {
    for (canary, voters, faults) in [
        (CanaryBug::RepliesBeforeSync, 3, FaultMix::Faults),
        (CanaryBug::VotesDuringLease, 3, FaultMix::Faults),
        (CanaryBug::ReadsWithoutQuorum, 3, FaultMix::Faults),
        (CanaryBug::SkipsJointConsensus, 3, FaultMix::Changes),
        (CanaryBug::LeaseAfterEarlyElection, 3, FaultMix::Faults),
    ] {
        let (seed, fault) = caught(canary, voters, faults);
        println!("{canary:?}: seed {seed}: {fault}");
    }
}

#[test]
fn without_faults_one_leader_stays() {
    for seed in seeds(20) {
        let mut world = World::started(seed, 1 + (seed % 5) as u32);
        world.run(millis(5_000));
        assert!(world.is_sound(), "seed {seed}: {:?}", world.oracle.faults);
        assert_eq!(world.oracle.elections, 1, "seed {seed}: {}", world.describe());
        assert!(world.oracle.acknowledgements > 200, "seed {seed}: {}", world.oracle.acknowledgements);
    }
}
