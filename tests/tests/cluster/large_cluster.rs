//! Membership and locks on 32 local nodes, under a series of faults, and a job on 133.
//!
//! Runs only with `cargo xtask test --long`. One cluster goes through all scenarios, and must recover fully after each.

use admin::wire::{NodeState, View};
use dlm::client::status;
use dlm::{Flags, Mode};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::lock_client::LockClient;
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{Cluster, cluster, wait_until};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const NODES: u32 = 32;
/// The observer nodes, which get no faults.
const OBSERVERS: [u32; 4] = [21, 22, 23, 24];
/// Two cores run about a hundred daemons here, so latencies are only printed. Smaller tests check them.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// One fault scenario.
type Scenario = fn(&Cluster, &mut ViewWatcher);

fn incarnation(view: &View, k: u32) -> u64 {
    view.nodes.iter().find(|row| row.id == k).map_or(0, |row| row.incarnation)
}

/// A lock client on `node` that holds the lock `name`.
fn holder(cluster: &Cluster, node: u32, name: &str) -> (LockClient, u32) {
    let mut program = LockClient::open(cluster, node);
    let had = program.lock(name, Mode::EX, Flags::NONE);
    assert_eq!(had.status, status::OK, "{name} on node {node}");
    (program, had.lkid)
}

/// Waits until these requests are granted, and releases the locks.
fn await_grants(waiter: &mut LockClient, asked: &[u64], since: Instant) {
    for tag in asked {
        let had = waiter.end_of(*tag);
        assert_eq!(had.status, status::OK);
        assert_eq!(waiter.unlock(had.lkid).status, status::UNLOCKED);
    }
    println!("{} locks given on {:?} after the fault", asked.len(), since.elapsed());
}

/// Checks that all nodes are UP, agree on the table, and grant locks.
fn assert_recovered(cluster: &Cluster, watch: &mut ViewWatcher) {
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    watch.check_agreement();
    for node in [1, OBSERVERS[0], NODES] {
        let came = || LockClient::try_open(cluster, node).is_some();
        wait_until(&format!("node {node} serves locks"), WAIT_LIMIT, came);
        let (mut program, lkid) = holder(cluster, node, "whole");
        assert_eq!(program.unlock(lkid).status, status::UNLOCKED);
    }
}

#[test]
#[ignore = "long"]
fn thirty_two_nodes_bear_what_befalls_some_of_them() {
    let cluster = cluster!(NODES, "--no-shm");
    let parts: [(&str, Scenario); 5] = [
        ("four nodes killed at once", four_are_killed_at_once),
        ("an ssid that is paused", a_paused_ssid_keeps_its_locks),
        ("a node that nobody hears", a_node_that_nobody_hears_loses_its_locks),
        ("a voter whose disk is wiped", a_voter_whose_disk_is_wiped),
        ("a master whose disk is full", a_master_whose_disk_is_full),
    ];
    for (name, part) in parts {
        let (begin, mut watch) = (Instant::now(), ViewWatcher::on(&cluster, OBSERVERS, WAIT_LIMIT));
        println!("{name}:");
        part(&cluster, &mut watch);
        assert_recovered(&cluster, &mut watch);
        println!("{name}: whole again after {:?}", begin.elapsed());
    }
}

#[test]
#[ignore = "long"]
fn a_file_that_133_nodes_wrote_is_whole_after_the_loss_of_one_of_its_servers() {
    let cluster = cluster!(133, "--no-shm", "--ost-mib=256", "--lease=30s", "--failure-timeout=60s");
    let block = "yes $PMI_RANK | head -c 65536";
    let write = "dd of=/ssi/shared bs=64K seek=$PMI_RANK iflag=fullblock conv=notrunc,fsync status=none";
    cluster.ok(1, &format!("touch /ssi/shared && ssirun -ppn 1 sh -c '{block} | {write}'"));
    let layout: serde_json::Value =
        serde_json::from_str(&cluster.ok(1, "ssi fs getstripe --json /ssi/shared")).unwrap();
    let servers: Vec<u32> = serde_json::from_value(layout[0]["nodes"].clone()).unwrap();
    assert_eq!(servers.len(), 8);
    let victim = servers.into_iter().max().unwrap();
    cluster.kill_node(victim);
    cluster.wait_state(1, victim, "DOWN", 3 * WAIT_LIMIT);
    cluster.ok(1, &format!("for PMI_RANK in $(seq 0 132); do {block}; done | cmp - /ssi/shared"));
}

