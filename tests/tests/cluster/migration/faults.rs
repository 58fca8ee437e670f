//! A fault before every phase of the protocol: the process runs on exactly one node, with its state intact.

use super::{SLOW_DETECTION, Script, WAIT_LIMIT, assert_ran_once, compile, start_state};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, kill, sleep_for, wait_until};
use std::time::Duration;

const BEFORE_COMMIT: [&str; 7] = ["offer", "stage", "precopy", "freeze", "layout", "copy", "restore"];
const AFTER_COMMIT: [&str; 2] = ["activate", "finish"];

/// Moves `pid` with a request from the host through node `asked`, and calls `fault` before `phase`. Returns whether `migrate`
/// succeeded.
fn move_with_fault(
    cluster: &Cluster,
    asked: u32,
    pid: &str,
    target: u32,
    phase: &str,
    fault: impl FnOnce(),
) -> bool {
    let mut migrate = step_to(cluster, asked, pid, target, phase);
    fault();
    drop(migrate.child.stdin.take());
    migrate.child.wait().unwrap().success()
}

/// A `migrate` that waits before `phase` until its input ends.
fn step_to(cluster: &Cluster, asked: u32, pid: &str, target: u32, phase: &str) -> Script {
    let mut command = cluster.ssi_on(asked);
    command.args(["migrate", "--step", pid, &target.to_string()]);
    let mut migrate = Script::of(command);
    // A kernel that cannot track writes skips pre-copy.
    while ![phase, if phase == "precopy" { "freeze" } else { phase }].contains(&&*migrate.line()) {
        migrate.send("");
    }
    migrate
}

fn restart_daemon(cluster: &Cluster, node: u32) {
    let old = cluster.process(node, "ssid");
    old.iter().copied().for_each(kill);
    wait_until("ssid is back", WAIT_LIMIT, || {
        cluster.process(node, "ssid").iter().any(|pid| !old.contains(pid))
            && cluster.state(node, node) == "UP"
    });
}

fn settle(cluster: &Cluster, nodes: &[u32]) {
    wait_until("the movers have ended", WAIT_LIMIT, || {
        nodes.iter().all(|node| cluster.process(*node, "ssi-mover").is_empty())
    });
}

/// For each of `phases`, moves one process along `route` with a fault at each hop. `fault` gets the source and the target.
fn at_each_phase(route: &[u32], phases: &[&str], fault: impl Fn(&Cluster, u32, u32)) {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    let (mut script, pid) = start_state(&cluster, &dir, "", "6 /ssi");
    for phase in phases {
        for hop in route.windows(2) {
            let (source, target) = (hop[0], hop[1]);
            wait_until("it is at the source", WAIT_LIMIT, || {
                cluster.sh(1, &format!("migrate {pid} {source}")).code == 0
            });
            println!("{phase}, from node {source} to node {target}");
            let has_moved =
                move_with_fault(&cluster, source, &pid, target, phase, || fault(&cluster, source, target));
            settle(&cluster, &[1, 2, 3]);
            assert_eq!(script.node(), if has_moved { target } else { source });
        }
    }
    assert_eq!(script.finish(), "status 7");
    assert_ran_once(&cluster, "/ssi/log");
}

fn all_phases() -> Vec<&'static str> {
    [&BEFORE_COMMIT[..], &AFTER_COMMIT].concat()
}

#[test]
fn the_source_daemon_dies_around_the_commit_point() {
    at_each_phase(&[1, 2], &["restore", "activate"], |cluster, source, _| restart_daemon(cluster, source));
}

#[test]
#[ignore = "long"]
fn the_target_daemon_dies_around_the_commit_point() {
    at_each_phase(&[2, 3], &["activate", "finish"], |cluster, _, target| restart_daemon(cluster, target));
}

#[test]
fn the_targets_mover_dies_at_every_phase_before_activation() {
    let phases = [&BEFORE_COMMIT[1..], &["activate"]].concat();
    at_each_phase(&[1, 2], &phases, |cluster, _, target| {
        cluster.process(target, "ssi-mover").into_iter().for_each(kill)
    });
}

#[test]
#[ignore = "long"]
fn the_source_daemon_dies_at_every_phase() {
    at_each_phase(&[1, 2, 3, 1], &all_phases(), |cluster, source, _| restart_daemon(cluster, source));
}

#[test]
#[ignore = "long"]
fn the_target_daemon_dies_at_every_phase() {
    at_each_phase(&[1, 2, 3, 1], &all_phases(), |cluster, _, target| restart_daemon(cluster, target));
}

