//! Scenarios for bugs that other lock managers had at their interface with membership. Each runs with real views and their
//! natural timing.

use crate::fault_test::{formed_cluster, heal_and_converge};
use crate::users::Workload;
use crate::world::{SimConfig, World};

/// The number of seeds per scenario.
const SEEDS: u64 = 4;

/// Runs a scenario with several seeds, and requires convergence afterwards.
fn run_scenario(plan: &SimConfig, scenario: impl Fn(&mut World)) {
    for seed in 0..SEEDS {
        let mut world = formed_cluster(seed, plan.clone(), true);
        scenario(&mut world);
        heal_and_converge(&mut world);
        if let Some(why) = &world.fault {
            panic!("{}\nseed {seed}: {why}", world.describe());
        }
        assert!(world.locks.grants > 10, "seed {seed}: nothing has happened");
    }
}

/// Cuts the power of a node that masters a lock tree, and returns it.
fn kill_a_master(world: &mut World) -> u32 {
    assert!(world.run_until(10_000, |world| world.lock_master().is_some()), "{}", world.describe());
    let master = world.lock_master().expect("just now there was one");
    world.kill_node(master);
    master
}

/// *A master chosen in an aborted recovery.* A second node died while the first one's locks were being recovered. The master
/// chosen meanwhile stayed master, beside the one that the next recovery chose.
#[test]
fn a_death_during_a_recovery_leaves_one_master() {
    run_scenario(&SimConfig { nodes: Some(5), keys: 4, ..SimConfig::default() }, |world| {
        world.run(300);
        let first = kill_a_master(world);
        assert!(world.run_until(5_000, |world| !world.lives(first)), "{}", world.describe());
        // The first recovery takes only a few message delays, so the second node must die within milliseconds.
        let length = world.prng.below(4) as u32;
        world.run(length);
        let second = kill_a_master(world);
        world.start_node(first, 900);
        world.start_node(second, 1_500);
        world.run(2_500);
    });
}

/// *A conversion between PR and CW in flight during a recovery.* Neither mode covers the other. The new master took the requested
/// mode as granted, beside readers.
#[test]
fn conversions_between_pr_and_cw_survive_their_masters() {
    run_scenario(
        &SimConfig { nodes: Some(4), keys: 1, habit: Workload::Swaps, ..SimConfig::default() },
        |world| {
            for _ in 0..3 {
                world.run(600);
                let master = kill_a_master(world);
                assert!(world.run_until(5_000, |world| !world.lives(master)), "{}", world.describe());
                world.start_node(master, 50);
                assert!(world.run_until(10_000, World::is_whole), "{}", world.describe());
            }
        },
    );
}

/// *A stale value block after a reset.* The master died with the last value. The new one returned an older value as valid, from a
/// node that had read it long ago.
#[test]
fn no_old_value_is_read_after_the_master_has_gone() {
    run_scenario(&SimConfig { nodes: Some(4), keys: 1, ..SimConfig::default() }, |world| {
        for _ in 0..3 {
            world.run(250);
            let master = kill_a_master(world);
            world.start_node(master, 700);
            world.run(1_200);
        }
        assert!(world.locks.values_read > 0);
    });
}