/// Above 32 nodes, new nodes greet no others and lock managers wait for their first use.
#[test]
#[ignore = "long"]
fn nodes_that_never_met_share_pids_loads_and_locks() {
    let cluster = cluster!(40, "--no-shm", "--ost-mib=256", "--lease=30s", "--failure-timeout=60s");
    let links = cluster.ok(30, "ss -Htn state established '( dport = 7100 )' | wc -l");
    assert!(links.parse::<u32>().unwrap() < 30, "{links} connections");
    let unused = cluster.sh(20, "kill -0 $((31 * 16384 - 1))");
    assert!(unused.err.contains("No such process"), "{unused:?}");
    let pid = cluster.ok(30, "setsid onnode 35 sleep 1000 </dev/null &>/dev/null & echo $!");
    let is_found = || cluster.sh(20, &format!("cat /proc/{pid}/comm")).out.trim() == "sleep";
    wait_until("a third node finds the process", WAIT_LIMIT, is_found);
    signal(&cluster.process(30, "ssid"), Signal::KILL);
    wait_until("its origin's next daemon finds it", WAIT_LIMIT, is_found);
    wait_until("all loads are known", WAIT_LIMIT, || {
        let loads: Vec<serde_json::Value> = serde_json::from_str(&cluster.ok(20, "loads --json")).unwrap();
        loads.iter().filter(|load| load["age_ms"].as_u64().is_some_and(|age| age < 3_000)).count() == 40
    });
    assert_eq!(cluster.ok(20, "ssi lock first sh -c 'onnode 25 ssi lock -n first true; echo $?'"), "1");
    cluster.ok(25, "ssi lock first true");
}

/// Four simultaneous node failures make one transition, their locks go to the waiters, and no other node is affected.
fn four_are_killed_at_once(cluster: &Cluster, watch: &mut ViewWatcher) {
    let dying = [29, 30, 31, 32];
    let networks = dying.map(|k| cluster.network(k));
    let name = |k: u32| format!("held by {k}");
    let held = dying.map(|k| holder(cluster, k, &name(k)));
    let mut waiter = LockClient::open(cluster, OBSERVERS[1]);
    let asked = dying.map(|k| waiter.ask(&name(k), Mode::EX, Flags::NONE));
    let pids: Vec<i32> = dying.iter().flat_map(|k| cluster.pids(*k)).collect();
    let down = |view: &View| dying.iter().filter(|k| is(view, **k, NodeState::Down)).count();
    let begin = Instant::now();
    let kill = || signal(&pids, Signal::KILL);
    let took = watch.time("all four are DOWN", WAIT_LIMIT, kill, |view| down(view) == 4);
    println!("all four are DOWN after {took:?}");
    for views in &watch.nodes {
        let counts: BTreeSet<usize> = views.seen.iter().map(|(_, view)| down(view)).collect();
        assert_eq!(counts, BTreeSet::from([0, 4]), "node {}: that is one transition", views.node);
    }
    await_grants(&mut waiter, &asked, begin);
    assert!(watch.troubles().iter().all(|(node, _)| dying.contains(node)), "{:?}", watch.troubles());
    drop(held);
    wait_until("all of them has ended", WAIT_LIMIT, || dying.iter().all(|k| cluster.pids(*k).is_empty()));
    networks.iter().for_each(|network| cluster.start_node(network));
}

/// A STALLED node keeps its locks, and other requests wait.
fn a_paused_ssid_keeps_its_locks(cluster: &Cluster, watch: &mut ViewWatcher) {
    let before = incarnation(watch.nodes[0].last(), 20);
    let (mut program, lkid) = holder(cluster, 20, "paused");
    let ssid = cluster.process(20, "ssid");
    let stop = || signal(&ssid, Signal::STOP);
    let took = watch.time("node 20 is STALLED", WAIT_LIMIT, stop, |view| is(view, 20, NodeState::Stalled));
    println!("STALLED after {took:?}");
    // Even a non-blocking request waits for the stalled node, and then learns that the lock is held.
    let (mut tries, mut waiter) =
        (LockClient::open(cluster, OBSERVERS[2]), LockClient::open(cluster, OBSERVERS[1]));
    let tried = tries.ask("paused", Mode::EX, Flags::NOQUEUE);
    watch.listen(Duration::from_secs(2));
    signal(&ssid, Signal::CONT);
    assert_eq!(tries.end_of(tried).status, status::AGAIN, "it is still held");
    watch.wait("node 20 is UP", WAIT_LIMIT, |view| is(view, 20, NodeState::Up));
    let asked = waiter.ask("paused", Mode::EX, Flags::NONE);
    let begin = Instant::now();
    assert_eq!(program.unlock(lkid).status, status::UNLOCKED);
    await_grants(&mut waiter, &[asked], begin);
    assert_eq!(incarnation(watch.nodes[0].last(), 20), before, "no new life");
    assert!(
        watch.troubles().iter().all(|(node, state)| (*node, state.as_str()) == (20, "STALLED")),
        "{:?}",
        watch.troubles()
    );
}

/// A node that can receive but not send is declared DOWN, loses its locks, and returns as a new incarnation.
fn a_node_that_nobody_hears_loses_its_locks(cluster: &Cluster, watch: &mut ViewWatcher) {
    let before = incarnation(watch.nodes[0].last(), 25);
    let network = cluster.network(25);
    let (mut program, _) = holder(cluster, 25, "unheard");
    let mut waiter = LockClient::open(cluster, OBSERVERS[1]);
    let asked = waiter.ask("unheard", Mode::EX, Flags::NONE);
    let deaf = |on| {
        ["10.77.0.0/25", "10.77.0.128/25"].iter().for_each(|half| cluster.set_deaf(&network, half, on));
    };
    let begin = Instant::now();
    let took = watch.time("node 25 is DOWN", WAIT_LIMIT, || deaf(true), |view| is(view, 25, NodeState::Down));
    println!("DOWN after {took:?}");
    await_grants(&mut waiter, &[asked], begin);
    deaf(false);
    watch.wait("node 25 is UP in a later life", WAIT_LIMIT, |view| {
        is(view, 25, NodeState::Up) && incarnation(view, 25) > before
    });
    assert!(program.is_gone(), "whoever held a lock there is told");
    assert!(watch.troubles().iter().all(|(node, _)| *node == 25), "{:?}", watch.troubles());
}

