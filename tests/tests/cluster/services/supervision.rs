//! A service on its node: restarts, checks, forking daemons, limits, and the loss of daemons.

use super::{LIMIT, await_state, host_file, lines, pid, refused, show};
use ssi_tests::{Cluster, cluster, has_cgroups, kill, time_limit, wait_until};
use std::time::Duration;

fn count(cluster: &Cluster, command: &str) -> String {
    cluster.sh(1, &format!("pgrep -cxf '{command}'")).out.trim().to_owned()
}

#[test]
fn a_service_is_added_moved_stopped_and_removed() {
    if ssi_tests::skips_under_nice() {
        return;
    }
    let cluster = cluster!(3);
    assert_eq!(cluster.ok(2, "ssi service list --json"), "[]");
    assert!((1..=3).all(|node| !cluster.node_dir(node).join("records").exists()), "unused, it has no files");
    let script = r#"'echo "$HOSTNAME $PWD $WORD $SSI_SERVICE $(nice)" "$0"; exec sleep 7001' '$(x); y'"#;
    let added =
        cluster.ok(2, &format!("ssi service add web --directory /ssi --env 'WORD=a b' -- bash -c {script}"));
    assert_eq!(added, "web is running on node1");
    assert!(cluster.ok(3, "ssi service logs web").contains("\nnode1 /ssi a b web 0 $(x); y"));
    assert_eq!(cluster.ok(3, "pgrep -xf 'sleep 7001'"), pid(&cluster, "web").to_string());
    refused(&cluster, &format!("migrate {} 2", pid(&cluster, "web")), "pinned");
    refused(
        &cluster,
        &format!("migrate --unpin {0}; migrate {0} 2", pid(&cluster, "web")),
        "belongs to a service",
    );

    assert_eq!(cluster.ok(1, "ssi service move web node3"), "web is running on node3");
    let moved = pid(&cluster, "web");
    assert_eq!(cluster.ok(1, "ssi service restart web"), "web is running on node3");
    assert!(pid(&cluster, "web") != moved && count(&cluster, "sleep 7001") == "1");
    assert!(cluster.ok(1, "ssi service stop web").starts_with("web is stopped: stopped by command"));
    assert_eq!(count(&cluster, "sleep 7001"), "0");
    assert!(cluster.ok(1, "ssi service logs web -n 1").ends_with("ssi: stopped"));
    assert_eq!(cluster.ok(1, "ssi service start web"), "web is running on node3");
    assert!(cluster.ok(2, "ssi service list").contains("web   running  1/1    node3"));
    assert!(cluster.ok(2, "ssi service show web").contains("directory       /ssi"));

    cluster.ok(1, "ssi service remove web");
    assert_eq!(
        (count(&cluster, "sleep 7001"), cluster.ok(2, "ssi service list --json")),
        ("0".into(), "[]".into())
    );
    wait_until("no runner, socket or log is left", LIMIT, || {
        let files = |node| cluster.node_dir(node).join("run/services").read_dir().map_or(0, Iterator::count);
        (1..=3).all(|node| files(node) == 0 && cluster.process(node, "ssi-service").is_empty())
    });
    assert_eq!(cluster.ok(3, "ls /run/ssi/services"), "");
}

#[test]
fn a_killed_process_runs_again_at_once() {
    let cluster = cluster!(1);
    let starts = host_file(&cluster, "starts");
    cluster
        .ok(1, &format!("ssi service add a -- bash -c 'echo $EPOCHREALTIME >> {starts}; exec sleep 7002'"));
    let killed: f64 =
        cluster.ok(1, &format!("echo $EPOCHREALTIME; kill -9 {}", pid(&cluster, "a"))).parse().unwrap();
    wait_until("it has started again", LIMIT, || lines(&starts).len() == 2);
    let took = Duration::from_secs_f64(lines(&starts)[1].parse::<f64>().unwrap() - killed);
    println!("restarted after {took:?}");
    assert!(took < time_limit(Duration::from_millis(200)));
    wait_until("the restart is reported", LIMIT, || show(&cluster, 1, "a")["instances"][0]["restarts"] == 1);
    assert_eq!(show(&cluster, 1, "a")["instances"][0]["message"], "it was killed by signal 9");
}

