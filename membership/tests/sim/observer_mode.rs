//! Scripted scenarios in observer mode: one fault each, and its required outcome.

use super::scenarios::all_see;
use super::world::World;
use crate::core::CanaryBug;
use crate::{NodeState, Operation};

fn observer_world(seed: u64, size: u32) -> World {
    World::settled_to(seed, size, 3, CanaryBug::None)
}

#[test]
fn nobody_is_suspected_while_the_cluster_goes_over_and_back() {
    for seed in super::seeds(0, 20) {
        let mut world = observer_world(seed, 4 + (seed % 9) as u32);
        for most in [200, 3, 200, 3] {
            let master = world.master().unwrap();
            world.change(master, Operation::DirectMax(most));
            let length = world.prng.below(3_000) as u32;
            world.run(length);
        }
        world.run(3_000);
        assert!(world.has_converged() && world.oracle.ends.is_empty(), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn no_node_is_stalled_by_the_return_to_direct_mode() {
    for seed in super::seeds(0, 8) {
        let mut world = observer_world(seed, 12);
        let master = world.master().unwrap();
        world.change(master, Operation::Timeouts(crate::Timeouts::TOLERANT));
        let length = 3_000 + world.prng.below(4_000) as u32;
        world.run(length);
        world.change(master, Operation::DirectMax(200));
        let is_troubled =
            |world: &World| (1..=12).any(|node| world.state(master, node) != Some(NodeState::Up));
        assert!(!world.run_until(3_000, is_troubled), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn several_nodes_that_are_cut_off_together_are_one_transition() {
    // The extra seed is a regression case: a node misses the view in which its new parent in the tree rejoins.
    for seed in super::seeds(0, 20).chain([309_725_802]) {
        let mut world = observer_world(seed, 12);
        let master = world.master().unwrap();
        let gone: Vec<u32> = (1..=12).filter(|&id| id > 3 && id != master).take(3).collect();
        let offset = world.prng.below(400) as u32;
        world.run(offset);
        world.isolate_all(&gone, true);
        let others = |world: &World| {
            let left = world.machines.keys().filter(|id| !gone.contains(id));
            left.copied().all(|id| gone.iter().all(|&of| world.state(id, of) == Some(NodeState::Down)))
        };
        assert!(world.run_until(4_000, others), "seed {seed}: {}", world.describe());
        assert_eq!(world.oracle.steps_that_end(&gone), 1, "seed {seed}");
        assert_eq!(world.oracle.ends.len(), 3, "seed {seed}: {:?}", world.oracle.ends);
        world.heal();
        assert!(world.run_until(8_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn a_lost_daemon_is_stalled_soon_and_up_again_when_it_is_back() {
    for seed in super::seeds(0, 20) {
        let mut world = observer_world(seed, 7);
        let victim = 1 + (seed % 7) as u32;
        world.kill_daemon(victim);
        let done = world.run_until(400, |world| all_see(world, victim, NodeState::Stalled));
        assert!(done, "seed {seed}: ssid of {victim} was killed{}", world.describe());
        world.run(5_000);
        assert!(all_see(&world, victim, NodeState::Stalled), "seed {seed}: {}", world.describe());
        world.start_daemon(victim, 0);
        assert!(world.run_until(2_000, World::has_converged), "seed {seed}: {}", world.describe());
        assert!(world.oracle.ends.is_empty(), "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn a_killed_master_is_down_soon_and_another_leads() {
    for seed in super::seeds(0, 20) {
        let mut world = observer_world(seed, 6);
        let victim = world.master().unwrap();
        world.kill_node(victim);
        let done = world.run_until(5_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done, "seed {seed}: {victim} was killed{}", world.describe());
        assert_eq!(world.oracle.ends.len(), 1, "seed {seed}: {:?}", world.oracle.ends);
        super::check(&world, seed);
    }
}

#[test]
fn a_supervisor_that_hangs_is_stalled_and_then_down_although_its_daemon_answers() {
    for seed in super::seeds(0, 10) {
        let mut world = observer_world(seed, 8);
        let victim = 1 + world.master().unwrap() % 8;
        world.machines.get_mut(&victim).unwrap().hangs = true;
        let done = world.run_until(2_500, |world| all_see(world, victim, NodeState::Stalled));
        assert!(done, "seed {seed}: {}", world.describe());
        let done = world.run_until(6_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done, "seed {seed}: {}", world.describe());
        assert_eq!(world.oracle.ends.len(), 1, "seed {seed}: {:?}", world.oracle.ends);
        super::check(&world, seed);
    }
}
