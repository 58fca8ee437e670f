//! Faults of single nodes: killed and paused daemons, paused nodes, one-way partitions, full and lost disks.
//!
//! The tests assert what users see: the node states, one table per epoch on all nodes, that commands run, and that a node
//! declared DOWN restarts by itself.

use admin::wire::{NodeState, View};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster, is_long, kill, sleep_for, time_limit, wait_until};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);
/// Generous, for a busy machine. Latencies are checked separately.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// Starts a long-running command on node `to` through `onnode` on node `from`, and waits until it runs.
fn long_task(cluster: &Cluster, from: u32, to: u32) -> (Child, BufReader<ChildStdout>) {
    let script = format!("exec onnode {to} sh -c 'echo begun; exec sleep 1000'");
    let mut command = cluster.command(from, &["sh", "-c", &script]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    out.read_line(&mut line).unwrap();
    assert_eq!(line, "begun\n");
    (child, out)
}

fn incarnation(view: &View, k: u32) -> u64 {
    view.nodes.iter().find(|row| row.id == k).map_or(0, |row| row.incarnation)
}

/// Waits until commands run from each of `nodes` to all nodes.
fn works(cluster: &Cluster, nodes: &[u32]) {
    wait_until("commands run everywhere", WAIT_LIMIT, || {
        nodes.iter().all(|k| cluster.sh(*k, "onall true").code == 0)
    });
}

#[test]
fn a_killed_data_daemon_is_stalled_and_files_go_on_where_they_were() {
    let cluster = cluster!(3);
    let mut watch = ViewWatcher::on(&cluster, [1, 3], WAIT_LIMIT);
    let writes = "for i in $(seq 60); do echo $i >> /ssi/log || exit 1; done; wc -l < /ssi/log";
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| cluster.ok(2, writes));
        // Pause the supervisor, or it would restart the daemon before any node noticed.
        let paused_supervisor = cluster.unkept(2);
        let data = cluster.process(2, "ssid-data");
        let end = || signal(&data, Signal::KILL);
        watch.time("node 2 is STALLED", time_limit(SECOND), end, |view| is(view, 2, NodeState::Stalled));
        drop(paused_supervisor);
        writer.join().unwrap()
    });
    assert_eq!(written.trim(), "60");
    watch.wait("node 2 is UP again", WAIT_LIMIT, all_up);
    watch.check_agreement();
    watch.check_troubles(|node, state| (node, state) == (2, "STALLED"));
}

#[test]
fn a_job_that_needs_a_stalled_node_waits_for_it() {
    let cluster = cluster!(3, "--lease=10s", "--failure-timeout=60s");
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    let paused_supervisor = cluster.unkept(2);
    let data = cluster.process(2, "ssid-data");
    let end = || signal(&data, Signal::KILL);
    watch.time("node 2 is STALLED", WAIT_LIMIT, end, |view| is(view, 2, NodeState::Stalled));
    assert_eq!(cluster.ok(1, "cd /; ssirun -hosts node3 hostname"), "node3");
    let jobs = ["-hosts node1,node2,node3", "--nodes 3", "-n 3 -ppn 1"].map(|options| {
        let mut command =
            cluster.command(1, &["sh", "-c", &format!("cd /; ssirun {options} hostname | sort")]);
        let mut job = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = String::new();
        BufReader::new(job.stderr.as_mut().unwrap()).read_line(&mut first).unwrap();
        assert!(first.ends_with("waiting for the STALLED node2\n"), "{options}: {first}");
        job
    });
    drop(paused_supervisor);
    for job in jobs {
        assert_eq!(job.wait_with_output().unwrap().stdout, b"node1\nnode2\nnode3\n");
    }
}

