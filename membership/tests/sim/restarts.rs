//! Scenarios in which daemons restart while the table changes.

use super::scenarios::all_see;
use super::world::World;
use crate::command::SetProperty;
use crate::core::CanaryBug;
use crate::{NodeState, Operation, Property};

/// A voter that was absent while the log grew makes a snapshot as soon as it returns. It must read the previous one first, or it
/// would save an empty table and then create the cluster again.
#[test]
fn a_voter_that_starts_again_makes_no_snapshot_before_it_has_read_the_last() {
    for seed in super::seeds(0, 20) {
        let mut world = World::settled(seed, 3);
        for round in 0..24u32 {
            world.kill_daemon(3);
            for change in 0..2 {
                let master = world.master().unwrap_or(1);
                let value = format!("{:0>200}", round * 2 + change);
                let property = Some(Property { key: "note".into(), value });
                world.change(master, Operation::Describe(SetProperty { node: 1, property }));
                world.run(15);
            }
            // With a slow disk, the others' messages arrive before the node has read its own snapshot.
            world.disk_us_max = 300_000;
            world.start_daemon(3, 0);
            world.run(60);
            world.disk_us_max = 2_000;
            assert!(world.run_until(10_000, World::has_converged), "seed {seed}: {}", world.describe());
        }
        for id in 1..=3 {
            world.kill_daemon(id);
            world.start_daemon(id, 50);
        }
        world.run(200);
        assert!(world.run_until(10_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

/// A rolling upgrade: an older voter that does not know a command follows the others, does not become master, and resumes where
/// it stopped once it is upgraded.
#[test]
fn a_voter_of_an_older_version_keeps_the_table_of_the_others() {
    for seed in super::seeds(0, 30) {
        let mut world = World::settled(seed, 5);
        let master = world.master().unwrap();
        let older = *world.view(1).voters.iter().find(|&&id| id != master).unwrap();
        world.inject_bug(older, CanaryBug::IsOlder);
        world.change(master, Operation::DirectMax(60));
        assert!(world.run_until(200, |world| world.view(older).direct_max == 60), "seed {seed}");
        world.kill_node(master);
        assert!(world.run_until(3_000, |world| all_see(world, master, NodeState::Down)), "seed {seed}");
        assert!(world.master().is_some_and(|now| now != older), "seed {seed}: {}", world.describe());
        world.kill_daemon(older);
        world.start_daemon(older, 0);
        world.start_node(master, 0);
        assert!(world.run_until(10_000, World::has_converged), "seed {seed}: {}", world.describe());
        let now = world.master().unwrap();
        world.kill_node(now);
        assert!(world.run_until(1_500, |world| all_see(world, now, NodeState::Down)), "seed {seed}");
        super::check(&world, seed);
    }
}
