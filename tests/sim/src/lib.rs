//! A deterministic simulation of whole nodes, which checks what membership, Raft and the lock manager guarantee *together*.
//!
//! ```text
//!   programs     lock, convert, unlock, die; declare their locks to a restarted daemon
//!      |  ^
//!      v  | grants                                         views, leases
//!   dlm: Handle = runtime + Node  <-----------------------------------------  DrivenMembership = runtime + Core + Raft
//!      |  ^   channel, cached locks, directory, masters,                         |  ^              |  ^
//!      v  |   recovery                                                           v  |              v  |
//!   fabric: Endpoint, sessions, at-most-once calls ------------------------------+--+           SimDisk   loses unsynced
//!      |  ^                                                                                               data
//!      v  |                                         heartbeats: datagrams, lost and duplicated
//!   fabric::sim::Network   the global clock; delays, broken links, partitions, power failures, SIGSTOP
//! ```
//!
//! The middle layers are the daemons' own code, including their runtimes. Only threads, sockets, clocks and disks are simulated.
//! It runs on one thread and draws all randomness from the seed, so a seed reproduces a run.
//!
//! After every step simkit's lock oracle checks all replies to programs, and its membership oracle all views, masters and leases.
//! A lock counts as held until its incarnation is DOWN in a committed view, and a lock that guards storage until the holder's
//! in-flight I/O has ended. So a lease that lasts too long, or a master that regrants too early, shows as two holders. When the
//! faults stop, the cluster must converge.
//!
//! A failure prints its seed, the last events, and the command that repeats it. `CLUSTER_SEED=N` runs that seed alone,
//! `CLUSTER_SEEDS=N` runs N seeds, and `CLUSTER_NODES=N` sets the size.
#![cfg(test)]

mod fault_test;
mod scenarios;
mod world;

mod users {
    simkit::lock_users!(dlm);
}
mod locks {
    simkit::lock_oracle!(dlm);
}
mod cycles {
    simkit::deadlock_oracle!(super::world::REORDER_WINDOW);
}
mod views {
    simkit::membership_oracle!(membership);
}

use fault_test::{check_seed, run_with_faults};
use simkit::seeds::{self, number};
use world::{InjectedBug, SimConfig};

fn plan() -> SimConfig {
    SimConfig { nodes: number("CLUSTER_NODES").map(|nodes| nodes as u32), ..SimConfig::default() }
}

#[test]
fn locks_obey_views_and_leases_whatever_happens() {
    let mut count = 0;
    let (mut grants, mut values, mut ends, mut declared) = (0, 0, 0, 0);
    for seed in seeds::sweep("CLUSTER", 0, 40) {
        count += 1;
        let world = check_seed(seed, plan());
        if count == 1 {
            let (nodes, peace, end) =
                (world.size(), world.faults_ended.0 / 1_000_000, world.now.0 / 1_000_000);
            println!(
                "seed {seed}: {nodes} nodes, faults for {peace} ms of its time, at rest {} ms later",
                end - peace
            );
        }
        grants += world.locks.grants;
        values += world.locks.values_read;
        ends += world.views.ends.len();
        declared += world.declared;
    }
    println!("{count} seeds: {grants} grants, {values} values read, {ends} lives ended, {declared} declared");
    let few = seeds::skips_coverage("CLUSTER", count as u64) || plan().nodes.is_some();
    assert!(few || grants as usize > count * 100, "the storms leave nothing to check");
    assert!(few || ends > count / 2 && declared as usize > count / 2, "the storms are none");
}

/// At this seed a reader waits for the value of a frozen lock, whose node asks for a new lock before it has settled.
#[test]
fn a_reader_is_served_when_its_writers_frozen_lock_is_replaced() {
    check_seed(417_233_452, SimConfig::default());
}

/// At this seed a master aborts a move and grants a conversion, in the view that tells it of the requester's restart.
#[test]
fn a_restarted_daemon_keeps_a_lock_whose_conversion_its_predecessor_requested() {
    check_seed(613_400_244, SimConfig::default());
}

/// The oracles detect bugs between membership and locks that are injected by misconfiguring correct code.
#[test]
fn canaries_are_heard() {
    for bug in [InjectedBug::RegrantsAtOnce, InjectedBug::LeaseOutlasts, InjectedBug::ForgetsPrograms] {
        let heard = (0..2_000).find_map(|seed| {
            Some((
                seed,
                run_with_faults(seed, SimConfig { bug, ..SimConfig::default() }, false).fault.take()?,
            ))
        });
        let (seed, fault) = heard.unwrap_or_else(|| panic!("nobody hears {bug:?}"));
        println!("{bug:?}: seed {seed}: {}", fault.lines().next().unwrap_or_default());
    }
}

#[test]
fn a_seed_is_a_run() {
    let run = |seed| {
        let world = run_with_faults(seed, plan(), true);
        (world.trace(), world.now)
    };
    assert_eq!(run(11), run(11));
    assert_ne!(run(11), run(12));
}
