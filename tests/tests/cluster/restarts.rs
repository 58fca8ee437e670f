//! Calls on remote processes while a control daemon is down: they wait for it, and then give the right result.

use rustix::process::Signal;
use ssi_tests::faults::{PausedSupervisor, signal};
use ssi_tests::{Cluster, cluster, is_long, sleep_for, wait_until};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Longer than a client may be disconnected from its daemon before its tasks are killed.
const GRACE: Duration = Duration::from_secs(7);
/// How long a read of /proc waits for a silent node.
const READS_WAIT: Duration = Duration::from_millis(1_500);

/// Kills the control daemon of node `k`, which is not restarted until the result is dropped.
fn without_daemon(cluster: &Cluster, k: u32) -> PausedSupervisor {
    let paused_supervisor = cluster.unkept(k);
    signal(&cluster.process(k, "ssid"), Signal::KILL);
    wait_until("ssid has ended", WAIT_LIMIT, || cluster.process(k, "ssid").is_empty());
    paused_supervisor
}

/// Starts a script on node 1 in `directory`, where files synchronise it with the test.
fn script(cluster: &Cluster, directory: &Path, script: &str) -> Child {
    let script = format!("cd {}; {script}", directory.display());
    cluster.command(1, &["bash", "-c", &script]).stdout(Stdio::null()).spawn().unwrap()
}

/// Lets the script make its call while the daemon of node `k` is down.
fn call_without_daemon(cluster: &Cluster, directory: &Path, k: u32) {
    let there = |file: &str| directory.join(file).exists();
    wait_until("the script is ready", WAIT_LIMIT, || there("ready"));
    let away = without_daemon(cluster, k);
    std::fs::write(directory.join("go"), "").unwrap();
    wait_until("it calls", WAIT_LIMIT, || there("calls"));
    drop(away);
}

#[test]
fn a_group_over_two_nodes_is_killed_whole() {
    let (cluster, directory) = (cluster!(2), tempfile::tempdir().unwrap());
    let mut shell = script(
        &cluster,
        directory.path(),
        "set -m; onnode 2 sh -c 'touch ready; sleep 1000; :' & until [ -e go ]; do sleep 0.05; done; touch calls; kill %1; wait",
    );
    let running = || cluster.sh(2, "pgrep -fx 'sleep 1000'").out.lines().count();
    wait_until("its member forks on node 2", WAIT_LIMIT, || running() == 1);
    call_without_daemon(&cluster, directory.path(), 1);
    shell.wait().unwrap();
    wait_until("what the member has forked gets the signal as well", WAIT_LIMIT, || running() == 0);
}

#[test]
fn a_parent_on_another_node_gets_the_signal() {
    let (cluster, directory) = (cluster!(2), tempfile::tempdir().unwrap());
    let mut parent = script(
        &cluster,
        directory.path(),
        "trap 'exit 7' USR1
         onnode 2 sh -c 'touch ready; until [ -e go ]; do sleep 0.05; done; touch calls; kill -USR1 $PPID' &
         while :; do sleep 0.05; done",
    );
    call_without_daemon(&cluster, directory.path(), 2);
    wait_until("the parent has ended", WAIT_LIMIT, || parent.try_wait().unwrap().is_some());
    assert_eq!(parent.wait().unwrap().code(), Some(7));
}

#[test]
fn a_process_of_a_node_that_is_stalled_does_not_seem_to_be_gone() {
    let cluster = cluster!(2);
    let pid = cluster.ok(2, "sleep 1000 > /dev/null & echo $!");
    // A pidfd puts a placeholder with the same pid on node 1.
    let watched = cluster.ok(2, "sleep 1000 > /dev/null & echo $!");
    let hold = format!(
        "import os, time; os.pidfd_open({watched}); os.fork() or (os.close(1), os.close(2), time.sleep(1000))"
    );
    cluster.ok(1, &format!("/usr/bin/python3 -c '{hold}'"));
    let away = without_daemon(&cluster, 2);
    let is_killed_waiting = |call: String| {
        let called = cluster.sh(1, &format!("timeout -s KILL 4 sh -c '{call}; :'"));
        assert_eq!(called.code, 137, "{call}: {called:?}");
    };
    std::thread::scope(|scope| {
        for call in [format!("kill -0 {pid}"), format!("env kill -0 -- -{pid}"), format!("renice 1 {pid}")] {
            scope.spawn(|| is_killed_waiting(call));
        }
    });
    let read = cluster.sh(1, &format!("LC_ALL=C cat /proc/{pid}/comm /proc/{watched}/comm"));
    assert_eq!(read.err.matches("Input/output error").count(), 2, "{read:?}");
    // A task's shadow stays visible here while the remote daemon is down.
    let seen = "test -d /proc/$! && test $(ps -o pid= -p $!) = $! && echo there; kill $!";
    drop(away);
    let started = format!(
        "onnode 2 sleep 1000 > /dev/null & until grep -q sleep /proc/$!/comm; do :; done; touch $0; until [ -e $0.go ]; do sleep 0.05; done; {seen}"
    );
    let file = cluster.dir.join("started");
    let file_name = file.to_str().unwrap();
    let look =
        cluster.command(1, &["bash", "-c", &started, file_name]).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it runs", WAIT_LIMIT, || file.exists());
    let away = without_daemon(&cluster, 2);
    std::fs::write(file.with_extension("go"), "").unwrap();
    assert_eq!(look.wait_with_output().unwrap().stdout, b"there\n");
    drop(away);
    cluster.ok(1, &format!("kill -0 {pid} && kill {pid}"));
}

