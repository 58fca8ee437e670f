//! A deterministic cluster simulation with delays, losses, pauses, clock drift, partitions (also one-way), crashes, rejoins, and
//! skewed, duplicate or missed views.
//!
//! Invariant: the same seed gives the same run. The oracles check every effect delivered to a user.
//!
//! A failure prints its seed. `DLM_SEED=N` runs that seed alone, with its history; `DLM_SEEDS=N` runs N seeds per test.

mod exhaustive;
mod regressions;
mod world;

mod users {
    simkit::lock_users!(crate);
}
mod oracle {
    simkit::lock_oracle!(crate);
}
mod cycles {
    simkit::deadlock_oracle!(super::world::REORDER_WINDOW);
}

use crate::node::CanaryBug;
use simkit::seeds::{self, number};
use users::Workload;
use world::{FaultSet, SimConfig, Views, World};

/// Runs a seed. On failure, reruns it to print its history.
fn run_seed(seed: u64, plan: SimConfig) -> World {
    let mut world = World::new(seed, plan, false);
    if world.run().is_err() {
        let mut again = World::new(seed, plan, true);
        let why = again.run().expect_err("a seed is a run");
        panic!("{}\nseed {seed}: {why}\nDLM_SEED={seed} replays it", again.history());
    }
    world
}

/// Simulates each seed of a test, and checks that the runs together had enough grants, value reads and reclaims.
fn run_seeds(few: u64, plan: SimConfig) {
    let (mut grants, mut values, mut victims, mut declared, mut count) = (0, 0, 0, 0, 0);
    for seed in seeds::sweep("DLM", 0, few) {
        let world = run_seed(seed, plan);
        let (more_grants, more_values) = world.counted();
        (grants, values, victims) = (grants + more_grants, values + more_values, victims + world.victims);
        declared += world.declared;
        count += 1;
    }
    println!(
        "{count} seeds, {grants} grants, {values} values, {victims} victims, {declared} declared, {plan:?}"
    );
    // A single run may do very little, so skip the minimum counts below when only a few seeds were chosen.
    let few = seeds::skips_coverage("DLM", count);
    assert!(few || grants > count * 20, "the storms leave nothing to check");
    // A daemon restart reclaims about 0.5 locks on average, so require a lower rate when there are few seeds.
    let share = if count < 2_000 { 4 } else { 2 };
    assert!(few || declared >= count * u64::from(plan.restarts) / share, "no lock was held over a restart");
    assert!(few || values > count * 5 || plan.workload != Workload::One, "no value was looked at");
}

#[test]
fn without_faults_everybody_is_served() {
    run_seeds(20, SimConfig { nodes: 4, ..SimConfig::default() });
}

#[test]
fn one_death_costs_nobody_else_anything() {
    run_seeds(30, SimConfig { nodes: 4, faults: 1, ..SimConfig::default() });
}

#[test]
fn many_deaths_and_returns_are_survived() {
    run_seeds(50, SimConfig { nodes: 6, faults: 6, ..SimConfig::default() });
}

#[test]
fn storms_are_survived() {
    run_seeds(100, SimConfig { nodes: 5, faults: 12, fault_set: FaultSet::All, ..SimConfig::default() });
}

#[test]
fn conversions_between_modes_that_do_not_cover_each_other_survive_deaths() {
    run_seeds(
        20,
        SimConfig { nodes: 4, faults: 6, keys: 2, workload: Workload::Swaps, ..SimConfig::default() },
    );
}

#[test]
fn restarts_of_daemons_cost_nobody_a_lock() {
    run_seeds(30, SimConfig { nodes: 4, restarts: 2, ..SimConfig::default() });
    run_seeds(30, SimConfig { nodes: 3, restarts: 6, workload: Workload::Several, ..SimConfig::default() });
}

#[test]
fn restarts_of_daemons_are_survived_in_storms() {
    let storm =
        SimConfig { nodes: 5, faults: 8, restarts: 6, fault_set: FaultSet::All, ..SimConfig::default() };
    run_seeds(50, storm);
}

/// Storms in which nodes miss views: one of deaths and returns, and one of all faults and daemon restarts.
fn lagging(views: Views) -> [SimConfig; 2] {
    let deaths = SimConfig { nodes: 6, faults: 20, views, ..SimConfig::default() };
    [deaths, SimConfig { nodes: 5, restarts: 6, fault_set: FaultSet::All, ..deaths }]
}

#[test]
fn missed_views_are_survived() {
    let (mut replayed, mut skipped, mut count) = (0, 0, 0);
    for seed in seeds::sweep("DLM", 0, 30) {
        for world in lagging(Views::Required).map(|plan| run_seed(seed, plan)) {
            (replayed, skipped) = (replayed + world.replayed, skipped + world.skipped);
        }
        count += 1;
    }
    println!("{count} seeds, {replayed} views replayed, {skipped} skipped");
    assert!(
        seeds::skips_coverage("DLM", count) || replayed.min(skipped) > count,
        "too few views were missed"
    );
}

