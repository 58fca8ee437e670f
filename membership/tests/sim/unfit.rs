//! Nodes that send heartbeats but are unfit: they receive nothing, lose large packets, or have no data daemon.

use super::scenarios::all_see;
use super::world::World;
use crate::core::CanaryBug;
use crate::{DataDaemonState, Event, NodeState, Operation, Timeouts};

/// Twice the failure timeout of `Timeouts::TOLERANT`.
const DOWN_WITHIN_MS: u32 = 30_000;

/// Applies `fault` to one node and expects only that node to go DOWN. The twelve seeds pick the master, another voter and the last
/// node, in direct and observer mode.
fn expect_removal(down_within_ms: u32, fault: impl Fn(&mut World, u32)) {
    for seed in super::seeds(0, 12) {
        let (size, direct_max) = [(3, 32), (5, 32), (4, 3), (8, 3)][seed as usize % 4];
        let mut world = World::settled_to(seed, size, direct_max, CanaryBug::None);
        let master = world.master().unwrap();
        world.change(master, Operation::Timeouts(Timeouts::TOLERANT));
        let offset = world.prng.below(4_000) as u32;
        world.run(8_000 + offset);
        let culprit = [master, 1 + master % 3, size][seed as usize % 3];
        fault(&mut world, culprit);
        let is_down = |world: &World| all_see(world, culprit, NodeState::Down);
        assert!(world.run_until(down_within_ms, is_down), "seed {seed}: {}", world.describe());
        world.run(1_000);
        let is_disturbed = |world: &World| {
            !is_down(world) || (1..=size).any(|node| node != culprit && !world.is_leased(node))
        };
        assert!(!world.run_until(25_000, is_disturbed), "seed {seed}: {}", world.describe());
        world.heal();
        world.machines.get_mut(&culprit).unwrap().data_daemon = DataDaemonState::Working;
        world.send_event(culprit, Event::DataDaemon(DataDaemonState::Working));
        assert!(world.run_until(8_000, World::has_converged), "seed {seed}: {}", world.describe());
        assert_eq!(world.oracle.ends.len(), 1, "seed {seed}: {:?}", world.oracle.ends);
        super::check(&world, seed);
    }
}

fn others(world: &World, node: u32) -> Vec<u32> {
    world.machines.keys().copied().filter(|other| *other != node).collect()
}

#[test]
fn a_node_that_receives_nothing_is_down_until_it_does() {
    expect_removal(DOWN_WITHIN_MS, |world, culprit| {
        others(world, culprit).into_iter().for_each(|other| world.set_direction(other, culprit, true));
    });
}

fn drop_large_packets(world: &mut World, culprit: u32, inbound: bool, outbound: bool) {
    for other in others(world, culprit) {
        world.black_holes.links.extend(inbound.then_some((other, culprit)));
        world.black_holes.links.extend(outbound.then_some((culprit, other)));
    }
}

#[test]
fn a_node_that_receives_no_large_packets_is_down_until_it_does() {
    expect_removal(DOWN_WITHIN_MS + 2_000, |world, culprit| drop_large_packets(world, culprit, true, false));
}

#[test]
fn a_node_that_sends_no_large_packets_is_down_until_it_does() {
    expect_removal(DOWN_WITHIN_MS, |world, culprit| drop_large_packets(world, culprit, false, true));
}

#[test]
fn a_node_that_loses_large_packets_both_ways_is_down_until_that_ends() {
    expect_removal(DOWN_WITHIN_MS, |world, culprit| drop_large_packets(world, culprit, true, true));
}

#[test]
fn a_node_whose_data_daemon_has_failed_is_down_until_it_works() {
    expect_removal(9_000, |world, culprit| {
        world.machines.get_mut(&culprit).unwrap().data_daemon = DataDaemonState::Starting;
        world.send_event(culprit, Event::DataUp(false));
        world.send_event(culprit, Event::DataDaemon(DataDaemonState::Failed));
    });
}

#[test]
fn an_ssid_that_is_replaced_after_a_hang_ends_no_node() {
    for seed in super::seeds(0, 6) {
        let mut world = World::settled_to(seed, 7, [32, 3][seed as usize % 2], CanaryBug::None);
        let node = 1 + seed as u32 % 7;
        world.kill_daemon(node);
        world.start_daemon(node, 15_000);
        world.run(25_000);
        assert!(world.has_converged() && world.oracle.ends.is_empty(), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}