#[test]
fn a_step_waits_for_a_stalled_node_and_a_job_that_can_never_fit_does_not() {
    let cluster = cluster!(2, "--lease=10s", "--failure-timeout=60s");
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    let inside = "hostname; read go; srun hostname 2>&1 </dev/null";
    let line = format!("cd /; exec ssi slurm salloc -Q -N2 sh -c '{inside}'");
    let mut command = cluster.command(1, &["sh", "-c", &line]);
    let mut job = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(job.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "node1");
    let paused_supervisor = cluster.unkept(2);
    let data = cluster.process(2, "ssid-data");
    let end = || signal(&data, Signal::KILL);
    watch.time("node 2 is STALLED", WAIT_LIMIT, end, |view| is(view, 2, NodeState::Stalled));
    for (options, waits) in
        [("--nodes 3", false), ("--dry-run -H node2", false), ("--timeout 1 -H node2", true)]
    {
        let ran = cluster.sh(1, &format!("cd /; ssirun {options} true"));
        assert!(ran.code == 1 && ran.err.contains("waiting") == waits, "{options}: {ran:?}");
    }
    std::io::Write::write_all(job.stdin.as_mut().unwrap(), b"go\n").unwrap();
    assert_eq!(lines.next().unwrap(), "srun: waiting for the STALLED node2");
    drop(paused_supervisor);
    let mut names = Vec::from_iter(lines);
    names.sort();
    assert_eq!(names, ["node1", "node2"]);
    assert!(job.wait().unwrap().success());
}

