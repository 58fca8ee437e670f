//! Tests of the cluster's lease and failure timeout, in direct and observer mode.

use super::fault_test::ClusterKind;
use super::scenarios::all_see;
use super::world::World;
use crate::core::CanaryBug;
use crate::{NodeState, Operation, Timeouts};

/// Returns a five-node cluster with these timeouts, and the node to fail. Ten consecutive seeds cover each node in direct and
/// observer mode.
fn cluster(seed: u64, timeouts: Timeouts) -> (World, u32) {
    let mut world = World::settled_to(seed, 5, [32, 3][(seed % 2) as usize], CanaryBug::None);
    world.change(world.master().unwrap(), Operation::Timeouts(timeouts));
    world.run(2_000);
    (world, 1 + (seed % 5) as u32)
}

#[test]
fn an_outage_of_ten_seconds_ends_no_node_and_a_long_one_does() {
    let outages: [fn(&mut World, u32); 3] = [
        |world, victim| world.isolate(victim, true),
        |world, victim| world.pause(victim, 10_000),
        |world, _| (1..=5).for_each(|node| world.isolate(node, true)),
    ];
    for seed in super::seeds(0, 10) {
        let (mut world, victim) = cluster(seed, Timeouts::TOLERANT);
        for outage in outages {
            outage(&mut world, victim);
            world.run(10_000);
            world.heal();
            world.run(8_000);
            assert!(
                world.has_converged() && world.oracle.ends.is_empty(),
                "seed {seed}: {}",
                world.describe()
            );
        }
        world.kill_node(victim);
        world.run(14_000);
        assert!(all_see(&world, victim, NodeState::Stalled), "seed {seed}: {}", world.describe());
        assert!(world.run_until(4_000, |world| all_see(world, victim, NodeState::Down)), "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn with_rare_heartbeats_the_masters_death_costs_nobody_a_lease() {
    let settings = [
        (Timeouts::new(1_600, 2_400, 0), 200),
        (Timeouts::new(2_000, 3_000, 0), 250),
        (Timeouts::TOLERANT, 375),
        (Timeouts::new(10_000, 60_000, 0), 400),
    ];
    for seed in super::seeds(0, 12) {
        let (timeouts, interval) = settings[seed as usize % settings.len()];
        let mut world = World::settled_to(seed, 5, 32, CanaryBug::None);
        let master = world.master().unwrap();
        world.change(master, Operation::Timeouts(timeouts));
        world.run(2_000);
        let core = &world.machines[&master].daemon.as_ref().unwrap().core;
        assert_eq!(core.timings().interval.as_millis(), interval);
        let others: Vec<u32> = (1..=5).filter(|node| *node != master).collect();
        world.kill_node(master);
        let lost = world.run_until(5_000, |world| others.iter().any(|node| !world.is_leased(*node)));
        let state = if timeouts.failure_ms > 5_000 { NodeState::Stalled } else { NodeState::Down };
        assert!(!lost && all_see(&world, master, state), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn a_long_lease_is_honoured_after_the_setting_was_shortened() {
    for seed in super::seeds(0, 10) {
        let (mut world, victim) = cluster(seed, Timeouts::new(8_000, 12_000, 0));
        world.isolate(victim, true);
        world.run(2_000);
        world.change(world.master().unwrap(), Operation::Timeouts(Timeouts::FAST));
        // The lease counts from its last renewal, which may be two rounds older than the outage.
        world.run(4_000);
        assert!(world.is_leased(victim) && world.oracle.ends.is_empty(), "seed {seed}: {}", world.describe());
        assert!(world.run_until(11_000, |world| all_see(world, victim, NodeState::Down)), "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn no_node_is_down_with_a_lease_while_the_timeouts_change() {
    super::check_seeds(80_000, 30, ClusterKind::Retimed);
}
