//! `ssi node join`, `start` and `stop` as an operator types them, and their failure cases.

use serde_json::Value;
use ssi_tests::{Cluster, CommandOutput, cluster, quoted, run, ssi_binary};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(20);

fn ssi(cluster: &Cluster, k: u32, line: &str) -> CommandOutput {
    let mut ssi = cluster.ssi_on(k);
    ssi.args(line.split(' '));
    run(ssi)
}

/// The daemons have another working directory than `ssi node start`, so a relative --dir must be made absolute. A removed node
/// must exit instead of restarting forever.
#[test]
fn a_machine_joins_from_a_relative_directory_and_is_told_when_it_was_removed() {
    let cluster = cluster!(1);
    let second = cluster.plug_in(2);
    let token: Value = serde_json::from_str(&ssi(&cluster, 1, "addnode --json").out).unwrap();
    let (binary, place) = (quoted(ssi_binary()), cluster.dir.display());
    let joined = cluster.inside_ok(
        Some(&second),
        &format!(
            "cd {place} && {binary} --dir node2 node join --token {} --address 10.77.0.2 --name two",
            token["token"].as_str().unwrap()
        ),
    );
    assert!(joined.contains(&format!("ssi node start --dir {place}/node2")), "{joined}");
    let start = format!("cd {place} && exec {binary} --dir node2 node start");
    let mut command = cluster.inside(Some(&second));
    let mut node = command.args(["sh", "-c", &start]).spawn().unwrap();
    cluster.wait_state(1, 2, "UP", WAIT_LIMIT);
    cluster.inside_ok(Some(&second), &format!("cd {place} && {binary} --dir node2 node stop"));
    assert!(node.wait().unwrap().success());
    cluster.wait_state(1, 2, "DOWN", WAIT_LIMIT);
    let removed = ssi(&cluster, 1, "rmnode two");
    assert_eq!(removed.code, 0, "{}", removed.err);

    let again = cluster.inside_sh(Some(&second), &start);
    assert_eq!(again.code, 1, "{}{}", again.out, again.err);
    assert!(again.err.contains("node 2 (two) was removed from cluster"), "{}", again.err);
    // Past transitions keep the name that the node had then.
    let told: Value = serde_json::from_str(&ssi(&cluster, 1, "transitions --json -n 100").out).unwrap();
    let steps = told.as_array().unwrap();
    assert!(steps.iter().filter(|step| step["node"] == 2).all(|step| step["name"] == "two"), "{told}");
    assert!(ssi(&cluster, 1, "transitions -n 100").out.contains("  two "), "{told}");
}