#[test]
fn a_stopped_job_is_not_lost() {
    let cluster = cluster!(2);
    let pid = cluster.ok(1, "onnode 2 sleep 1000 < /dev/null > /dev/null 2>&1 & echo $!");
    let state = |k: u32| cluster.sh(k, &format!("ps -o stat= -p {pid}")).out.chars().next();
    wait_until("it runs", WAIT_LIMIT, || cluster.sh(2, "pgrep -fx 'sleep 1000'").out.trim() == pid);
    cluster.ok(1, &format!("kill -STOP {pid}"));
    let shadow = format!("cut -d' ' -f3 /run/ssi/localproc/{pid}/stat");
    wait_until("its command stops", WAIT_LIMIT, || cluster.ok(1, &shadow).eq_ignore_ascii_case("t"));
    drop(without_daemon(&cluster, 1));
    sleep_for(GRACE);
    wait_until("it is stopped, and there", WAIT_LIMIT, || state(2) == Some('T'));
    cluster.ok(1, &format!("kill -CONT {pid}"));
    wait_until("it goes on", WAIT_LIMIT, || state(2) == Some('S'));
    cluster.ok(1, &format!("kill {pid}"));
    wait_until("it has ended", WAIT_LIMIT, || state(2).is_none());
}

/// Forks a child on node 2 that stops itself twice. Prints its pid and each status that waitpid(2) reports.
const PARENT: &str = r#"$| = 1; $child = fork or exec qw(onnode 2 sh -c), 'kill -STOP $$; sleep 0.2; kill -TSTP $$; exit 7';
    print "$child\n"; printf "%x\n", ${^CHILD_ERROR_NATIVE} while waitpid($child, 2) > 0"#;

/// A stopped job's shadow is stopped too, and so cannot reconnect to the next daemon.
#[test]
fn a_parent_hears_all_of_a_job_that_was_stopped_under_the_last_daemon_and_nothing_twice() {
    let cluster = cluster!(3);
    let send = |k: u32, signal: &str, pid: &str| drop(cluster.ok(k, &format!("kill -{signal} {pid}")));
    for fate in ["goes on here", "goes on there", "is killed there", "loses its node"] {
        let mut parent = cluster.command(1, &["timeout", "150", "perl", "-e", PARENT]);
        let mut parent = parent.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut told = BufReader::new(parent.stdout.take().unwrap()).lines().map(Result::unwrap);
        let pid = told.next().unwrap();
        assert_eq!(told.next().unwrap(), "137f", "stopped by SIGSTOP");
        drop(without_daemon(&cluster, 1));
        cluster.wait_state(1, 1, "UP", WAIT_LIMIT);
        let end = match fate {
            "is killed there" => {
                send(2, "KILL", &pid);
                "9"
            }
            "loses its node" => {
                cluster.kill_node(2);
                "ff00"
            }
            _ => {
                send(if fate == "goes on here" { 1 } else { 2 }, "CONT", &pid);
                assert_eq!(told.next().as_deref(), Some("147f"), "it {fate}, until SIGTSTP");
                send(1, "CONT", &pid);
                "700"
            }
        };
        assert_eq!(told.collect::<Vec<_>>(), [end], "it {fate}");
        parent.wait().unwrap();
    }
}

/// ^Z stops the command of `ssi shell` and then `ssi shell` itself, which therefore cannot reconnect to a restarted daemon.
#[test]
fn a_suspended_client_keeps_its_command() {
    let cluster = cluster!(2);
    for comes_back in [true, false] {
        let script = ["sh", "-c", "kill -STOP $$; exec sleep 1000"];
        let mut client = cluster.command(2, &script).stdout(Stdio::null()).spawn().unwrap();
        let client_state = || std::fs::read_to_string(format!("/proc/{}/stat", client.id())).unwrap();
        wait_until("it is suspended", WAIT_LIMIT, || client_state().contains(") T "));
        (1..=2).for_each(|k| drop(without_daemon(&cluster, k)));
        wait_until("there are other daemons", WAIT_LIMIT, || (1..=2).all(|k| cluster.state(k, k) == "UP"));
        sleep_for(if comes_back { GRACE } else { Duration::ZERO });
        let running = |line: &str| cluster.sh(1, &format!("pgrep -fx '{line}'")).out.lines().count();
        assert_eq!(running("sh -c kill.*"), 1, "it is still there");
        if comes_back {
            signal(&[client.id() as i32], Signal::CONT);
            wait_until("it goes on", WAIT_LIMIT, || running("sleep 1000") == 1);
            cluster.ok(1, "pkill -fx 'sleep 1000'");
            assert_eq!(client.wait().unwrap().signal(), Some(15), "its client is told how it ended");
        } else {
            client.kill().unwrap();
            client.wait().unwrap();
            wait_until("its command ends with it", WAIT_LIMIT, || running("sh -c kill.*") == 0);
        }
    }
}

