//! One simulated world of whole nodes: what membership, its log and the locks promise *together*.
//!
//! ```text
//!   programs     ask, hold, convert, let go, die; declare what they hold to a daemon that is there again
//!      |  ^
//!      v  | grants                                         views, leases
//!   dlm: Handle = shell + Node  <-------------------------------------------  membership: Driven = shell + Core + log
//!      |  ^   line, post, tokens, directory, masters                             |  ^              |  ^
//!      v  |   recovery                                                           v  |              v  |
//!   fabric: Endpoint, sessions, calls once --------------------------------------+--+           SimDisk   forgets what was
//!      |  ^                                                                                               not made safe
//!      v  |                                         heartbeats: datagrams, lost and doubled
//!   fabric::sim::Network   the one clock; delays, broken links, ways that are closed, power failures, SIGSTOP
//! ```
//!
//! All that is drawn in the middle is the code that the daemons run, shells included: only threads, sockets, clocks and disks are the world's. It runs on one
//! thread and draws all chance from the seed, so a seed is a run.
//!
//! After every step the oracles look: the locks' at all that programs are told (`dlm/tests/sim/oracle.rs`), membership's at all views, masters and leases
//! (`membership/tests/sim/oracle.rs`). A holder counts until its life is DOWN in an agreed view, and on what guards storage until what it had under way
//! is over; so a lease that outlasts that, or a master that gives on too early, is two holders. When the faults stop, everything must come to rest.
//!
//! A failure prints its seed, what happened last, and the line that runs it again. `CLUSTER_SEED=N` runs that seed alone, `CLUSTER_SEEDS=N` so many,
//! `CLUSTER_NODES=N` sets the size.
#![cfg(test)]

#[path = "../../../membership/tests/sim/agenda.rs"]
mod agenda;
#[allow(dead_code, reason = "of delays and cuts this world has those of the fabric")]
#[path = "../../../membership/tests/sim/network.rs"]
mod air;
#[allow(dead_code, reason = "here a circle need only be known, not timed")]
#[path = "../../../dlm/tests/sim/circles.rs"]
mod circles;
#[allow(dead_code, reason = "replog damages it, too")]
#[path = "../../../replog/tests/sim/disk.rs"]
mod disk;
#[path = "../../../membership/tests/sim/ground.rs"]
mod ground;
#[path = "../../../dlm/tests/sim/oracle.rs"]
mod locks;
mod scenes;
#[path = "../../../replog/tests/sim/seeds.rs"]
mod seeds;
mod storm;
#[allow(dead_code, reason = "here programs have fewer habits")]
#[path = "../../../dlm/tests/sim/users.rs"]
mod users;
#[allow(dead_code, reason = "membership's own world counts more")]
#[path = "../../../membership/tests/sim/oracle.rs"]
mod views;
mod world;

// What the shared files know as their crate's own.
use dlm::{
    Convert, Declare, Effect, Event, Flags, Grant, Key, LockId, Lockspace, Mode, Name, Owner, Refusal,
    Request, Scope, Transaction, Unlock, mode,
};
use membership::{Feed, Node, Table, Transition, View};
use replog::Disk;
use seeds::number;
use storm::{judge, storm};
use world::{Plan, Wrong};

fn plan() -> Plan {
    Plan { nodes: number("CLUSTER_NODES").map(|nodes| nodes as u32), ..Plan::default() }
}

#[test]
fn locks_obey_views_and_leases_whatever_happens() {
    let mut count = 0;
    let (mut grants, mut values, mut ends, mut declared) = (0, 0, 0, 0);
    for seed in seeds::sweep("CLUSTER", 0, 40) {
        count += 1;
        let world = judge(seed, plan());
        if count == 1 {
            let (nodes, peace, end) = (world.size(), world.peace.0 / 1_000_000, world.now.0 / 1_000_000);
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

/// Bugs that stand between membership and locks, made by wrong settings of right code.
#[test]
fn canaries_are_heard() {
    for wrong in [Wrong::GivesOnAtOnce, Wrong::LeaseOutlasts, Wrong::ForgetsPrograms] {
        let heard = (0..2_000).find_map(|seed| {
            Some((seed, storm(seed, Plan { wrong, ..Plan::default() }, false).fault.take()?))
        });
        let (seed, fault) = heard.unwrap_or_else(|| panic!("nobody hears {wrong:?}"));
        println!("{wrong:?}: seed {seed}: {}", fault.lines().next().unwrap_or_default());
    }
}

#[test]
fn a_seed_is_a_run() {
    let run = |seed| {
        let world = storm(seed, plan(), true);
        (world.trace(), world.now)
    };
    assert_eq!(run(11), run(11));
    assert_ne!(run(11), run(12));
}
