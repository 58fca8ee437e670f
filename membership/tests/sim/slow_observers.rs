//! Observer mode under long leases, which slow it down.

use super::fault_test::ClusterKind;
use super::scenarios::all_see;
use super::world::World;
use crate::core::CanaryBug;
use crate::{NodeState, Operation, Timeouts};

const LONG: Timeouts = Timeouts::new(30_000, 60_000, 0);

fn slowed(seed: u64) -> World {
    let mut world = World::settled_to(seed, 12, 3, CanaryBug::None);
    world.change(world.master().unwrap(), Operation::Timeouts(LONG));
    let length = 5_000 + world.prng.below(3_200) as u32;
    world.run(length);
    world
}

/// Checks that all nodes send heartbeats at this interval, and that they stay UP with a lease.
fn assert_steady(world: &mut World, interval_ms: u128, seed: u64) {
    let is_troubled = |world: &World| {
        (1..=12).any(|node| !world.is_leased(node) || world.state(1, node) != Some(NodeState::Up))
    };
    assert!(!world.run_until(12_000, is_troubled), "seed {seed}: {}", world.describe());
    for machine in world.machines.values() {
        assert_eq!(machine.targets.as_ref().unwrap().interval.as_millis(), interval_ms);
    }
    super::check(world, seed);
}

#[test]
fn a_change_of_pace_troubles_no_node() {
    for seed in super::seeds(0, 4) {
        let mut world = slowed(seed);
        for (timeouts, interval) in [(Timeouts::FAST, 400), (LONG, 3_200), (Timeouts::TOLERANT, 800)] {
            world.change(world.master().unwrap(), Operation::Timeouts(timeouts));
            assert_steady(&mut world, interval, seed);
        }
    }
}

#[test]
fn one_older_daemon_keeps_all_at_full_pace() {
    for seed in super::seeds(0, 4) {
        let mut world = slowed(seed);
        for (is_older, interval) in [(true, 400), (false, 3_200)] {
            world.machines.get_mut(&12).unwrap().is_older = is_older;
            world.kill_daemon(12);
            world.start_daemon(12, 100);
            assert!(world.run_until(5_000, World::has_converged), "seed {seed}: {}", world.describe());
            assert_steady(&mut world, interval, seed);
        }
    }
}

#[test]
fn the_lease_and_the_failure_timeout_keep_their_lengths() {
    for seed in super::seeds(0, 12) {
        let (mut world, victim) = (slowed(seed), 1 + (seed % 12) as u32);
        world.isolate(victim, true);
        let is_frozen = |world: &World| (1..=12).any(|node| !world.is_leased(node));
        assert!(!world.run_until(22_000, is_frozen), "seed {seed}: {}", world.describe());
        assert!(all_see(&world, victim, NodeState::Stalled), "seed {seed}: {}", world.describe());
        world.run(32_000);
        assert!(!world.is_leased(victim) && world.oracle.ends.is_empty(), "seed {seed}");
        assert!(world.run_until(14_000, |world| all_see(world, victim, NodeState::Down)), "seed {seed}");
        assert_eq!(world.oracle.ends.len(), 1, "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn commits_that_overtake_the_masters_disk_do_not_restart_the_failure_timeout() {
    for seed in super::seeds(0, 3) {
        let mut world = slowed(seed);
        world.disk_us_max = 40_000;
        world.isolate(12, true);
        for _ in 0..25 {
            world.change(world.master().unwrap(), Operation::Timeouts(LONG));
            world.run(2_000);
        }
        assert!(world.oracle.ends.is_empty(), "seed {seed}");
        assert!(world.run_until(18_000, |world| all_see(world, 12, NodeState::Down)), "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn no_node_is_down_with_a_lease_while_the_pace_changes() {
    super::check_seeds(90_000, 12, ClusterKind::Slowed);
}
