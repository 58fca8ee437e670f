//! A cluster simulation of scoped locks, child locks and orphans, with delays, crashes, partitions, rejoins and skewed views.
//!
//! Invariant: the same seed gives the same run. The oracle checks every effect delivered to a user.

mod oracle;
mod users;
mod values;
mod world;

use world::{SimConfig, World};

/// Runs `seeds` seeds from `first`, or a third of them outside the long run. A failure reports its seed.
fn run(first: u64, seeds: u64, plan: SimConfig) {
    let seeds = if std::env::var_os("SSI_TEST_LONG").is_some() { seeds } else { seeds / 3 };
    let mut counted = [0; 8];
    for seed in first..first + seeds {
        let mut world = World::new(seed, plan);
        if let Err(why) = world.run() {
            panic!("seed {seed}: {why}\n{}", world.history());
        }
        for (all, more) in counted.iter_mut().zip(world.counted()) {
            *all += more;
        }
    }
    let floors = [50, 10, 10, 1, 10, 5, 1, 1].map(|floor| floor * seeds);
    assert!(
        counted.iter().zip(floors).all(|(seen, floor)| *seen > floor),
        "too little was looked at: {counted:?}"
    );
}

#[test]
fn without_faults_everybody_is_served() {
    run(1, 150, SimConfig { nodes: 4, faults: 0, ..SimConfig::default() });
}

#[test]
fn one_death_costs_nobody_else_anything() {
    run(10_000, 150, SimConfig { nodes: 4, faults: 1, ..SimConfig::default() });
}

#[test]
fn who_waits_for_a_stalled_node_waits_until_it_goes_on() {
    run(15_000, 100, SimConfig { nodes: 4, faults: 1, stalls: 6, ..SimConfig::default() });
}

#[test]
fn many_deaths_and_returns_are_survived() {
    run(20_000, 150, SimConfig { nodes: 6, faults: 5, stalls: 2, ..SimConfig::default() });
}
