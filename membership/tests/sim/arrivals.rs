//! Nodes of a large cluster that start together.

use super::world::World;
use crate::{NodeState, Operation, Timeouts};
use std::cell::RefCell;
use std::collections::BTreeSet;

#[test]
fn nodes_that_start_together_share_views_and_the_first_does_not_wait() {
    for seed in super::seeds(0, 2) {
        let mut world = World::settled(seed, 40);
        let master = world.master().unwrap();
        world.change(master, Operation::Timeouts(Timeouts::TOLERANT));
        world.run(2_000);
        let others: Vec<u32> = (1..=40).filter(|id| !world.view(master).voters.contains(id)).collect();
        let (witness, restarted) = (others[0], &others[20..]);
        restarted.iter().for_each(|node| world.kill_node(*node));
        // They return before or after they are declared DOWN.
        world.run([1_000, 20_000][(seed % 2) as usize]);
        (0..).zip(restarted).for_each(|(turn, node)| world.start_node(*node, turn * 200));
        let is_first_up = |world: &World| world.state(master, restarted[0]) == Some(NodeState::Up);
        assert!(world.run_until(900, is_first_up), "seed {seed}");
        let eras = RefCell::new(BTreeSet::new());
        let has_converged = world.run_until(15_000, |world| {
            eras.borrow_mut().insert(world.view(witness).era);
            world.has_converged()
        });
        assert!(has_converged && eras.borrow().len() <= 6, "seed {seed}: {eras:?}");
        super::check(&world, seed);
    }
}