#[test]
fn a_daemon_that_dies_again_and_again_is_told_where_the_operator_looks() {
    if let Some(why) = ssi_tests::cannot_run() {
        println!("{why}");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("node");
    let alone = if rustix::process::geteuid().is_root() { "-n" } else { "-Urn" };
    let ssi = |words: &str| {
        let script =
            format!("ip link set lo up && exec {} --dir {} {words}", quoted(ssi_binary()), state.display());
        let mut command = Command::new("unshare");
        command.args([alone, "sh", "-c", &script]);
        command
    };
    let init = run(ssi("cluster init --address 127.0.0.1"));
    assert_eq!(init.code, 0, "{}", init.err);
    assert!(init.out.contains("ssi addnode --dir"), "{}", init.out);
    // With an unreadable Raft log, ssid exits at every start.
    let log = state.join("clms");
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::write(&log, "not a directory").unwrap();
    let mut node = ssi("node start").stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(node.stderr.take().unwrap()).lines().map_while(Result::ok);
    let told = said.find(|line| line.contains("ssid has exited 3 times"));
    let last = said.next();
    // Stop the supervisor cleanly, so that its node view ends too.
    let keeper = rustix::process::Pid::from_child(&node);
    rustix::process::kill_process(keeper, rustix::process::Signal::TERM).unwrap();
    node.wait().unwrap();
    assert!(told.is_some_and(|line| line.contains("ssid.log")));
    assert!(last.is_some_and(|line| line.contains("clms")), "the log's last line says what it is about");
}

#[test]
fn a_list_for_a_full_disk_is_an_error_and_no_panic() {
    let cluster = cluster!(1);
    for line in ["nodes", "nodes --json", "transitions", "cluster", "loads", "locks"] {
        let ran = cluster.sh(1, &format!("ssi {line} > /dev/full"));
        let told = ran.code == 1 && ran.err.contains("write the output: No space left");
        assert!(told, "{line}: {} {}", ran.code, ran.err);
    }
    // A closed pipe ends `--follow` even if no further transition happens.
    assert_eq!(cluster.ok(1, "timeout 100 ssi transitions --follow | head -1 | cut -c1-6"), "NUMBER");
    let ended =
        cluster.ok(1, "timeout 100 ssi transitions --follow | head -1 >/dev/null; echo ${PIPESTATUS[0]}");
    assert!(ended == "0" || ended == "141", "by itself, or by SIGPIPE at the next line: {ended}");
}

/// The supervisor keeps restarting the daemon, so `ssi node stop` must signal the supervisor itself.
#[test]
fn a_node_whose_daemon_fails_at_each_start_can_be_stopped() {
    let cluster = cluster!(1);
    let second = cluster.plug_in(2);
    let token: Value = serde_json::from_str(&ssi(&cluster, 1, "addnode --json").out).unwrap();
    let node = format!("{} --dir {}/node2 node", quoted(ssi_binary()), cluster.dir.display());
    let (token, address) = (token["token"].as_str().unwrap(), "--address 10.77.0.2");
    cluster.inside_ok(Some(&second), &format!("{node} join --token {token} {address}"));
    cluster.inside_ok(Some(&second), &format!("rm {}/node2/table", cluster.dir.display()));
    let mut keeper = cluster.inside(Some(&second));
    let mut keeper = keeper.args(["sh", "-c", &format!("exec {node} start")]).spawn().unwrap();
    let log = cluster.node_dir(2).join("ssid.log");
    let complains = || std::fs::read_to_string(&log).is_ok_and(|log| log.lines().count() > 3);
    ssi_tests::wait_until("its daemon fails", WAIT_LIMIT, complains);
    cluster.inside_ok(Some(&second), &format!("{node} stop"));
    assert!(keeper.wait().unwrap().success());
}

/// A stopping node kills its processes before it leaves, because other nodes then get their locks.
#[test]
fn nothing_of_a_node_that_is_stopped_runs_on_when_others_have_its_locks() {
    let cluster = cluster!(3);
    let place = tempfile::tempdir().unwrap();
    let beats = place.path().join("beats");
    let write = format!("while :; do echo $EPOCHREALTIME; sleep 0.001; done > {}", beats.display());
    let mut holder = cluster.command(3, &["ssi", "lock", "x", "bash", "-c", &write]).spawn().unwrap();
    let written = || std::fs::metadata(&beats).map_or(0, |file| file.len());
    ssi_tests::wait_until("it has written two lines", WAIT_LIMIT, || written() > 40);
    let mut next = cluster.command(1, &["ssi", "lock", "x", "bash", "-c", "echo $EPOCHREALTIME"]);
    let next = next.stdout(Stdio::piped()).spawn().unwrap();
    let stopped = ssi(&cluster, 3, "node stop");
    assert_eq!(stopped.code, 0, "{}", stopped.err);
    let had = String::from_utf8(next.wait_with_output().unwrap().stdout).unwrap();
    let beats = std::fs::read_to_string(&beats).unwrap();
    // The last line may be incomplete.
    let last = beats.lines().rev().nth(1).unwrap();
    assert!(last < had.trim(), "it was still written when the lock was given on: {last}, {had}");
    holder.wait().unwrap();
}