#[test]
#[ignore = "long"]
fn the_home_daemon_dies_at_every_phase() {
    // Three phases per cluster: more restarts in a row are a crash loop, in which a client gives up after 5 s.
    for phases in all_phases().chunks(3) {
        at_each_phase(&[2, 3], phases, |cluster, _, _| restart_daemon(cluster, 1));
    }
}

#[test]
#[ignore = "long"]
fn the_sources_mover_dies_at_every_phase_before_the_commit_point() {
    at_each_phase(&[1, 2, 3, 1], &BEFORE_COMMIT, |cluster, source, _| {
        cluster.process(source, "ssi-mover").into_iter().for_each(kill)
    });
}

#[test]
#[ignore = "long"]
fn the_link_fails_at_every_phase() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3, "--no-shm");
    let (mut script, pid) = start_state(&cluster, &dir, "", "6 /ssi");
    for (phase, target) in all_phases().into_iter().flat_map(|phase| [2, 3, 1].map(|target| (phase, target)))
    {
        let source = script.node();
        if source == target {
            continue;
        }
        std::thread::scope(|scope| {
            let cut = || drop(scope.spawn(|| cluster.lose_packets(target, Duration::from_millis(300))));
            let has_moved = move_with_fault(&cluster, source, &pid, target, phase, cut);
            assert_eq!(script.node(), if has_moved { target } else { source });
        });
    }
    assert_eq!(script.finish(), "status 7");
    assert_ran_once(&cluster, "/ssi/log");
}

/// Before the commit point the process resumes at the source; after it, it is lost with the node, like any other there.
fn lose_target(phases: &[&str]) {
    let Some(dir) = compile(&[]) else { return };
    for phase in phases {
        let cluster = cluster!(3);
        let (mut script, pid) = start_state(&cluster, &dir, "", "6");
        move_with_fault(&cluster, 1, &pid, 3, phase, || cluster.kill_node(3));
        if BEFORE_COMMIT.contains(phase) {
            assert_eq!((script.node(), script.finish()), (1, "status 7".into()), "{phase}");
        } else {
            assert_eq!(script.line(), "status 255", "{phase}");
        }
    }
}

#[test]
fn the_target_node_dies_just_before_the_commit_point() {
    lose_target(&["restore"]);
}

#[test]
#[ignore = "long"]
fn the_target_node_dies_at_every_phase() {
    lose_target(&all_phases());
}

#[test]
fn a_signal_to_the_frozen_original_reaches_the_copy() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(3);
    for (prefix, target) in [("", 2), ("onnode 2", 3), ("onnode 2", 1)] {
        let (mut script, pid) = start_state(&cluster, &dir, prefix, "1");
        assert!(move_with_fault(&cluster, 1, &pid, target, "restore", || drop(
            cluster.ok(3, &format!("kill -USR1 {pid}"))
        )));
        script.send("signal");
        assert_eq!(script.line(), format!("signal node{target}"));
    }
    let (script, pid) = start_state(&cluster, &dir, "", "1");
    move_with_fault(&cluster, 1, &pid, 2, "activate", || drop(cluster.ok(1, &format!("kill -KILL {pid}"))));
    assert_eq!(script.line(), "status 137");
    wait_until("no copy survives", WAIT_LIMIT, || cluster.sh(2, &format!("kill -0 {pid}")).code != 0);
}

#[test]
fn a_signal_waits_in_a_new_shadow_until_that_is_traced() {
    let Some(dir) = compile(&[]) else { return };
    let cluster = cluster!(2, SLOW_DETECTION[0], SLOW_DETECTION[1]);
    let (mut script, pid) = start_state(&cluster, &dir, "", "1");
    let (init, original) = (cluster.process(1, "ssi-init"), cluster.process(1, "state"));
    let mut migrate = step_to(&cluster, 1, &pid, 2, "finish");
    // `ssi-mover` creates the process's shadow (its local stand-in) while `ssi-init`, which must trace the shadow, is stopped.
    let mover = cluster.process(1, "ssi-mover");
    signal(&original, Signal::USR1);
    signal(&mover, Signal::STOP);
    drop(migrate.child.stdin.take());
    sleep_for(Duration::from_millis(200));
    signal(&init, Signal::STOP);
    signal(&mover, Signal::CONT);
    sleep_for(Duration::from_millis(500));
    signal(&init, Signal::CONT);
    assert!(migrate.child.wait().unwrap().success());
    script.send("signal");
    assert_eq!(script.line(), "signal node2");
}
