//! Scenarios in which every sync takes long.

use super::world::World;
use std::time::Duration;

/// The founder needs the votes of the others as soon as it has begun to make them voters.
#[test]
fn a_new_cluster_gets_its_voters_although_its_founder_stalls_and_its_disks_are_slow() {
    for seed in super::seeds(0, 40) {
        let mut world = World::new(seed, 3);
        let is_joint = |world: &World| {
            world.machines[&1].daemon.as_ref().is_some_and(|daemon| daemon.core.log().voters().is_joint())
        };
        assert!(world.run_until(10_000, is_joint), "seed {seed}: {}", world.describe());
        world.slow_sync = Some(Duration::from_millis([150, 400, 1_500][seed as usize % 3]));
        world.pause(1, 450);
        let all_vote = |world: &World| (1..=3).all(|node| world.view(node).voters == [1, 2, 3]);
        assert!(world.run_until(60_000, all_vote), "seed {seed}: {}", world.describe());
        assert!(world.run_until(60_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}