#[test]
fn commands_wait_for_a_slow_restart_but_not_for_a_stopped_node() {
    let cluster = cluster!(1);
    let running_shell = || {
        let mut shell = cluster.command(1, &["sh", "-c", "echo; exec cat"]);
        let mut shell =
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        BufReader::new(shell.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        shell
    };
    let (shell, mut interrupted) = (running_shell(), running_shell());
    let paused_supervisor = cluster.unkept(1);
    cluster.process(1, "ssid").into_iter().for_each(kill);
    let socket = cluster.node_dir(1).join("run/admin.sock");
    let is_absent = || std::os::unix::net::UnixStream::connect(&socket).is_err();
    wait_until("ssid has ended", WAIT_LIMIT, is_absent);
    let ssi = |words: &[&str]| {
        cluster.ssi_on(1).args(words).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let pid = rustix::process::Pid::from_child(&interrupted);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let mut impatient = ssi(&["lock", "-n", "a", "true"]);
    let mut waiting = [shell, ssi(&["nodes"]), ssi(&["lock", "a", "true"])];
    for child in &mut waiting {
        let line = BufReader::new(child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        assert!(line.contains("waiting for this node's daemon"), "{line}");
    }
    assert_eq!(impatient.wait().unwrap().code(), Some(69));
    assert!(!interrupted.wait().unwrap().success());
    drop(paused_supervisor);
    for child in waiting {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let mut shell = running_shell();
    let _input = shell.stdin.take();
    let daemons = ["ssi-keeper", "ssid"].map(|name| cluster.process(1, name));
    daemons.into_iter().flatten().for_each(kill);
    let output = shell.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("the node is not running"), "{output:?}");
}

#[test]
fn a_killed_keeper_is_seen_by_nobody() {
    let cluster = cluster!(3);
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 3], WAIT_LIMIT);
    let daemons = ["ssi-init", "ssid", "ssid-data"].map(|name| cluster.process(2, name)[0]);
    cluster.process(2, "ssi-keeper").into_iter().for_each(kill);
    watch.listen(2 * SECOND);
    watch.check_troubles(|_, _| false);
    assert!(daemons.iter().all(|pid| Path::new(&format!("/proc/{pid}/exe")).exists()), "its daemons run on");
    assert_eq!(cluster.ok(1, "onnode 2 echo alive"), "alive");
}

#[test]
fn a_paused_ssid_is_stalled_its_processes_live_and_it_is_up_again() {
    let cluster = cluster!(3);
    let mut watch = ViewWatcher::on(&cluster, [1, 3], WAIT_LIMIT);
    let incarnations = watch.nodes[0].last().clone();
    let (mut task, _out) = long_task(&cluster, 3, 2);
    let ssid = cluster.process(2, "ssid");
    let stop = || signal(&ssid, Signal::STOP);
    watch.time("node 2 is STALLED", WAIT_LIMIT, stop, |view| is(view, 2, NodeState::Stalled));
    signal(&ssid, Signal::CONT);
    watch.wait("node 2 is UP again", WAIT_LIMIT, all_up);
    watch.check_agreement();
    watch.check_troubles(|node, state| (node, state) == (2, "STALLED"));
    assert_eq!(incarnation(watch.nodes[0].last(), 2), incarnation(&incarnations, 2), "no new life");
    assert_eq!(task.try_wait().unwrap(), None, "the task goes on");
    task.kill().unwrap();
    task.wait().unwrap();
}

#[test]
fn a_supervisor_that_hangs_for_good_is_the_end_of_its_life_and_the_keeper_begins_another() {
    let cluster = cluster!(3);
    let mut watch = ViewWatcher::on(&cluster, [1, 3], WAIT_LIMIT);
    let before = incarnation(watch.nodes[0].last(), 2);
    let supervisor = cluster.process(2, "ssi-init");
    let stop = || signal(&supervisor, Signal::STOP);
    watch.time("node 2 is STALLED first", WAIT_LIMIT, stop, |view| is(view, 2, NodeState::Stalled));
    watch.wait("node 2 is UP in a later life, and nobody has continued the old one", WAIT_LIMIT, |view| {
        is(view, 2, NodeState::Up) && incarnation(view, 2) > before
    });
    watch.check_agreement();
    watch.check_troubles(|node, _| node == 2);
    works(&cluster, &[1, 2, 3]);
}

#[test]
fn a_node_that_is_paused_as_a_whole_is_down_and_finds_that_its_life_has_ended() {
    let cluster = cluster!(3, "--no-shm", QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, [1, 2], WAIT_LIMIT);
    let before = incarnation(watch.nodes[0].last(), 3);
    let (mut task, _out) = long_task(&cluster, 1, 3);
    let all = cluster.pids(3);
    let took = watch.time(
        "node 3 is DOWN",
        WAIT_LIMIT,
        || signal(&all, Signal::STOP),
        |view| is(view, 3, NodeState::Down),
    );
    println!("DOWN after {took:?}");
    assert!(took < time_limit(SECOND), "{took:?}");
    let ended = task.wait().unwrap();
    assert!(!ended.success(), "whoever waits for a process of a node that is DOWN hears of its end");
    assert_eq!(cluster.ok(1, "onnode 2 echo alive"), "alive");
    let old: Vec<(i32, String)> =
        cluster.processes(3).into_iter().filter(|(_, name)| name != "ssi-keeper").collect();
    signal(&all, Signal::CONT);
    watch.wait("node 3 is UP in a later life", WAIT_LIMIT, |view| {
        is(view, 3, NodeState::Up) && incarnation(view, 3) > before
    });
    // A surviving process of the old incarnation could share its pid with a process of the new one.
    wait_until("every process of the former life is gone", WAIT_LIMIT, || {
        let now = cluster.pids(3);
        old.iter().all(|(pid, _)| !now.contains(pid))
    });
    watch.check_agreement();
    works(&cluster, &[1, 2, 3]);
}

#[test]
fn a_node_that_nobody_hears_is_down_though_it_hears_all_and_returns_in_a_later_life() {
    let cluster = cluster!(3, "--no-shm", QUICK_DETECTION);
    let mut watch = ViewWatcher::on(&cluster, [1, 2], WAIT_LIMIT);
    let before = incarnation(watch.nodes[0].last(), 3);
    let network = cluster.network(3);
    let cut = || {
        ["10.77.0.0/25", "10.77.0.128/25"].iter().for_each(|half| cluster.set_deaf(&network, half, true));
    };
    let took = watch.time("node 3 is DOWN", WAIT_LIMIT, cut, |view| is(view, 3, NodeState::Down));
    println!("DOWN after {took:?}");
    assert!(took < time_limit(SECOND + SECOND / 5), "two runs of ip(8) are in it: {took:?}");
    assert_eq!(cluster.ok(1, "onnode 2 echo alive"), "alive");
    for half in ["10.77.0.0/25", "10.77.0.128/25"] {
        cluster.set_deaf(&network, half, false);
    }
    watch.wait("node 3 is UP in a later life", WAIT_LIMIT, |view| {
        is(view, 3, NodeState::Up) && incarnation(view, 3) > before
    });
    watch.check_agreement();
    works(&cluster, &[1, 2, 3]);
}

/// A node that cannot reach the master is still reachable through the other nodes.
#[test]
#[ignore = "long"]
fn a_one_way_cut_between_the_master_and_another_harms_nobody() {
    let cluster = cluster!(4, "--no-shm");
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 3, 4], WAIT_LIMIT);
    let master = watch.nodes[0].last().master;
    let silent = 1 + master % 4;
    let (network, to) = (cluster.network(silent), format!("10.77.0.{master}/32"));
    cluster.set_deaf(&network, &to, true);
    // Keep running commands for longer than it takes to declare a silent node DOWN.
    let until = Instant::now() + 4 * SECOND;
    while Instant::now() < until {
        assert_eq!(cluster.ok(silent, &format!("onnode {master} echo there")), "there");
        assert_eq!(cluster.ok(master, &format!("onnode {silent} echo there")), "there");
        sleep_for(SECOND / 10);
    }
    cluster.set_deaf(&network, &to, false);
    works(&cluster, &[1, 2, 3, 4]);
    watch.check_agreement();
    watch.check_troubles(|_, state| state == "STALLED");
}