/// /proc is served by the daemon of the reader's node, which queries the daemon of the process's node.
#[test]
fn nobody_reads_proc_for_ever_while_a_daemon_is_paused() {
    let cluster = cluster!(3);
    let pid = cluster.ok(2, "sleep 1000 > /dev/null & echo $!");
    let look = format!("cd /proc/{pid} && cat comm cmdline environ limits statm | md5sum");
    let whole = cluster.ok(2, &look);
    // The daemon is paused for a while or for good; in the latter case the supervisor replaces it after ten seconds.
    let cases = [(2, false, 6), (1, false, 6), (1, true, 25)];
    for (paused, for_good, limit) in cases.into_iter().take(ssi_tests::scaled(2, 3)) {
        let directory = tempfile::tempdir().unwrap();
        let there = |file: &str| directory.path().join(file).exists();
        let mut reader = script(
            &cluster,
            directory.path(),
            &format!(
                "touch ready; until [ -e go ]; do sleep 0.05; done
                 for file in stat status cmdline environ maps fdinfo/0 task/{pid}/stat; do cat /proc/{pid}/$file > /dev/null 2>&1 & done
                 timeout --foreground -s KILL 0.3 cat /proc/{pid}/io > /dev/null 2>&1; touch calls; wait; touch over"
            ),
        );
        wait_until("the reader is ready", WAIT_LIMIT, || there("ready"));
        let ssid = cluster.process(paused, "ssid");
        signal(&ssid, Signal::STOP);
        std::fs::write(directory.path().join("go"), "").unwrap();
        wait_until("one can be killed", WAIT_LIMIT, || there("calls"));
        if paused == 1 {
            assert!(!there("over"), "nobody else can answer");
            if !for_good {
                signal(&ssid, Signal::CONT);
            }
        }
        wait_until("all have read", Duration::from_secs(limit), || there("over"));
        signal(&ssid, Signal::CONT);
        reader.wait().unwrap();
        wait_until("all is as it was", WAIT_LIMIT, || cluster.sh(1, &look).out.trim() == whole);
    }
    cluster.ok(1, &format!("kill {pid}"));
}

#[test]
fn a_process_is_in_proc_while_the_daemon_of_its_node_is_replaced() {
    let (cluster, directory) = (cluster!(2), tempfile::tempdir().unwrap());
    let there = |file: &str| directory.path().join(file).exists();
    let pid = cluster.ok(2, "sleep 1000 > /dev/null & echo $!");
    let look = format!(
        "touch ready
         until [ -e go ]; do [ -e /proc/{pid}/comm ] && ps -p {pid} && ps -e | grep -w {pid} || touch missed; done > /dev/null
         touch over"
    );
    let mut reader = script(&cluster, directory.path(), &look);
    wait_until("it looks", WAIT_LIMIT, || there("ready"));
    let replace = |_| {
        let began = Instant::now();
        drop(without_daemon(&cluster, 2));
        wait_until("there is another daemon", WAIT_LIMIT, || cluster.sh(1, "onnode 2 true").code == 0);
        began.elapsed()
    };
    let slowest = (0..3).map(replace).max().unwrap();
    std::fs::write(directory.path().join("go"), "").unwrap();
    wait_until("it has looked", WAIT_LIMIT, || there("over"));
    reader.wait().unwrap();
    // A starved daemon may be down for longer than reads are promised to wait.
    let is_excused = !is_long() && slowest > READS_WAIT;
    assert!(
        !there("missed") || is_excused,
        "the process seemed to be gone, though the daemon was back in {slowest:?}"
    );
}

#[test]
fn a_command_waits_for_the_next_daemon() {
    let cluster = cluster!(2);
    for command in [
        "where_pid $$",
        "fastnode",
        "ssi ps",
        "ssi nodes",
        "ssi usage",
        "onall true",
        "onnode 2 where_pid $$",
    ] {
        signal(&cluster.process(1, "ssid"), Signal::KILL);
        cluster.ok(1, command);
    }
}

#[test]
fn what_is_set_of_a_command_that_has_not_begun_is_set_when_it_does() {
    if ssi_tests::skips_under_nice() {
        return;
    }
    let (cluster, directory) = (cluster!(2), tempfile::tempdir().unwrap());
    let ssid = cluster.process(2, "ssid");
    signal(&ssid, Signal::STOP);
    let mut shell = script(
        &cluster,
        directory.path(),
        "onnode 2 sh -c 'until [ -e reniced ]; do sleep 0.05; done; nice' > nice &
         until grep -q 'TracerPid:.[1-9]' /run/ssi/localproc/$!/status; do :; done
         { renice -n 7 -p $!; touch reniced; } & touch calls; wait",
    );
    wait_until("it calls", WAIT_LIMIT, || directory.path().join("calls").exists());
    signal(&ssid, Signal::CONT);
    shell.wait().unwrap();
    assert_eq!(std::fs::read_to_string(directory.path().join("nice")).unwrap(), "7\n");
}