/// In this seed a conversion queues behind that of a crashed node, at a master that learns of the crash late.
#[test]
fn a_request_of_a_crashed_node_causes_no_victim() {
    run_seed(417_230_647, lagging(Views::Required)[1]);
}

#[test]
fn applying_only_the_newest_view_is_caught() {
    let (seed, fault) = caught(CanaryBug::None, lagging(Views::Newest)[0], 0);
    println!("seed {seed}: {fault}");
}

#[test]
fn deadlocks_over_nodes_are_broken_and_nobody_else_suffers() {
    run_seeds(20, SimConfig { nodes: 4, workload: Workload::Exclusive, keys: 8, ..SimConfig::default() });
}

#[test]
fn deadlocks_over_nodes_are_broken_in_storms() {
    let plan = SimConfig { nodes: 5, faults: 8, fault_set: FaultSet::All, keys: 8, ..SimConfig::default() };
    run_seeds(20, SimConfig { workload: Workload::Exclusive, ..plan });
    run_seeds(20, SimConfig { workload: Workload::Several, ..plan });
}

/// `DLM_NODES` nodes (by default 40, or 200 in the long run), of which two die. Prints the time and the message count.
#[test]
fn a_large_cluster_survives_two_deaths() {
    let long = std::env::var_os("SSI_TEST_LONG").is_some();
    let nodes = number("DLM_NODES").unwrap_or(if long { 200 } else { 40 }) as u32;
    let plan = SimConfig { nodes, users: 1, faults: 2, keys: u64::from(nodes) / 2, ..SimConfig::default() };
    let seed = number("DLM_SEED").unwrap_or(0);
    let begin = std::time::Instant::now();
    let world = run_seed(seed, plan);
    let (grants, _) = world.counted();
    println!(
        "seed {seed}: {nodes} nodes, {grants} grants, {} messages a node, at rest after {} of its time (a message takes 1 to 60), {:.1} s",
        world.messages / u64::from(nodes),
        world.now().0,
        begin.elapsed().as_secs_f32()
    );
    assert!(grants > u64::from(nodes) * 10, "the storm leaves nothing to check");
}

/// The first seed from `first` on in which an oracle or an assertion of the core catches the bug.
fn caught(canary: CanaryBug, plan: SimConfig, first: u64) -> (u64, String) {
    // Try seeds until the injected bug is caught, however many `DLM_SEEDS` asks for.
    for seed in first..3_000 {
        let run = || World::new(seed, SimConfig { canary, ..plan }, false).run();
        let end = std::panic::catch_unwind(run);
        if let Err(why) = end.unwrap_or_else(|_| Err("an assertion of the core".to_owned())) {
            return (seed, why.lines().next().unwrap_or_default().chars().take(160).collect());
        }
    }
    panic!("{canary:?} sings unheard");
}

#[test]
fn canaries_are_heard() {
    let calm = SimConfig { nodes: 5, ..SimConfig::default() };
    let storm = SimConfig { faults: 12, fault_set: FaultSet::All, ..calm };
    let several = SimConfig { faults: 8, workload: Workload::Several, keys: 8, ..storm };
    for (canary, plan) in [
        (CanaryBug::ForgetsALock, storm),
        (CanaryBug::LosesADrop, storm),
        (CanaryBug::TrustsAnyValue, storm),
        (CanaryBug::TokensGoBack, calm),
        (CanaryBug::CountsOldReports, storm),
        (CanaryBug::RegrantsGuardedLocks, storm),
        (CanaryBug::AcceptsStaleDirectory, storm),
        (CanaryBug::KeepsCallbacks, several),
        (CanaryBug::ThawsAtOnce, SimConfig { restarts: 6, ..calm }),
    ] {
        // `AcceptsStaleDirectory` shows rarely, so its search begins shortly before the first seed that shows it.
        let first = if canary == CanaryBug::AcceptsStaleDirectory { 500 } else { 0 };
        let (seed, fault) = caught(canary, plan, first);
        println!("{canary:?}: seed {seed}: {fault}");
    }
}

#[test]
fn a_seed_is_a_run() {
    let plan = SimConfig { nodes: 5, faults: 12, fault_set: FaultSet::All, ..SimConfig::default() };
    for seed in [3, 14] {
        let run = || {
            let mut world = World::new(seed, plan, true);
            let end = world.run();
            (world.history(), end, world.messages)
        };
        let (one, other) = (run(), run());
        assert!(one.2 > 500, "the run is not empty: {}", one.2);
        assert!(one == other, "seed {seed} gives two runs");
    }
}