#[test]
fn a_daemon_that_forks_is_followed_and_leaves_nothing() {
    let cluster = cluster!(1);
    cluster.ok(1, "ssi service add d --stop-timeout 1 -- setsid -f sh -c \"trap '' TERM; setsid sleep 7004 & exec sleep 7003\"");
    let daemon = || cluster.sh(1, "pgrep -xf 'sleep 7003'").out.trim().to_owned();
    wait_until("the daemon is the main process", LIMIT, || daemon() == pid(&cluster, "d").to_string());
    let first = daemon();
    cluster.ok(1, &format!("kill -9 {first}"));
    wait_until("there is one new daemon with one worker", LIMIT, || {
        let now = daemon();
        now != first && now == pid(&cluster, "d").to_string() && count(&cluster, "sleep 7004") == "1"
    });
    cluster.ok(1, "ssi service stop d");
    assert_eq!(count(&cluster, "sleep 700[34]"), "0");
    assert!(cluster.ok(1, "ssi service logs d").contains("killing it"));
}

#[test]
fn a_service_outlives_the_daemons_and_is_not_doubled_by_the_loss_of_its_runner() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi service add a --nodes 2 -- sleep 7005");
    let first = pid(&cluster, "a");
    for node in 1..=3 {
        let old = cluster.process(node, "ssid");
        old.iter().copied().for_each(kill);
        wait_until("ssid is back", LIMIT, || {
            cluster.process(node, "ssid") != old && cluster.state(node, node) == "UP"
        });
    }
    await_state(&cluster, 2, "a", "running", &[2]);
    assert_eq!(cluster.ok(1, "pgrep -xf 'sleep 7005'"), first.to_string());
    cluster.process(2, "ssi-service").into_iter().for_each(kill);
    wait_until("another process runs", LIMIT, || ![0, first].contains(&pid(&cluster, "a")));
    assert_eq!(cluster.ok(1, "pgrep -xf 'sleep 7005'"), pid(&cluster, "a").to_string());
    cluster.ok(1, "ssi service stop a");
    assert_eq!(count(&cluster, "sleep 7005"), "0");
}

#[test]
fn a_service_stops_although_its_runner_hangs() {
    let cluster = cluster!(1);
    cluster.ok(1, "ssi service add a --stop-timeout 100ms -- sleep 7015");
    ssi_tests::faults::signal(&cluster.process(1, "ssi-service"), rustix::process::Signal::STOP);
    cluster.ok(1, "ssi service stop a");
    assert_eq!(count(&cluster, "sleep 7015"), "0");
}

#[test]
fn a_service_leaves_a_node_on_which_no_runner_can_start() {
    let cluster = cluster!(2);
    cluster.ok(1, "echo not a directory > /run/ssi/services");
    cluster.ok(1, "ssi service add a --no-wait --nodes 1,2 -- sleep 7016");
    await_state(&cluster, 1, "a", "running", &[2]);
}

#[test]
fn a_check_decides_when_a_service_is_ready_and_when_it_is_restarted() {
    let cluster = cluster!(1);
    let flag = host_file(&cluster, "healthy");
    cluster.ok(
        1,
        &format!(
            "ssi service add db --no-wait --check 'test -e {flag}' --check-interval 500ms -- sleep 7006"
        ),
    );
    cluster.ok(1, "ssi service add web --no-wait --after db -- sleep 7007");
    wait_until("db says why it is not ready", LIMIT, || {
        show(&cluster, 1, "db")["reason"] == "not yet ready on node1: its check exited with code 1"
    });
    assert_eq!(
        await_state(&cluster, 1, "web", "starting", &[])["reason"],
        "it comes after db, which is not running"
    );
    std::fs::write(&flag, "").unwrap();
    await_state(&cluster, 1, "web", "running", &[1]);
    let first = pid(&cluster, "db");
    std::fs::remove_file(&flag).unwrap();
    wait_until("db is restarted", LIMIT, || ![0, first].contains(&pid(&cluster, "db")));
    assert!(show(&cluster, 1, "db")["instances"][0]["message"].as_str().unwrap().starts_with("its check"));
}