#[test]
fn a_voter_whose_disk_is_full_ends_nobodys_processes_and_heals_when_there_is_room() {
    // One node has a full disk and one is stalled. The other three are a majority, whether three nodes vote or all five.
    let cluster = cluster!(5);
    let (network, before) = (cluster.network(3), cluster.life(1, 3));
    cluster.onto_small_disk(&network, 4_096, WAIT_LIMIT);
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 5], WAIT_LIMIT);
    watch.wait("node 3 is back", WAIT_LIMIT, |view| all_up(view) && incarnation(view, 3) > before);
    works(&cluster, &[1, 3]);
    let (mut task, _out) = long_task(&cluster, 3, 3);
    let incarnations = watch.nodes[0].last().clone();
    cluster.fill_disk(3);
    // Cause transitions that node 3 cannot persist.
    let paused_supervisor = cluster.unkept(4);
    let ssid = cluster.process(4, "ssid");
    let end = || signal(&ssid, Signal::KILL);
    watch.time("node 4 is STALLED", time_limit(SECOND), end, |view| is(view, 4, NodeState::Stalled));
    drop(paused_supervisor);
    watch.wait("node 4 is UP again, whatever node 3 can do", WAIT_LIMIT, |view| is(view, 4, NodeState::Up));
    assert_eq!(cluster.ok(1, "onnode 4 echo alive"), "alive");
    cluster.make_room(3);
    watch.wait("all are UP", WAIT_LIMIT, all_up);
    assert_eq!(task.try_wait().unwrap(), None, "the task on node 3 goes on");
    assert_eq!(incarnation(watch.nodes[0].last(), 3), incarnation(&incarnations, 3), "its life goes on");
    task.kill().unwrap();
    task.wait().unwrap();
    watch.check_agreement();
    works(&cluster, &[1, 2, 3, 4, 5]);
}

#[test]
fn a_voter_that_lost_its_disk_joins_again_under_its_name_and_number() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let network = cluster.network(3);
    let mut watch = ViewWatcher::on(&cluster, [1, 2], WAIT_LIMIT);
    let before = incarnation(watch.nodes[0].last(), 3);
    watch.time("node 3 is DOWN", WAIT_LIMIT, || cluster.kill_node(3), |view| is(view, 3, NodeState::Down));
    wait_until("all of it has ended", WAIT_LIMIT, || cluster.pids(3).is_empty());
    cluster.join_without_disk(&network, 1);
    watch.wait("node 3 is UP in a later life", WAIT_LIMIT, |view| {
        is(view, 3, NodeState::Up) && incarnation(view, 3) > before
    });
    works(&cluster, &[1, 2, 3]);
    // Node 3's vote counts again: with another node stalled there is still a majority.
    watch.nodes.retain(|views| views.node == 1);
    let paused_supervisor = cluster.unkept(2);
    let ssid = cluster.process(2, "ssid");
    let end = || signal(&ssid, Signal::KILL);
    watch.time("node 2 is STALLED", time_limit(SECOND), end, |view| is(view, 2, NodeState::Stalled));
    drop(paused_supervisor);
    watch.wait("node 2 is UP again", WAIT_LIMIT, all_up);
    watch.check_agreement();
}

