//! Random fault tests: faults are injected for a while, then stop, and the cluster must converge.

use crate::world::{SimConfig, World};
use fabric::sim::FaultSettings;
use simkit::network::NetworkFaults;
use std::time::Duration;

/// The time limit for convergence.
const CONVERGE_MS: u32 = 60_000;
/// The number of faults in one run.
const FAULTS_PER_RUN: u32 = 10;

/// Injects random faults, then heals them and waits for convergence.
pub fn run_with_faults(seed: u64, plan: SimConfig, is_traced: bool) -> World {
    let mut world = formed_cluster(seed, SimConfig { fencing: seed.is_multiple_of(3), ..plan }, is_traced);
    for _ in 0..FAULTS_PER_RUN {
        inject_fault(&mut world);
    }
    heal_and_converge(&mut world);
    world
}

/// A world whose cluster has formed.
pub fn formed_cluster(seed: u64, plan: SimConfig, is_traced: bool) -> World {
    let mut world = World::new(seed, plan, is_traced);
    if !world.run_until(10_000, World::is_whole) {
        world.fault.get_or_insert("the nodes do not find each other".into());
    }
    world
}

/// Heals all faults, and records a failure unless the cluster converges.
pub fn heal_and_converge(world: &mut World) {
    stop_faults(world);
    if !world.run_until(CONVERGE_MS, World::has_converged) {
        world.fault.get_or_insert("it does not come to rest".into());
    }
}

/// Stops all faults, and stops programs from starting new work.
fn stop_faults(world: &mut World) {
    world.note(|| "peace".into());
    (world.heartbeat_faults, world.disk_us_max) = (NetworkFaults::default(), 2_000);
    (world.is_over, world.faults_ended) = (true, world.now);
    world.set_faults(World::no_faults());
    for id in 1..=world.size() {
        world.pause(id, 0);
        world.isolate(id, false);
        world.start_node(id, 0);
        world.start_daemon(id, 1);
    }
}

fn inject_fault(world: &mut World) {
    let size = u64::from(world.size());
    let mut draw = || 1 + world.prng.below(size) as u32;
    let (one, other) = (draw(), draw());
    let length = 50 + world.prng.below(1_200) as u32;
    match world.prng.below(16) {
        0 | 1 => {
            world.kill_node(one);
            world.start_node(one, length * 2);
        }
        2..=4 => {
            world.kill_daemon(one);
            world.start_daemon(one, length / 4);
        }
        5 => world.isolate(one, true),
        6 if one != other => world.set_direction(one, other, true),
        7 => {
            let (delay_us_max, often) = (1 + world.prng.below(60_000), world.prng.below(200));
            world.heartbeat_faults =
                NetworkFaults { delay_us_max, lost_per_mille: often, duplicated_per_mille: often };
            let latency_max = Duration::from_micros(delay_us_max);
            let cut_one_in = 50 + world.prng.below(1_000);
            world.set_faults(FaultSettings { latency_max, cut_one_in, ..World::no_faults() });
        }
        8 | 9 => world.pause(one, length * 2),
        10 => world.disk_us_max = 1 + world.prng.below(200_000),
        11 => {
            // Target the current membership master.
            let master = world.master().unwrap_or(one);
            if world.prng.one_in(2) { world.isolate(master, true) } else { world.pause(master, length) }
        }
        12 | 13 => {
            let at = world.prng.below(world.plan.programs) as usize;
            world.kill_program(one, at);
        }
        _ => (1..=world.size()).for_each(|id| world.isolate(id, false)),
    }
    world.run(length);
}

/// Runs one seed. On a failure, repeats it with tracing and panics with the trace.
pub fn check_seed(seed: u64, plan: SimConfig) -> World {
    let world = run_with_faults(seed, plan.clone(), false);
    if world.fault.is_some() {
        let size = plan.nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
        let again = run_with_faults(seed, plan, true);
        let why = again
            .fault
            .clone()
            .unwrap_or_else(|| "nothing, told: the run depends on more than its seed".into());
        panic!(
            "{}\nseed {seed}: {why}\nagain: cargo xtask sim cluster{size} --seed {seed}",
            again.describe()
        );
    }
    world
}
