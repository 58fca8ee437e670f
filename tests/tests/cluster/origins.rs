//! Processes and their origin node, which allocated their pid: what happens when that node dies and returns, and that no pid is
//! ever in use twice.

use ssi_tests::{Cluster, cluster, scaled, wait_until};
use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::time::Duration;

/// On a busy machine everything may be slow.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// A process on node `k` that probes `pid` with `kill -0` until that fails.
fn prober(cluster: &Cluster, k: u32, pid: &str) -> Child {
    let script = format!("exec 3<> <(:); while kill -0 {pid}; do {}; done", scaled("read -t 0.01 -u 3", ":"));
    let mut command = cluster.command(k, &["bash", "-c", &script]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn a_detached_process_outlives_the_node_of_its_number_which_never_gives_that_out_again() {
    // Node 4 allocates the pids, node 2 runs the processes, node 1 tracks node 4's pids while that node is down, and node 3 only queries.
    let cluster = cluster!(4, "--pid-region", "512");
    let network = cluster.network(4);
    let start = |command: &str| cluster.ok(4, &format!("{command} < /dev/null > /dev/null 2>&1 & echo $!"));
    let pid = start("nohup onnode 2 sleep 1000");
    let others =
        ["setsid onnode 2 sleep 1000", "onnode 2 nohup sleep 1000", "onnode 2 setsid sleep 1000"].map(start);
    let attached = start("onnode 2 sleep 1000");
    let runs = |asked: u32, pid: &str| cluster.sh(asked, &format!("where_pid {pid}")).out == "2\n";
    let all = [&pid, &others[0], &others[1], &others[2], &attached];
    wait_until("all run on node 2", WAIT_LIMIT, || all.iter().all(|pid| runs(3, pid)));
    wait_until("nohup and setsid have become sleep", WAIT_LIMIT, || {
        others[1..].iter().all(|pid| cluster.ok(3, &format!("ps -o comm= -p {pid}")) == "sleep")
    });
    let mut askers = [1, 2, 3].map(|k| prober(&cluster, k, &pid));

    cluster.kill_node(4);
    cluster.wait_state(3, 4, "DOWN", WAIT_LIMIT);
    wait_until("what was not detached has ended", WAIT_LIMIT, || !runs(3, &attached));
    for pid in [&pid, &others[0], &others[1], &others[2]] {
        assert!([1, 2, 3].iter().all(|k| runs(*k, pid)), "{pid} lives on");
        assert_eq!(cluster.ok(3, &format!("kill -0 {pid} && ps -o comm= -p {pid}")), "sleep");
    }

    cluster.start_node(&network);
    wait_until("node 4 is back", WAIT_LIMIT, || {
        cluster.state(1, 4) == "UP" && cluster.sh(4, "true").code == 0
    });
    assert!(runs(4, &pid), "node 4 knows again where its numbers are");
    let forks = || cluster.ok(4, "for i in $(seq 800); do (echo $BASHPID); done");
    let given = forks();
    assert!(given.lines().any(|line| line > pid.as_str()) && given.lines().count() == 800);
    assert!(
        given.lines().all(|line| line != pid && !others.iter().any(|other| line == other)),
        "{pid}: {given}"
    );
    assert_eq!(cluster.ok(4, &format!("ps -e -o pid=,comm= | grep -w {pid}")).trim(), format!("{pid} sleep"));
    for asker in &mut askers {
        assert_eq!(asker.try_wait().unwrap(), None, "there was no moment in which it seemed not to exist");
    }

    // On the process's own node, kill(2) is not even intercepted.
    cluster.ok(4, &format!("kill {pid} {}", others.join(" ")));
    for asker in &mut askers {
        asker.wait().unwrap();
    }
    wait_until("its number is free again", WAIT_LIMIT, || forks().lines().any(|line| line == pid));
}

#[test]
fn the_number_of_a_group_is_not_given_out_while_it_has_members_elsewhere() {
    let cluster = cluster!(2, "--pid-region", "512");
    // The group's leader exits at once, and so does the shell, which leads the session.
    let group = "set -m; onnode 2 sh -c 'sleep 1000 < /dev/null > /dev/null 2>&1 &' & wait; echo $!";
    let group = cluster.ok(1, group);
    let member = cluster.ok(2, "ps -e -o pid=,pgid=,sid=,args= | grep 'sleep 1000$' | grep -v grep");
    let ids: Vec<&str> = member.split_ascii_whitespace().take(3).collect();
    assert_eq!(ids[1], group, "{member}");
    let kept = |id: &str| {
        cluster.ok(1, "cat /run/ssi/localproc/[0-9]*/stat | cut -d' ' -f5").lines().any(|of| of == id)
    };
    wait_until("both numbers are kept", WAIT_LIMIT, || ids[1..].iter().all(|id| kept(id)));
    let forks = || cluster.ok(1, "for i in $(seq 800); do (echo $BASHPID); done");
    let given = forks();
    assert!(given.lines().all(|line| !ids.contains(&line)), "{ids:?}: {given}");
    assert_eq!(cluster.sh(1, &format!("kill -0 {group}")).code, 1, "no process has it");
    cluster.ok(1, &format!("kill -- -{group}"));
    let incarnations = || cluster.sh(2, &format!("kill -0 {}", ids[0])).code == 0;
    wait_until("the member gets what its group is sent", WAIT_LIMIT, || !incarnations());
    wait_until("the number is free again", WAIT_LIMIT, || forks().lines().any(|line| line == group));
}

/// zsh's `wait PID` probes the pid that it has just reaped, and hangs if a process seems to have it.
#[test]
fn a_reaped_leader_stays_gone_although_its_group_is_reserved() {
    const PROBE: &str = r#"
import os, signal, subprocess, sys, time
leader = ["onnode", "2", "sh", "-c", "sleep 1000 < /dev/null > /dev/null 2>&1 & echo; cat"]
job = subprocess.Popen(leader, stdin=subprocess.PIPE, stdout=subprocess.PIPE, preexec_fn=os.setpgrp)
job.stdout.readline()
if sys.argv[1] == "old":
    with open("/run/ssi/localproc/sys/kernel/ns_last_pid", "w") as cursor:
        cursor.write(str(job.pid - 100))
until, found = time.monotonic() + 0.9, 0
job.communicate()
while time.monotonic() < until:
    try:
        os.kill(job.pid, 0)
        found += time.monotonic() < until
    except ProcessLookupError:
        pass
os.killpg(job.pid, signal.SIGKILL)
print(found)
"#;
    let cluster = cluster!(2);
    // The kernel has come round to an old pid again, and would allocate it soon.
    for age in ["new", "old"] {
        let probed = cluster.on(1, &["python3", "-c", PROBE, age]);
        assert_eq!(probed.out, "0\n", "{age}: {}", probed.err);
    }
}

/// Parses each process's output: its pid, and two times in microseconds between which it was alive.
fn lifetimes(said: &str) -> impl Iterator<Item = (u32, u64, u64)> + '_ {
    let number = |word: &str| word.replace(['.', ','], "").parse::<u64>().unwrap();
    said.lines().filter(|line| !line.starts_with("started")).map(move |line| {
        let words: Vec<u64> = line.split(' ').map(number).collect();
        (u32::try_from(words[0]).unwrap(), words[1], words[2])
    })
}

/// Every node forks more processes than its pid region holds, while remote tasks that use pids of those regions are killed.
#[test]
#[ignore = "long"]
fn in_a_storm_of_forks_no_number_is_out_twice_and_no_signal_hits_another_process() {
    const NODE_LOCAL: u32 = 512;
    let cluster = cluster!(3, "--pid-region", "512");
    // Each round uses more than 80 pids, so a region wraps around after seven.
    let rounds = 200;
    let storm = |k: u32| {
        let other = k % 3 + 1;
        let script = format!(
            "life() {{ local born=$EPOCHREALTIME; sleep 0.0$((RANDOM % 9)); echo $BASHPID $born $EPOCHREALTIME; }}
             n=0
             for round in $(seq {rounds}); do
                 onnode {other} sleep 1000 > /dev/null 2>&1 & victim=$!
                 for i in $(seq 40); do life & n=$((n + 1)); done
                 kill $victim
                 wait
             done
             echo started $n"
        );
        cluster.ok(k, &script)
    };
    let said: Vec<String> = std::thread::scope(|scope| {
        let storms: Vec<_> = (1..=3).map(|k| scope.spawn(move || storm(k))).collect();
        storms.into_iter().map(|storm| storm.join().unwrap()).collect()
    });
    let mut by_pid: BTreeMap<u32, Vec<(u64, u64)>> = BTreeMap::new();
    for said in &said {
        let started = said.lines().find_map(|line| line.strip_prefix("started ")).unwrap();
        assert_eq!(lifetimes(said).count().to_string(), started, "every one of them has come to its own end");
        for (pid, born, last) in lifetimes(said).filter(|(pid, ..)| *pid >= NODE_LOCAL) {
            by_pid.entry(pid).or_default().push((born, last));
        }
    }
    let again = by_pid.values().filter(|incarnations| incarnations.len() > 1).count();
    println!("{} numbers, {again} of them given out again", by_pid.len());
    assert!(again > 0, "the storm was too short to tell");
    for (pid, incarnations) in &mut by_pid {
        incarnations.sort_unstable();
        assert!(
            incarnations.windows(2).all(|two| two[0].1 <= two[1].0),
            "{pid} was out twice: {incarnations:?}"
        );
    }
}