#[test]
fn a_service_that_keeps_failing_backs_off_and_tries_the_other_nodes() {
    let cluster = cluster!(2);
    let starts = host_file(&cluster, "starts");
    let script = format!(
        "echo $HOSTNAME $EPOCHREALTIME >> {starts}; [ $HOSTNAME = node2 ] && exec sleep 7008; exit 3"
    );
    cluster.ok(1, &format!("ssi service add a --no-wait --nodes 1,2 -- bash -c '{script}'"));
    await_state(&cluster, 1, "a", "running", &[2]);
    let times: Vec<f64> =
        lines(&starts).iter().filter_map(|line| line.strip_prefix("node1 ")?.parse().ok()).collect();
    assert!(times.len() >= 5 && times[4] - times[3] >= 0.4, "{times:?}");

    cluster.ok(1, "ssi service add b --no-wait --nodes 1 -- false");
    wait_until("b has failed often", LIMIT, || {
        show(&cluster, 1, "b")["instances"][0]["restarts"].as_u64() >= Some(5)
    });
    refused(&cluster, "ssi service start b", "b is failing: on node1: it exited with code 1");
    assert!(cluster.sh(1, "ssi doctor").out.contains("FAILED   services    b is failing"));
}

#[test]
fn limits_apply_to_a_service() {
    if !has_cgroups(&["memory", "pids"]) {
        return println!("skipped: no control groups");
    }
    let cluster = cluster!(1);
    cluster.ok(1, "ssi service add hog --no-wait --memory 50M -- python3 -c 'import time; x = b\"x\" * (500 << 20); time.sleep(999)'");
    let script = "import os, time\nn = 0\ntry:\n  while n < 20: os.fork() or time.sleep(999); n += 1\nexcept OSError: pass\nprint(\"children\", n, flush=True); time.sleep(999)";
    cluster.ok(1, &format!("ssi service add forks --processes 4 -- python3 -c '{script}'"));
    wait_until("forks stop at the limit", LIMIT, || {
        cluster.ok(1, "ssi service logs forks").contains("children 3")
    });
    wait_until("the hog is killed", LIMIT, || {
        show(&cluster, 1, "hog")["instances"][0]["message"]
            == "it was killed by signal 9, probably for exceeding --memory"
    });
}

#[test]
fn a_services_processes_stay_on_its_node_and_end_with_it() {
    let cluster = cluster!(2);
    let file = host_file(&cluster, "results");
    let script = format!(
        "for far in \"onnode 1\" \"ssirun -H node1 -n 1\"; do $far true 2>&1 | grep -cm1 \"of a service\"; done > {file}; \
         fastnode >> {file}; onall setsid -f sh -c \"exec sleep 7020 >&- 2>&-\"; exec sleep 7021"
    );
    cluster.ok(1, &format!("ssi service add a --nodes 2 -- sh -c '{script}'"));
    for action in ["restart", "remove"] {
        wait_until("the script is through", LIMIT, || count(&cluster, "sleep 7021") == "1");
        assert_eq!(lines(&file), ["1", "1", "2"]);
        assert_eq!(count(&cluster, "sleep 7020"), "1");
        cluster.ok(1, &format!("ssi service {action} a"));
    }
    assert_eq!(count(&cluster, "sleep 702[01]"), "0");
}

#[test]
fn a_checks_children_neither_pile_up_nor_become_the_main_process() {
    let cluster = cluster!(1);
    let file = host_file(&cluster, "checks");
    let check = format!("--check 'setsid -f sleep 7022; echo >> {file}' --check-interval 300ms");
    cluster
        .ok(1, &format!("ssi service add a {check} -- sh -c 'until rm {file}.end 2>&-; do sleep 0.1; done'"));
    wait_until("it has been checked often", LIMIT, || lines(&file).len() >= 4);
    assert!(count(&cluster, "sleep 7022").parse::<u32>().unwrap() <= 2);
    std::fs::write(format!("{file}.end"), "").unwrap();
    wait_until("its exit is noticed", LIMIT, || {
        show(&cluster, 1, "a")["instances"][0]["message"] == "it exited with code 0"
    });
}
