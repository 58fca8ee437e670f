//! Random fault tests: faults are injected for a while, then stop, and the group must converge.
//!
//! Invariant: a run wipes no more disks than the voters can spare, because data that a majority loses is unrecoverable.

use super::world::{SimEvent, World, millis};
use crate::core::CanaryBug;
use crate::{Event, Member, RequestId};
use std::collections::BTreeSet;

/// The kinds of fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultMix {
    /// Crashes, partitions, pauses and message loss.
    Faults,
    /// All of `Faults`, with continual changes of the voters.
    Changes,
}

/// Runs a group of `voters` voters under random faults.
pub fn run_with_faults(seed: u64, voters: u32, faults: FaultMix, canary: CanaryBug, traced: bool) -> World {
    let mut world = World::started(seed, voters);
    world.canary = canary;
    for machine in world.machines.values_mut() {
        if let Some(core) = &mut machine.core {
            core.inject_bug(canary);
        }
    }
    world.trace = traced.then(Vec::new);
    let length = millis(150 + world.prng.below(300));
    world.run(length);
    for machine in world.machines.values_mut() {
        machine.disk_us_max = 200 + world.prng.below(10_000);
    }
    let mut wiped = 0;
    for _ in 0..12 {
        inject_fault(&mut world, faults, &mut wiped);
        // Sometimes no client writes. A member cut off from the leader then stays up to date, and could be elected.
        let busy = !world.prng.one_in(3);
        world.clients.iter_mut().for_each(|client| client.busy = busy);
        let length = millis(10 + world.prng.below(250));
        world.run(length);
        if !world.is_sound() {
            break;
        }
    }
    world
}

fn inject_fault(world: &mut World, faults: FaultMix, wiped: &mut u32) {
    let nodes = u64::from(world.nodes());
    let all: Vec<u32> = (1..=world.nodes()).collect();
    let one = 1 + world.prng.below(nodes) as u32;
    let other = 1 + world.prng.below(nodes) as u32;
    let leader = world.leader().unwrap_or(one);
    let after = millis(world.prng.below(400));
    match world.prng.below(22) {
        0 | 1 => {
            world.crash(one);
            world.schedule(after, SimEvent::Start { node: one });
        }
        2 => {
            world.crash(leader);
            // Peers may notice the closed connections late, or never.
            world.close_links(leader, 2);
            world.schedule(after, SimEvent::Start { node: leader });
        }
        3 => world.network.isolate(leader, &all),
        4 => world.network.isolate(one, &all),
        5 => {
            world.network.cut.insert((one, other));
        }
        6 => {
            // One-way partition: the leader can send but not receive.
            all.iter().filter(|&&node| node != leader).for_each(|&node| {
                world.network.cut.insert((node, leader));
            });
        }
        7 => {
            let half: BTreeSet<u32> = all.iter().copied().filter(|_| world.prng.one_in(2)).collect();
            for &a in &half {
                all.iter().filter(|b| !half.contains(b)).for_each(|&b| {
                    world.network.cut.extend([(a, b), (b, a)]);
                });
            }
        }
        8 => world.pause(leader, after),
        9 => world.pause(one, after),
        10 => {
            world.network.lost_per_mille = world.prng.below(150);
            world.network.duplicated_per_mille = world.prng.below(100);
            world.network.delay_us_max = 200 + world.prng.below(30_000);
        }
        11 => {
            let slowest = 200 + world.prng.below(60_000);
            world.machines.values_mut().for_each(|machine| machine.disk_us_max = slowest);
        }
        12 => all.iter().for_each(|&node| {
            world.crash(node);
            let after = millis(world.prng.below(100));
            world.schedule(after, SimEvent::Start { node });
        }),
        13 => world.deliver(leader, Event::Transfer(None)),
        15 => {
            // One-way partition: a single member receives nothing from the leader.
            world.network.cut.insert((leader, one));
        }
        // The network closes all, or some, connections to a live leader.
        16 => world.close_links(leader, 0),
        17 => world.close_links(leader, 2),
        19 => world.restart(one),
        20 => {
            world.machines[&one].store.failing.set(true);
            world.run(after / 4);
            world.restart(one);
        }
        21 => {
            let until = world.now + after * 2;
            world.machines.entry(leader).and_modify(|machine| machine.disk_hangs_until = until);
        }
        14 if faults == FaultMix::Changes => disturb_disk(world, one, after, wiped),
        _ => world.network.cut.clear(),
    }
    if faults == FaultMix::Changes {
        change(world);
    }
}

/// Fills a disk, or wipes it if the voters can spare it.
fn disturb_disk(world: &mut World, node: u32, after: std::time::Duration, wiped: &mut u32) {
    if world.prng.one_in(2) {
        if let Some(machine) = world.machines.get_mut(&node) {
            machine.store.full.set(true);
        }
        world.schedule(after, SimEvent::Start { node });
    } else if *wiped == 0 && world.size() >= 3 && may_lose(world, node) {
        *wiped += 1;
        world.wipe(node);
        world.schedule(after, SimEvent::Start { node });
    }
}

