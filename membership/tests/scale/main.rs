//! A deterministic simulation of observer mode at scale, with every node's production state machines on one thread, in virtual
//! time.
//!
//! `cargo xtask sim membership --nodes 10000` runs it with 10,000 nodes. Every test prints its measurements. A failure names its
//! seed, which reproduces the run.

use base::NodeId;
use membership::observers::timings::MESSAGES_PER_SECOND_MAX;
use simkit::scale::{MASTER, ScaleScenario, World};
use std::collections::BTreeSet;
use std::time::Duration;

fn from_env(name: &str, default: u32) -> u32 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The number of nodes: SCALE_NODES if set, otherwise `few`.
fn nodes(few: u32) -> u32 {
    from_env("SCALE_NODES", few)
}

fn seed() -> u64 {
    u64::from(from_env("SCALE_SEED", 1))
}

/// A run with the seed and size from the environment, by default `few` nodes.
fn run_of(name: &'static str, few: u32) -> ScaleScenario {
    ScaleScenario::new(name, seed(), nodes(few))
}

#[test]
fn without_faults_nobody_is_suspected_and_nobody_has_too_many_messages() {
    let mut run = run_of("quiet", 500);
    run.world.run(5_000);
    run.check();
    assert!(run.world.decisions.is_empty() && run.lapsed() == 0);
    let worst = run.world.traffic.worst(2);
    assert!(u64::from(worst.most().max(worst.master)) <= MESSAGES_PER_SECOND_MAX, "{worst:?}");
}

#[test]
fn many_nodes_cut_at_once_are_one_transition() {
    let mut run = run_of("one cut", 1_000);
    run.cut(100);
    run.world.run(4_000);
    run.check();
    assert_eq!(run.world.decisions.len(), 1, "seed {}", seed());
    assert_eq!(run.down(), run.victims);
    assert!(run.spread() <= Duration::from_secs(2), "{:?}", run.spread());
    let worst = run.world.traffic.worst(2);
    assert!(u64::from(worst.most()) <= MESSAGES_PER_SECOND_MAX, "{worst:?}");
    // These bounds hold only if at most 2% of the nodes fail. At the default cluster size, 10% do.
    if run.victims.len() * 50 <= run.size as usize {
        assert_eq!(run.lapsed(), 0, "the tree was repaired in time");
        assert!(u64::from(worst.master) <= MESSAGES_PER_SECOND_MAX, "{worst:?}");
    }
}

#[test]
fn a_third_of_all_nodes_cut_at_once_goes() {
    let mut run = run_of("a third", 300);
    run.cut(run.size as usize / 3);
    run.world.run(6_000);
    run.check();
    assert_eq!(run.down(), run.victims);
}

#[test]
fn a_network_that_loses_one_message_of_twenty_makes_nobody_dead_and_hides_nobody() {
    let mut run = run_of("loss", 500);
    run.world.lost_per_mille = 50;
    run.world.run(6_000);
    assert!(run.world.decisions.is_empty(), "seed {}: {:?}", seed(), run.world.decisions);
    run.cut(run.size as usize / 20);
    run.world.run(4_000);
    run.check();
    assert_eq!(run.down(), run.victims);
    assert_eq!(run.world.decisions.len(), 1, "seed {}", seed());
    assert!(run.spread() <= Duration::from_secs(2), "{:?}", run.spread());
    // At most 1% of the leases may lapse, although this test also drops tree messages, which the real fabric delivers reliably.
    assert!(run.lapsed() * 100 <= run.size as usize, "seed {}", seed());
}

#[test]
fn slow_observers_make_nobody_dead() {
    let mut run = run_of("slow observers", 500);
    let mut paused = BTreeSet::new();
    for at in 0..10 {
        for node in run.world.choose(run.size as usize / 20) {
            // Either the daemon hangs for long while `ssi-init` runs, or the whole machine stops briefly.
            let whole = run.world.prng.one_in(2);
            let length = if whole { 500 } else { 2_000 };
            if !run.world.machine(node).paused {
                run.world.pause(node, whole, length);
                paused.insert(node);
            }
        }
        run.world.run(500 + at);
    }
    run.world.run(3_000);
    run.check();
    assert!(run.world.decisions.is_empty());
    let lapsed = (2..=run.size).map(NodeId).filter(|node| run.world.machines[node.0 as usize].lapsed > 0);
    let beside: Vec<_> = lapsed.filter(|node| !paused.contains(node)).collect();
    println!(
        "{} of {} that were never paused lost their leases for a moment",
        beside.len(),
        run.size as usize - paused.len()
    );
    // Up to a fifth of the tree's inner nodes hang at a time, changing every half second. Few healthy nodes should be behind a hung one for
    // long enough to lose their lease.
    assert!(beside.len() * 20 <= run.size as usize, "seed {}: {beside:?}", seed());
}

#[test]
fn who_cannot_send_goes_and_who_cannot_receive_accuses_nobody() {
    let mut run = run_of("one way", 500);
    let nodes = run.world.choose(run.size as usize / 10);
    let (mute, deaf) = nodes.split_at(nodes.len() / 2);
    run.cut_at = run.world.now;
    for node in mute {
        run.world.machine(*node).mute = true;
        run.victims.insert(*node);
    }
    for node in deaf {
        run.world.machine(*node).deaf = true;
    }
    run.world.run(5_000);
    run.print();
    assert!(run.world.faults.is_empty(), "{:?}", run.world.faults);
    assert_eq!(run.down(), run.victims, "seed {}", seed());
    assert_eq!(run.world.decisions.len(), 1, "seed {}", seed());
    for node in deaf {
        let machine = &run.world.machines[node.0 as usize];
        assert!(machine.observer_node.lease_until() < run.world.now, "who hears nothing serves nobody");
    }
    let deaf: BTreeSet<_> = deaf.iter().copied().collect();
    let hangs = |node: &NodeId| run.world.cut().hangs(*node, false, run.world.now);
    let stalled: BTreeSet<_> = run.world.roster.members().filter(hangs).collect();
    assert_eq!(stalled, deaf, "and the master knows");
}

#[test]
fn two_cuts_shortly_after_one_another_are_at_most_two_transitions() {
    let mut run = run_of("two cuts", 1_000);
    run.cut(50);
    run.world.run(300);
    run.cut(50);
    run.world.run(4_000);
    run.check();
    assert_eq!(run.down(), run.victims);
    assert!(run.world.decisions.len() <= 2, "seed {}", seed());
    assert!(run.spread() <= Duration::from_secs(2));
}

#[test]
fn a_seed_is_a_run() {
    let run = || {
        let mut world = World::new(seed(), 100);
        world.lost_per_mille = 100;
        let victims = world.choose(5);
        victims.iter().for_each(|node| world.machine(*node).mute = true);
        world.run(3_000);
        (world.decisions.clone(), world.events(), world.machine(MASTER).epoch)
    };
    assert_eq!(run(), run());
}
