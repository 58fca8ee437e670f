//! Scenarios for bugs that other lock managers had at their interface with membership. Each runs with real views and their
//! natural timing.

use crate::fault_test::{formed_cluster, heal_and_converge};
use crate::users::Workload;
use crate::world::{SimConfig, World};
use membership::{HistoryError, TableUpdate, View};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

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

/// *A start and an end that one node missed.* It saw the same members as before and sent no report, so recovery never finished.
#[test]
fn a_stalled_node_catches_up_with_a_start_and_an_end() {
    run_scenario(&SimConfig { nodes: Some(6), programs: 1, ..SimConfig::default() }, |world| {
        world.run(1_000);
        world.kill_node(6);
        world.run(2_000);
        world.pause_fabric(5, 6_000);
        world.start_node(6, 2_500);
        assert!(world.run_until(5_000, |world| world.lives(6)), "{}", world.describe());
        world.kill_node(6);
        world.run(4_000);
        assert!(world.lives(5) && !world.lives(6), "{}", world.describe());
        let (locks, membership) = world.handles(5);
        assert_eq!(locks.mastered().0, membership.view().era(), "{}", world.describe());
    });
}

#[test]
fn a_lock_manager_stops_if_it_cannot_replay_what_it_missed() {
    let world = formed_cluster(0, SimConfig::default(), false);
    let (locks, membership) = world.handles(2);
    let mut following = pin!(locks.clone().try_follow(membership.clone()));
    let mut poll = || following.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending() && locks.serves());
    let epoch = membership.view().epoch + 2;
    let view = View { epoch, era: epoch, ..View::clone(&membership.view()) };
    membership.history().take(&TableUpdate { steps: Vec::new(), view: Some(view) });
    assert_eq!(poll(), Poll::Ready(Err(HistoryError::TooOld { oldest: epoch + 1 })));
    assert!(!locks.serves());
}
