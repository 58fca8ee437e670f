//! Scenarios with cut links, in which every node stays reachable through others.

use super::world::World;
use crate::NodeState;

/// Asserts that all nodes are UP, in their original incarnations.
fn assert_no_evictions(world: &World, seed: u64) {
    let evictions: u32 = world.machines.values().map(|machine| machine.evictions).sum();
    assert!(world.all_up() && evictions == 0, "seed {seed}: {}", world.describe());
    super::check(world, seed);
}

/// The link between the master and one node is cut. A third node relays their messages, and reports that node's heartbeats to the
/// master.
#[test]
fn a_node_that_only_the_master_cannot_hear_stays_up_whoever_is_master() {
    for seed in super::seeds(0, 20) {
        let mut world = World::settled(seed, 3);
        let master = world.master().unwrap();
        let (victim, third) = (1 + master % 3, 1 + (master + 1) % 3);
        world.set_cut(master, victim, true);
        world.run(10_000);
        assert!(world.all_up() && world.is_leased(victim), "seed {seed}: {}", world.describe());
        // The third node's daemon dies, so there is briefly no relay.
        world.kill_daemon(third);
        world.start_daemon(third, 150);
        world.run(5_000);
        assert!(world.all_up(), "seed {seed}: {}", world.describe());
        world.kill_node(victim);
        let down = |world: &World| world.state(master, victim) == Some(NodeState::Down);
        assert!(world.run_until(1_000, down), "seed {seed}: it is found dead as soon as any other");
        world.start_node(victim, 0);
        world.heal();
        assert!(world.run_until(5_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn nobody_is_lost_when_one_end_of_a_cut_link_becomes_master() {
    for seed in super::seeds(0, 60) {
        let mut world = World::settled(seed, 3);
        let master = world.master().unwrap();
        world.set_cut(1 + master % 3, 1 + (master + 1) % 3, true);
        world.run(2_000);
        world.kill_daemon(master);
        world.start_daemon(master, 150);
        world.run(10_000);
        assert_no_evictions(&world, seed);
    }
}

/// The master is deposed. The new master has long missed the old one's heartbeats, but the non-voting fourth node receives them.
#[test]
fn nobody_is_lost_when_the_master_is_cut_from_all_other_voters_but_not_from_all_nodes() {
    for seed in super::seeds(0, 60) {
        let mut world = World::settled(seed, 4);
        let master = world.master().unwrap();
        let voters = world.view(master).voters.clone();
        voters.iter().filter(|voter| **voter != master).for_each(|voter| world.set_cut(master, *voter, true));
        world.run(10_000);
        assert_no_evictions(&world, seed);
    }
}