/// Cuts or restores the link between two nodes, by giving each a wrong MAC address for the other.
fn set_cut(cluster: &Cluster, (one, other): (u32, u32), cut: bool) {
    for (k, other) in [(one, other), (other, one)] {
        let change = match cut {
            true => format!("replace 10.77.0.{other} lladdr 02:00:00:00:00:fe nud permanent dev eth0"),
            false => format!("del 10.77.0.{other} dev eth0"),
        };
        cluster.inside_ok(Some(&cluster.network(k)), &format!("ip neigh {change}"));
    }
}

#[test]
fn a_link_that_is_cut_is_gone_round_by_commands_signals_and_files() {
    let cluster = cluster!(3, "--no-shm");
    let (mut task, mut out) = long_task(&cluster, 2, 3);
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 3], WAIT_LIMIT);
    cluster.ok(1, "echo before > /ssi/file");
    let master = watch.nodes[0].last().master;
    let (second, third) = (1 + master % 3, 1 + (master + 1) % 3);
    for link in [(second, third), (master, second)] {
        set_cut(&cluster, link, true);
        for (k, other) in [link, (link.1, link.0)] {
            assert_eq!(cluster.ok(k, &format!("echo there | onnode {other} cat")), "there");
            assert_eq!(cluster.ok(k, "ps -e | grep -c sleep"), "1");
            let line = format!("{k} to {other}");
            cluster.ok(k, &format!("echo {line} >> /ssi/file"));
            assert_eq!(cluster.ok(other, "tail -n 1 /ssi/file"), line);
        }
        set_cut(&cluster, link, false);
    }
    set_cut(&cluster, (2, 3), true);
    signal(&[task.id().cast_signed()], Signal::TERM);
    assert_eq!(out.read_line(&mut String::new()).unwrap(), 0, "its output ends with it");
    task.wait().unwrap();
    wait_until("the task is gone", WAIT_LIMIT, || cluster.ok(3, "ps -e | grep -c sleep || true") == "0");
    watch.check_agreement();
    watch.check_troubles(|_, _| false);
}

/// The master relays between the two ends of a cut link. Its `ssid` is killed, so one of the two becomes master.
#[test]
fn what_goes_round_arrives_whole_though_who_passes_it_on_is_restarted() {
    let cluster = cluster!(3, "--no-shm");
    let mut watch = ViewWatcher::on(&cluster, [1, 2, 3], WAIT_LIMIT);
    let by = watch.nodes[0].last().master;
    let (here, there) = (1 + by % 3, 1 + (by + 1) % 3);
    set_cut(&cluster, (here, there), true);
    let slowly = "for i in $(seq 40); do head -c 300000 /dev/zero; sleep 0.03; done";
    let (out, back) = (cluster.node_dir(here).join("out"), cluster.node_dir(here).join("back"));
    let commands = [
        format!("onnode {there} sh -c '{slowly}' > {}", out.display()),
        format!("({slowly}) | onnode {there} cat > {}", back.display()),
    ];
    let bytes = |file: &Path| std::fs::metadata(file).map_or(0, |file| file.len());
    std::thread::scope(|scope| {
        let running = commands.each_ref().map(|command| scope.spawn(|| cluster.ok(here, command)));
        wait_until("a part has arrived", WAIT_LIMIT, || bytes(&out).min(bytes(&back)) > 3_000_000);
        watch.check_troubles(|_, _| false);
        signal(&cluster.process(by, "ssid"), Signal::KILL);
        running.into_iter().for_each(|one| drop(one.join().unwrap()));
    });
    assert_eq!((bytes(&out), bytes(&back)), (12_000_000, 12_000_000));
    watch.listen(Duration::from_millis(20));
    watch.check_agreement();
    watch.nodes.retain(|views| views.node != by);
    watch.wait("all nodes are UP while the link is still cut", WAIT_LIMIT, all_up);
    // A master at one end of the cut has no link to the other until the relay is back, which happens once.
    let master = watch.nodes[0].last().master;
    for end in [here, there].into_iter().filter(|_| is_long()) {
        let states = watch.nodes[0].states_of(end);
        let was_cut_off = ![by, end].contains(&master) && states == ["UP", "STALLED", "UP"];
        assert!(states == ["UP"] || was_cut_off, "node {end} under master {master}: {states:?}");
    }
    watch.check_troubles(|node, state| state == "STALLED" && (node == by || master != by && node != master));
}
