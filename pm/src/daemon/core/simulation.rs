//! A seeded simulation of several cores, with a network that delays, loses and reorders, daemons that are killed, and clients
//! that come and go. `ssi-init` and the clients are small models that record what each task printed and read, and what its client
//! saw.
//!
//! Checked at every step: no node reports a live process as missing, even while its origin is dead, and no pid in use is
//! reallocated, even by a node that has returned.
//!
//! Checked at the end: every surviving client saw each task either complete (all output once and in order, the right status,
//! exactly the typed input read) or lost with its node, and no state is left.

mod death;
mod ends;
mod exists;
mod model;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;
use world::World;

const NODES: u32 = 3;
/// The number of pids in each node's home region.
const REGION: u32 = 1_024;
/// Bytes of output that a model task keeps unacknowledged: small, so that windows matter.
const WINDOW: usize = 64;
const MILLISECOND: u64 = 1_000_000;

fn run(seed: u64) {
    let mut world = World::new(seed);
    let mut steps = 0;
    while world.step() {
        steps += 1;
        world.check_exists();
        assert!(steps < 200_000, "it does not come to rest");
        assert!(world.now < 60_000 * MILLISECOND, "it takes for ever");
    }
    world.check();
}

#[test]
fn no_byte_no_status_is_lost_and_no_orphan_left_whatever_dies() {
    let seeds = if std::env::var_os("SSI_TEST_LONG").is_some() { 10_000 } else { 50 };
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let fails = |seed: &u64| std::panic::catch_unwind(|| run(*seed)).is_err();
    let failing = std::thread::scope(|scope| {
        let share =
            |first| scope.spawn(move || (first..seeds).step_by(threads as usize).filter(fails).collect());
        let shares: Vec<_> = (0..threads).map(share).collect();
        shares.into_iter().flat_map(|share| -> Vec<u64> { share.join().unwrap() }).collect::<Vec<u64>>()
    });
    assert!(failing.is_empty(), "seeds {failing:?} fail");
}

#[test]
fn a_client_that_never_comes_back_has_its_tasks_killed_after_the_grace_time() {
    let mut world = World::new(1);
    world.queue.clear();
    world.faulty_until = 0;
    for client in &mut world.clients[1..] {
        client.dead = true;
    }
    world.clients[0].tasks.iter_mut().for_each(|seen| seen.typed.clear());
    world.connect(0);
    world.clients[0].dead = true;
    let gone = Duration::from_millis(20);
    while world.now < gone.as_nanos() as u64 && world.step() {}
    world.disconnect(0);
    while world.step() {}
    assert!(world.processes.values().all(BTreeMap::is_empty));
}