/// Moves voters onto small disks one by one, until one of them is master.
fn master_on_small_disk(cluster: &Cluster, watch: &mut ViewWatcher) -> u32 {
    let mut small = BTreeSet::new();
    for _ in 0..20 {
        let view = watch.nodes[0].last().clone();
        if small.contains(&view.master) {
            return view.master;
        }
        let fits = |id: u32| id != view.mds && !small.contains(&id) && !OBSERVERS.contains(&id);
        let next = view.nodes.iter().find(|row| row.voter && fits(row.id)).map(|row| row.id);
        match next {
            Some(k) => {
                let network = cluster.network(k);
                let life_before = incarnation(&view, k);
                cluster.onto_small_disk(&network, 8_192, WAIT_LIMIT);
                watch.wait("it is back", WAIT_LIMIT, |view| {
                    incarnation(view, k) > life_before && all_up(view)
                });
                small.insert(k);
            }
            None => {
                let ssid = cluster.process(view.master, "ssid");
                let end = || signal(&ssid, Signal::KILL);
                let other = |now: &View| now.master != view.master && now.master != 0 && all_up(now);
                watch.time("another one is master", WAIT_LIMIT, end, other);
            }
        }
    }
    panic!("no voter on a small disk becomes master");
}

/// Another node becomes master; no incarnation ends, and locks stay held.
fn a_master_whose_disk_is_full(cluster: &Cluster, watch: &mut ViewWatcher) {
    let master = master_on_small_disk(cluster, watch);
    let before = watch.nodes[0].last().clone();
    let (mut program, lkid) = holder(cluster, OBSERVERS[1], "kept");
    let mut waiter = LockClient::open(cluster, OBSERVERS[2]);
    let asked = waiter.ask("kept", Mode::EX, Flags::NONE);
    cluster.fill_disk(master);
    let victim = if master == 15 { 16 } else { 15 };
    // The last page of its log may still have room, so write more than a page of changes first. The next change is one that this
    // master cannot persist.
    let long = format!("for n in $(seq 20); do ssi node describe {victim} n$n=$(printf %0240d $n); done");
    cluster.sh(OBSERVERS[0], &long);
    let paused_supervisor = cluster.unkept(victim);
    let ssid = cluster.process(victim, "ssid");
    let begin = Instant::now();
    let end = || signal(&ssid, Signal::KILL);
    let took = watch.time("it is STALLED", WAIT_LIMIT, end, |view| is(view, victim, NodeState::Stalled));
    drop(paused_supervisor);
    watch.wait("it is UP again", WAIT_LIMIT, |view| is(view, victim, NodeState::Up));
    println!(
        "STALLED after {took:?}, though master {master} has a full disk; master {} now",
        watch.nodes[0].last().master
    );
    assert_ne!(watch.nodes[0].last().master, master, "who cannot write decides nothing");
    assert_eq!(program.unlock(lkid).status, status::UNLOCKED);
    await_grants(&mut waiter, &[asked], begin);
    cluster.make_room(master);
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    assert_eq!(incarnation(watch.nodes[0].last(), master), incarnation(&before, master), "its life goes on");
}

/// The voter rejoins under its name and number, without its locks.
fn a_voter_whose_disk_is_wiped(cluster: &Cluster, watch: &mut ViewWatcher) {
    let view = watch.nodes[0].last().clone();
    let fits = |id: u32| id != view.mds && id != view.master && !OBSERVERS.contains(&id);
    let voter = view.nodes.iter().find(|row| row.voter && fits(row.id)).expect("there are several voters").id;
    let (network, before) = (cluster.network(voter), incarnation(&view, voter));
    let (program, _) = holder(cluster, voter, "wiped");
    let mut waiter = LockClient::open(cluster, OBSERVERS[1]);
    let asked = waiter.ask("wiped", Mode::EX, Flags::NONE);
    let begin = Instant::now();
    watch.time(
        "it is DOWN",
        WAIT_LIMIT,
        || cluster.kill_node(voter),
        |view| is(view, voter, NodeState::Down),
    );
    await_grants(&mut waiter, &[asked], begin);
    drop(program);
    wait_until("all of it has ended", WAIT_LIMIT, || cluster.pids(voter).is_empty());
    cluster.join_without_disk(&network, OBSERVERS[0]);
    watch.wait("it is UP in a later life", WAIT_LIMIT, |view| {
        is(view, voter, NodeState::Up) && incarnation(view, voter) > before
    });
    assert!(watch.troubles().iter().all(|(node, _)| *node == voter), "{:?}", watch.troubles());
}
