//! Programs keep their locks across a restart of their node's daemon.

use super::{BackgroundCommand, WAIT_LIMIT, compiled, is_there, libraries, locks, wait_row};
use dlm::client::status;
use dlm::{Flags, Mode};
use ssi_tests::lock_client::LockClient;
use ssi_tests::{Cluster, cluster, kill, time_limit, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

/// Ends `ssid` on a node, and waits until the next one serves.
fn restart(cluster: &Cluster, node: u32) {
    let old = cluster.process(node, "ssid");
    assert_eq!(old.len(), 1);
    kill(old[0]);
    wait_until("the daemon is there again", WAIT_LIMIT, || {
        let now = cluster.process(node, "ssid");
        now.len() == 1 && now != old && LockClient::try_open(cluster, node).is_some()
    });
}

/// A C program that holds a lock until it reads a line.
struct LockHolder {
    _running: BackgroundCommand,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl LockHolder {
    fn start(cluster: &Cluster, node: u32, lock: &str, value: &str) -> Option<LockHolder> {
        let lib = libraries(cluster)?;
        let (lib, program) = (format!("LD_LIBRARY_PATH={}", lib.display()), compiled(cluster, "holder"));
        let mut command = cluster.command(node, &["env", &lib, program.to_str().unwrap(), lock, value]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut running = BackgroundCommand(command.spawn().unwrap());
        let (input, output) = (running.0.stdin.take().unwrap(), running.0.stdout.take().unwrap());
        let mut holder = LockHolder { _running: running, input, output: BufReader::new(output) };
        assert_eq!(holder.line(), "held\n");
        Some(holder)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line
    }

    fn let_go(&mut self) {
        self.input.write_all(b"\n").unwrap();
        assert_eq!(self.line(), "unlocked\n");
    }
}

#[test]
fn programs_hold_their_locks_over_the_end_of_their_daemon() {
    let cluster = cluster!(3);
    let Some(mut c) = LockHolder::start(&cluster, 2, "c", "written in EX") else { return };
    let command = "ssi lock s bash -c 'echo held; read < <(tail -f /dev/null)'";
    let shell = BackgroundCommand::start(&cluster, 2, command);
    wait_row(&cluster, 1, "s", 2, "granted");
    assert_eq!(cluster.on(2, &["ssi", "lock", "left"]).code, 0);
    let incarnation = cluster.life(1, 2);
    let mut one = LockClient::open(&cluster, 1);
    let asked = ["c", "s", "left"].map(|name| one.ask(name, Mode::EX, Flags::VALBLK));
    wait_row(&cluster, 3, "left", 1, "waiting");
    for _ in 0..2 {
        restart(&cluster, 2);
        let began = Instant::now();
        let mut three = LockClient::open(&cluster, 3);
        for name in ["c", "s", "left"] {
            assert_eq!(three.lock(name, Mode::PR, Flags::NOQUEUE).status, status::AGAIN, "{name} is held");
        }
        println!("all was known again {:?} after the daemon", began.elapsed());
        assert!(asked.iter().all(|tag| one.waits(*tag)), "nobody else has been granted anything");
        let rows = locks(&cluster, 1);
        assert!(is_there(&rows, "c", 2, "granted") && is_there(&rows, "s", 2, "granted"), "{rows:?}");
        assert!(is_there(&rows, "left", 2, "orphan"), "{rows:?}");
    }
    c.let_go();
    let had = one.end_of(asked[0]);
    assert_eq!((had.status, had.flags), (status::OK, 0));
    assert_eq!(&had.value[..14], b"written in EX\0", "what its writer knows is the value");
    // Killing the holder's command releases its lock.
    let pid =
        locks(&cluster, 1).iter().find(|row| row["name"] == "s" && row["node"] == 2).unwrap()["pid"].clone();
    cluster.ok(2, &format!("for p in $(pgrep -P {pid}); do kill -KILL $p; done"));
    assert_eq!(one.end_of(asked[1]).status, status::OK);
    drop(shell);
    assert_eq!(cluster.on(2, &["ssi", "lock", "-u", "left"]).code, 0);
    assert_eq!(one.end_of(asked[2]).status, status::OK);
    assert_eq!(cluster.life(1, 2), incarnation, "the node lives on");
}

/// On a full disk the lock manager cannot record a lock for recovery. After a restart it would then grant the lock to others while the
/// command kept running.
#[test]
fn a_lock_that_a_restart_would_lose_is_refused_and_one_that_is_lost_is_said_to_be() {
    let cluster = cluster!(3);
    let network = cluster.network(3);
    cluster.onto_small_disk(&network, 4_096, WAIT_LIMIT);
    wait_until("node 3 is back", WAIT_LIMIT, || cluster.on(3, &["ssi", "lock", "left"]).code == 0);
    // The node has just started, and may still replace a file of its own and so free a block.
    wait_until("a lock is refused", WAIT_LIMIT, || {
        cluster.fill_disk(3);
        let ran = cluster.on(3, &["ssi", "lock", "x", "echo", "runs"]);
        let refused = ran.code == 71 && ran.err.contains("check the free space") && ran.out.is_empty();
        assert!(refused || (ran.code == 0 && ran.out == "runs\n"), "{ran:?}");
        refused
    });
    assert_eq!(cluster.on(3, &["ssi", "lock", "-u", "left"]).code, 0, "to drop one needs no room");
    cluster.make_room(3);
    assert_eq!(cluster.on(3, &["ssi", "lock", "x", "true"]).code, 0);
    // A stopped holder does not reconnect within the grace period.
    let mut command = BackgroundCommand::start(&cluster, 2, "ssi lock y bash -c 'read go; exit 3'; exit $?");
    wait_row(&cluster, 1, "y", 2, "granted");
    let holder = cluster.ok(2, "pgrep -f '^ssi lock y'");
    cluster.ok(2, &format!("kill -STOP {holder}"));
    restart(&cluster, 2);
    let mut other = LockClient::open(&cluster, 1);
    assert_eq!(other.lock("y", Mode::EX, Flags::NONE).status, status::OK);
    cluster.ok(2, &format!("kill -CONT {holder}"));
    command.go();
    let ran = command.end();
    assert!(ran.code == 74 && ran.err.contains("the lock was lost"), "{ran:?}");
}

#[test]
fn who_has_died_with_the_daemon_loses_its_locks_after_the_grace_time() {
    let cluster = cluster!(3);
    let Some(c) = LockHolder::start(&cluster, 2, "c", "lost") else { return };
    let mut one = LockClient::open(&cluster, 1);
    // A surviving NL lock keeps the resource, and so its value block's status.
    assert_eq!(one.lock("c", Mode::NL, Flags::NONE).status, status::OK);
    let asked = one.ask("c", Mode::PR, Flags::VALBLK);
    let pid =
        locks(&cluster, 1).iter().find(|row| row["name"] == "c" && row["node"] == 2).unwrap()["pid"].clone();
    let daemon = cluster.process(2, "ssid");
    let begun = Instant::now();
    kill(daemon[0]);
    cluster.ok(1, &format!("kill -KILL {pid}"));
    let had = one.end_of(asked);
    println!("given on after {:?}", begun.elapsed());
    assert_eq!(had.status, status::OK);
    assert_ne!(had.flags & status::VALUE_NOT_VALID, 0, "its writer has died");
    assert!(begun.elapsed() < time_limit(Duration::from_secs(15)), "{:?}", begun.elapsed());
    drop(c);
}

#[test]
fn a_lockspace_in_which_nobody_is_outlives_a_daemon_for_the_other_nodes_too() {
    // The restarted daemon has no lease at first, since it is one voter of three.
    let cluster = cluster!(3);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: two users are needed, and a view of an ordinary user has one");
        return;
    }
    drop(LockClient::make(&cluster, 1, "films", 0o666));
    restart(&cluster, 1);
    // This user may use the lockspace but not create it.
    let nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let lock = [&nobody[..], &["ssi", "lock", "--space", "films", "-n", "a", "true"]].concat();
    wait_until("node 2 knows it", WAIT_LIMIT, || cluster.on(2, &lock).code == 0);
}

/// A cron job, for example, may run `ssi lock` while the lock manager restarts for an upgrade.
#[test]
fn a_command_that_begins_while_the_lock_manager_is_away_waits_for_the_next_one() {
    let cluster = cluster!(1);
    let paused_supervisor = cluster.unkept(1);
    cluster.process(1, "ssid").into_iter().for_each(kill);
    wait_until("ssid has ended", WAIT_LIMIT, || cluster.process(1, "ssid").is_empty());
    let mut lock = cluster.ssi_on(1);
    let mut early = lock.args(["lock", "early", "true"]).spawn().unwrap();
    assert!(early.try_wait().unwrap().is_none());
    drop(paused_supervisor);
    assert!(early.wait().unwrap().success());
}
