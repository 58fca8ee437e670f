//! Disks that fail a sync, hang or are slow.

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

/// Gives each disk a sync time of its own, from just over a heartbeat to several election timeouts.
fn slow_down_disks(world: &mut World) {
    let slowest = 30_000 << world.prng.below(6);
    for machine in world.machines.values_mut() {
        machine.disk_us_min = if world.prng.one_in(4) { 30_000 } else { slowest };
        machine.disk_us_max = machine.disk_us_min / 2;
    }
}

fn commits_within(world: &mut World, limit: std::time::Duration) -> bool {
    let highest = |world: &World| world.machines.values().map(|machine| machine.commit).max();
    let before = highest(world);
    world.run_until(limit, |world| world.leader().is_some() && highest(world) > before)
}

#[test]
fn members_with_slow_disks_elect_a_leader_and_its_successor() {
    for seed in super::seeds(120) {
        let voters = [1, 3, 5][seed as usize % 3];
        let mut world = World::new(seed, voters);
        slow_down_disks(&mut world);
        world.start_all();
        assert!(commits_within(&mut world, millis(20_000)), "seed {seed}: {}", world.describe());
        let leader = world.leader().unwrap();
        world.crash(leader);
        if voters == 1 {
            world.start(leader);
        } else if world.prng.one_in(2) {
            world.close_links(leader, 0);
        }
        assert!(commits_within(&mut world, millis(20_000)), "seed {seed}: {}", world.describe());
        assert_eq!(world.oracle.faults, Vec::<String>::new(), "seed {seed}");
    }
}
