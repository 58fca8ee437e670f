//! A deposed leader must not serve reads, or share a lease with its successor.

use super::fault_test::{FaultMix, check_seed};
use super::scenarios::{all, with_leader};
use super::world::{World, millis};
use crate::core::CanaryBug;
use crate::message::{AckContext, Message};
use crate::{Envelope, Event, Index, LogId};

fn has_stale_read(world: &World) -> bool {
    world.oracle.faults.iter().any(|fault| fault.contains("what was acknowledged"))
}

/// Isolates the leader, lets a successor commit a write, and reads from the old leader.
fn read_from_deposed(mut world: World, leader: u32) -> World {
    let nodes = all(&world);
    world.network.isolate(leader, &nodes);
    world.close_links(leader, 0);
    assert!(world.run_until(millis(1_000), |world| !world.has_all(leader)), "{}", world.describe());
    world.send_read(0, leader);
    world
}

#[test]
fn a_lease_does_not_answer_reads_after_an_early_election() {
    let is_stale = |seed, canary| {
        let (mut world, leader) = with_leader(seed, 3);
        world.machines.get_mut(&leader).unwrap().core.as_mut().unwrap().inject_bug(canary);
        has_stale_read(&read_from_deposed(world, leader))
    };
    assert!((0..20).any(|seed| is_stale(seed, CanaryBug::ReadsByLease)));
    assert_eq!((0..20).find(|seed| is_stale(*seed, CanaryBug::None)), None);
}

#[test]
fn the_rejection_of_a_message_from_an_earlier_term_confirms_no_read() {
    for seed in 0..20 {
        let (mut world, leader) = with_leader(seed, 3);
        let (to, from) = (world.machines[&leader].me, world.machines[&(1 + leader % 3)].me);
        let term = world.machines[&leader].core.as_ref().unwrap().term();
        let mark = AckContext { round: 1_000_000, ..AckContext::default() };
        let body = Message::Mismatch { prev: Index(0), hint: LogId::default(), mark };
        world.deliver(leader, Event::Message(Envelope { from, to, term, body }));
        assert!(!has_stale_read(&read_from_deposed(world, leader)), "seed {seed}");
    }
}

#[test]
fn a_restarted_sole_voter_waits_out_the_lease_of_the_leader_it_replaces() {
    check_seed(32_937, 1, FaultMix::Changes);
}
