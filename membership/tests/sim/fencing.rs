//! Scenarios for which nodes are fenced. In this simulation a fenced node restarts.

use super::fixtures::row;
use super::world::World;
use crate::command::NodeIncarnation;
use crate::{NodeState, Operation};
use base::NodeId;

#[test]
fn a_node_that_is_down_is_fenced_before_it_comes_back() {
    let mut world = World::new(8, 3);
    world.fencing = true;
    assert!(world.run_until(10_000, World::has_converged));
    world.isolate(3, true);
    let fenced = |world: &World| world.state(1, 3) == Some(NodeState::Fenced);
    assert!(world.run_until(1_500, fenced), "{}", world.describe());
    world.heal();
    assert!(world.run_until(3_000, World::has_converged), "{}", world.describe());
    super::check(&world, 8);
}

#[test]
fn a_machine_that_is_slow_to_start_after_a_power_cut_is_not_fenced_meanwhile() {
    let mut world = World::new(10, 3);
    world.fencing = true;
    assert!(world.run_until(10_000, World::has_converged));
    (1..=3).for_each(|id| world.kill_node(id));
    world.run(5_000);
    (1..=2).for_each(|id| world.start_node(id, 100 * id));
    let down = |world: &World| world.master().is_some_and(|id| world.state(id, 3) == Some(NodeState::Down));
    assert!(world.run_until(3_000, down), "{}", world.describe());
    world.run(240_000);
    assert!(!world.machines[&3].alive, "its power is switched while it starts");
    // A machine that never starts is fenced eventually.
    assert!(world.run_until(100_000, World::has_converged), "{}", world.describe());
    super::check(&world, 10);
}

#[test]
fn a_machine_that_left_and_joins_again_with_another_disk_is_not_fenced() {
    let mut world = World::new(11, 3);
    world.fencing = true;
    assert!(world.run_until(10_000, World::has_converged));
    let master = world.master().unwrap();
    let machine = 1 + master % 3;
    let (incarnation, name) = (
        world.machines[&machine].incarnation,
        world.view(master).node(NodeId(machine)).unwrap().name.clone(),
    );
    world.machines.get_mut(&machine).unwrap().left = true;
    world.kill_node(machine);
    world.wipe(machine);
    world.change(master, Operation::Leave(NodeIncarnation { node: machine, life: incarnation }));
    world.run(50);
    world.change(master, Operation::Join(crate::Node { name, ..row(machine) }));
    world.run(10_000);
    assert!(!world.machines[&machine].alive, "its power is switched before it has started");
    world.start_node(machine, 0);
    assert!(world.run_until(10_000, World::has_converged), "{}", world.describe());
    super::check(&world, 11);
}
