//! Random fault tests: faults are injected for a while, then stop, and the cluster must converge.

use super::check;
use super::world::World;
use crate::Operation;
use crate::core::CanaryBug;
use base::Prng;
use simkit::network::NetworkFaults;

/// The time limit for convergence.
const CONVERGE_MS: u32 = 20_000;

/// The kind of cluster under test.
#[derive(Clone, Copy)]
pub enum ClusterKind {
    /// Direct mode: the master receives all heartbeats.
    Direct,
    /// Observer mode: nodes watch each other's heartbeats.
    Observers,
    /// Switches between the two modes repeatedly.
    Switching,
    /// Switches modes too, and keeps changing the lease and failure timeout.
    Retimed,
    /// Observer mode, which long leases slow down and older daemons speed up again. Faults outlast the failure timeout.
    Slowed,
}

/// Values of `direct_max` that force observer mode, and direct mode.
const SETTINGS: [u32; 2] = [3, 200];

/// Injects random faults for a while, then heals them all.
pub fn run_with_faults(seed: u64, kind: ClusterKind, canary: CanaryBug) -> World {
    let (sizes, direct_max) = match kind {
        ClusterKind::Direct => ([3, 3, 4, 5], SETTINGS[1]),
        ClusterKind::Observers | ClusterKind::Slowed => ([4, 5, 7, 9], SETTINGS[0]),
        ClusterKind::Switching | ClusterKind::Retimed => ([4, 5, 6, 8], SETTINGS[(seed % 2) as usize]),
    };
    let size = sizes[(seed % 4) as usize];
    let mut world = World::settled_to(seed, size, direct_max, canary);
    world.fencing = seed.is_multiple_of(3);
    for _ in 0..8 {
        if let (ClusterKind::Switching, Some(master)) = (kind, world.master()) {
            let most = SETTINGS[world.prng.below(2) as usize];
            world.change(master, Operation::DirectMax(most));
        }
        if let (ClusterKind::Retimed, Some(master)) = (kind, world.master()) {
            let settings = [(400, 600), (400, 600), (1_000, 1_500), (3_000, 4_500), (3_000, 10_000)];
            let (lease, failure) = settings[world.prng.below(5) as usize];
            let operation = match world.prng.one_in(4) {
                true => Operation::DirectMax(SETTINGS[world.prng.below(2) as usize]),
                false => Operation::Timeouts(crate::Timeouts::new(lease, failure, 0)),
            };
            world.change(master, operation);
            world.run(1_000);
        }
        inject_fault(&mut world, size);
        if let ClusterKind::Slowed = kind {
            change_pace(&mut world, size);
        }
        if !world.oracle.faults.is_empty() {
            break;
        }
    }
    world.torn_one_in = 0;
    world.disk_us_max = 2_000;
    world.network_faults = NetworkFaults::default();
    for id in 1..=size {
        world.pause(id, 0);
    }
    world.heal();
    for id in 1..=size {
        world.start_node(id, 0);
        world.start_daemon(id, 1);
    }
    world
}

fn change_pace(world: &mut World, size: u32) {
    let lease = [400, 3_000, 6_000, 12_000, 21_000][world.prng.below(5) as usize];
    if let Some(master) = world.master() {
        world.change(master, Operation::Timeouts(crate::Timeouts::new(lease, lease * 3 / 2, 0)));
    }
    world.machines.get_mut(&size).unwrap().is_older = world.prng.one_in(3);
    let length = world.prng.below(u64::from(lease) * 2) as u32;
    world.run(length);
}

fn inject_fault(world: &mut World, size: u32) {
    let draw = |prng: &mut Prng| 1 + prng.below(u64::from(size)) as u32;
    let (one, other) = (draw(&mut world.prng), draw(&mut world.prng));
    let length = 50 + world.prng.below(1_200) as u32;
    match world.prng.below(16) {
        0 => {
            world.kill_node(one);
            world.start_node(one, length);
        }
        1 => {
            world.kill_daemon(one);
            world.start_daemon(one, length / 4);
        }
        2 => world.isolate(one, true),
        3 if one != other => world.set_cut(one, other, true),
        4 if one != other => world.set_direction(one, other, true),
        5 => {
            let faults = NetworkFaults {
                delay_us_max: 1 + world.prng.below(60_000),
                lost_per_mille: world.prng.below(200),
                duplicated_per_mille: world.prng.below(200),
            };
            world.network_faults = faults;
        }
        6 => world.torn_one_in = 20 + world.prng.below(500),
        7 => world.pause(one, length * 2),
        8 => world.disk_us_max = 1 + world.prng.below(200_000),
        9 => {
            // Aim this fault at the current master.
            let master = world.master().unwrap_or(one);
            if world.prng.one_in(2) { world.isolate(master, true) } else { world.pause(master, length) }
        }
        10 => {
            // A wiped node loses its Raft state and returns as a different voter. Wipe a second one only after the first is
            // replaced, or a majority of the state is lost and nothing can commit again.
            let whole = world.has_converged() && world.voters_are_intact();
            world.kill_node(one);
            if whole {
                world.wipe(one);
            }
            world.start_node(one, length);
        }
        11 => {
            // Isolate the master together with another node.
            let master = world.master().unwrap_or(other);
            world.isolate_all(&[master, one], true);
        }
        12 => {
            // Close the connections to a live master, which may also be unable to receive from one node.
            let master = world.master().unwrap_or(one);
            if one != master {
                world.set_direction(one, master, true);
            }
            let spared = world.prng.below(3);
            world.lose_links(master, if spared == 1 { 0 } else { spared });
        }
        13 => {
            // Cut one node's outgoing links to all but the master, then force an election, so that the next master cannot hear
            // that node.
            let master = world.master().unwrap_or(one);
            for id in (1..=size).filter(|&id| id != one && id != master) {
                world.set_direction(one, id, true);
            }
            world.run(length);
            if world.prng.one_in(2) {
                // Isolate the old master with that node, so that it relays nothing but still renews the node's lease.
                world.isolate_all(&[master, one], true);
            }
            world.lose_links(master, 0);
        }
        _ => world.heal(),
    }
    world.run(length);
}

/// Runs one seed through faults and recovery, and asserts the invariants.
pub fn check_seed(seed: u64, kind: ClusterKind) -> World {
    let mut world = run_with_faults(seed, kind, CanaryBug::None);
    check(&world, seed);
    assert!(
        world.run_until(CONVERGE_MS, World::has_converged),
        "seed {seed} does not rest: {}",
        world.describe()
    );
    check(&world, seed);
    world
}