/// True if no configuration known to any member needs this disk for a majority.
fn may_lose(world: &World, node: u32) -> bool {
    let configurations =
        world.machines.values().filter_map(|machine| machine.core.as_ref()).map(|core| core.status().voters);
    let lost = world.machines[&node].me;
    let running = world.machines.values().all(|machine| machine.core.is_some());
    // Check every member's configuration, since a pending change may bring a removed member back. Three or more voters can lose one disk.
    let mut spare = configurations.map(|voters| {
        let spares = |set: &BTreeSet<Member>| set.is_empty() || set.len() >= 3 || !set.contains(&lost);
        spares(&voters.voters) && spares(&voters.outgoing)
    });
    running && spare.all(|spare| spare)
}

/// Requests a reconfiguration to a random subset of the current machines.
fn change(world: &mut World) {
    let Some(leader) = world.leader() else { return };
    let least = world.size().min(3) as usize;
    let mut all: Vec<Member> = world.machines.values().map(|machine| machine.me).collect();
    while all.len() > least && all.len() > 1 && (all.len() > 7 || !world.prng.one_in(3)) {
        let out = world.prng.below(all.len() as u64) as usize;
        all.swap_remove(out);
    }
    let voters: BTreeSet<Member> = all.into_iter().collect();
    let learners = BTreeSet::new();
    world.deliver(leader, Event::ChangeVoters { request: RequestId(1), voters, learners });
}

/// Stops all faults. The group must converge, and a new request must reach every voter.
pub fn heal_and_converge(world: &mut World) -> Result<(), String> {
    world.network = super::network::NetworkConditions::default();
    let now = world.now;
    for machine in world.machines.values_mut() {
        machine.disk_us_max = 500;
        machine.store.full.set(false);
        machine.paused = now;
    }
    let halted = |world: &World, node: &u32| {
        world.machines[node].core.as_ref().is_some_and(|core| core.status().halted.is_some())
    };
    let halted: Vec<u32> = (1..=world.nodes()).filter(|node| halted(world, node)).collect();
    halted.into_iter().for_each(|node| world.crash(node));
    world.start_all();
    if !world.run_until(millis(10_000), |world| settled(world).is_some()) {
        return Err("no leader with settled voters after 10 s of peace".into());
    }
    let before = world.oracle.acknowledged;
    let fresh = |world: &World| {
        let Some(voters) = settled(world) else { return false };
        world.oracle.acknowledged > before && voters.iter().all(|voter| world.has_all(voter.node.0))
    };
    for _ in 0..50 {
        world.clients.iter_mut().for_each(|client| client.busy = true);
        // Repeated, because a change that started before a disk was wiped may bring that member back.
        replace_wiped_voters(world)?;
        if world.run_until(millis(200), fresh) {
            return Ok(());
        }
        if !world.is_sound() {
            return Ok(());
        }
    }
    Err("a fresh request is not everywhere after 10 s of peace".into())
}

/// The voters, if they have a leader and the configuration is not joint.
fn settled(world: &World) -> Option<BTreeSet<Member>> {
    let leader = world.leader()?;
    let status = world.machines[&leader].core.as_ref()?.status();
    // Compare only the voters' terms: a removed member may have a higher one.
    let voters = world.machines.values().filter(|machine| status.voters.is_voter(machine.me));
    let terms = voters.filter_map(|machine| machine.core.as_ref()).map(crate::Core::term);
    let latest = terms.max()? == status.term;
    (latest && !status.voters.is_joint()).then_some(status.voters.voters)
}

/// Replaces the voters whose disks were wiped.
fn replace_wiped_voters(world: &mut World) -> Result<(), String> {
    let is_there = |world: &World, voter: &Member| world.machines[&voter.node.0].me == *voter;
    for _ in 0..100 {
        let Some(voters) = settled(world) else {
            world.run(millis(100));
            continue;
        };
        if voters.iter().all(|voter| is_there(world, voter)) {
            return Ok(());
        }
        let present = |voter: &Member| world.machines[&voter.node.0].me;
        let voters: BTreeSet<Member> = voters.iter().map(present).collect();
        let Some(leader) = world.leader() else { continue };
        let learners = BTreeSet::new();
        world.deliver(leader, Event::ChangeVoters { request: RequestId(1), voters, learners });
        world.run(millis(100));
    }
    Err("voters whose disk was wiped are not replaced after 10 s of peace".into())
}

/// Runs one seed through faults and recovery, and asserts the invariants.
pub fn check_seed(seed: u64, voters: u32, weather: FaultMix) -> World {
    let mut world = run_with_faults(seed, voters, weather, CanaryBug::None, false);
    let rest = heal_and_converge(&mut world);
    let faults = &world.oracle.faults;
    assert!(
        faults.is_empty() && rest.is_ok(),
        "REPLOG_SEED={seed} ({voters} voters, {weather:?}): {faults:#?} {rest:?}{}",
        world.describe()
    );
    world
}
