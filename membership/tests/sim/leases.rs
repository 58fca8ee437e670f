//! Scenarios that check that a lease expires before its node is declared DOWN.

use super::scenarios::all_see;
use super::world::World;
use crate::NodeState;

#[test]
fn a_lease_is_over_before_its_node_is_declared_down() {
    let mut world = World::settled(9, 3);
    let victim = 1 + world.master().unwrap() % 3;
    world.isolate(victim, true);
    let cut = world.now;
    assert!(world.run_until(450, |world| !world.is_leased(victim)), "{}", world.describe());
    assert!(world.now.since(cut) >= super::world::MS * 300);
    assert!(world.run_until(300, |world| all_see(world, victim, NodeState::Down)), "{}", world.describe());
    assert!(world.now.since(cut) >= super::world::MS * 550);
    super::check(&world, 9);
}

/// With `ssid` absent, only the lease replies to `ssi-init` keep the node's processes running.
#[test]
fn a_node_that_is_cut_off_without_its_daemon_is_not_upheld_when_it_is_declared_down() {
    for seed in super::seeds(0, 60) {
        let mut world = World::settled(seed, 3 + (seed % 3) as u32);
        let victim = 1 + (seed % 3) as u32;
        world.kill_daemon(victim);
        world.run(500 + (seed % 100) as u32);
        assert!(world.has_init_lease(victim), "seed {seed}: {}", world.describe());
        world.isolate(victim, true);
        let cut = world.now;
        assert!(
            world.run_until(450, |world| !world.has_init_lease(victim)),
            "seed {seed}: {}",
            world.describe()
        );
        let done = world.run_until(1_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done && world.now.since(cut) >= super::world::MS * 550, "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}
