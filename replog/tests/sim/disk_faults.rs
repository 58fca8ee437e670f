//! Disks that fail a sync or hang.

use super::fault_test::heal_and_converge;
use super::world::{World, millis};

fn running(seed: u64, voters: u32) -> (World, u32) {
    let mut world = World::started(seed, voters);
    world.run(millis(500));
    let leader = world.leader().unwrap();
    (world, leader)
}

#[test]
fn a_frame_whose_sync_failed_leaves_no_hole_after_a_power_cut() {
    for seed in super::seeds(20) {
        let (mut world, leader) = running(seed, [1, 3][seed as usize % 2]);
        world.machines[&leader].store.failing.set(true);
        let has_halted = |world: &World| world.machines[&leader].core.as_ref().unwrap().halted().is_some();
        assert!(world.run_until(millis(1_000), has_halted), "seed {seed}");
        world.restart(leader);
        world.run(millis(300));
        world.crash(leader);
        assert_eq!(
            (heal_and_converge(&mut world), &world.oracle.faults),
            (Ok(()), &Vec::new()),
            "seed {seed}"
        );
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_unless_all_disks_do() {
    for seed in super::seeds(20) {
        let (mut world, leader) = running(seed, 3);
        let (elections, until) = (world.oracle.elections, world.now + millis(1_000));
        world.machines.values_mut().for_each(|machine| machine.disk_hangs_until = until);
        world.run(millis(990));
        assert_eq!((world.leader(), world.oracle.elections), (Some(leader), elections), "seed {seed}");
        world.run(millis(500));

        let until = world.now + millis(3_000);
        world.machines.get_mut(&leader).unwrap().disk_hangs_until = until;
        world.run(millis(1_000));
        let (successor, before) = (world.leader(), world.oracle.acknowledged);
        world.run(millis(1_900));
        assert!(successor.is_some_and(|node| node != leader), "seed {seed}: {}", world.describe());
        assert!(world.leader() == successor && world.oracle.acknowledged > before, "seed {seed}");
        assert_eq!(
            (heal_and_converge(&mut world), &world.oracle.faults),
            (Ok(()), &Vec::new()),
            "seed {seed}"
        );
    }
}
