//! The daemons are replaced by those of another copy of the binary, one node at a time: no process, waiter or stream notices.

mod host;
mod packages;

use admin::wire::NodeState;
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::views::{ViewWatcher, all_up, is};
use ssi_tests::{Cluster, ssi_binary, wait_until};
use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// The inode of a process's executable.
fn inode(pid: i32) -> u64 {
    std::fs::metadata(format!("/proc/{pid}/exe")).map_or(0, |file| file.ino())
}

/// A remote command that echoes each input line with a counter.
struct RemoteEchoCommand {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    rounds: u32,
}

impl RemoteEchoCommand {
    fn start(cluster: &Cluster, from: u32, to: u32) -> RemoteEchoCommand {
        let script = "i=0; while read -r line; do i=$((i+1)); echo \"$i $line\"; done; exit 7";
        let mut command = cluster.command(from, &["onnode", &to.to_string(), "sh", "-c", script]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        RemoteEchoCommand { child, input, output: BufReader::new(output).lines(), rounds: 0 }
    }

    fn round(&mut self) {
        self.rounds += 1;
        writeln!(self.input, "line").unwrap();
        assert_eq!(
            self.output.next().unwrap().unwrap(),
            format!("{} line", self.rounds),
            "no line is lost or new"
        );
    }

    fn end(self) {
        drop(self.input);
        let mut child = self.child;
        assert_eq!(child.wait().unwrap().code(), Some(7));
    }
}

/// A command of a node that holds a lock of the cluster until its input ends.
fn hold(cluster: &Cluster, node: u32) -> Child {
    let (name, script) = (format!("upgrade {node}"), "echo held; read -r line; true");
    let mut command = cluster.command(node, &["ssi", "lock", &name, "sh", "-c", script]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut said).unwrap();
    assert_eq!(said, "held\n");
    child
}

/// Replaces the binary with a copy, as a package manager does. Returns the new inode.
fn replace(binary: &Path) -> u64 {
    let new = binary.with_extension("new");
    std::fs::copy(ssi_binary(), &new).unwrap();
    std::fs::rename(&new, binary).unwrap();
    std::fs::metadata(binary).unwrap().ino()
}

/// As [`replace`], patched to look like a future release: its lock manager has one more protocol version and, with `forgets`,
/// drops the current one.
fn replace_by_next(binary: &Path, forgets: bool) -> u64 {
    const MARK: &str = "versions of ssi's locks: ";
    let new = binary.with_extension("new");
    std::fs::copy(ssi_binary(), &new).unwrap();
    let found = Command::new("grep").args(["-abo", MARK]).arg(&new).output().unwrap();
    let found = String::from_utf8(found.stdout).unwrap();
    assert_eq!(found.lines().count(), 1, "the versions stand at one place: {found:?}");
    let at = found.split(':').next().unwrap().parse::<u64>().unwrap() + MARK.len() as u64;
    let program = std::fs::OpenOptions::new().read(true).write(true).open(&new).unwrap();
    let mut versions = [0; 2];
    program.read_exact_at(&mut versions, at).unwrap();
    let [oldest, newest] = versions;
    program.write_all_at(&[if forgets { newest + 1 } else { oldest }, newest + 1], at).unwrap();
    drop(program);
    std::fs::rename(&new, binary).unwrap();
    std::fs::metadata(binary).unwrap().ino()
}

/// Kills the daemons of node `k`, and waits until their successors run the inode `new`.
fn upgrade(cluster: &Cluster, watch: &mut ViewWatcher, k: u32, new: u64) {
    let old: Vec<i32> = ["ssid", "ssid-data"].iter().flat_map(|name| cluster.process(k, name)).collect();
    assert_eq!(old.len(), 2);
    let paused_supervisor = cluster.unkept(k);
    let end = || signal(&old, Signal::KILL);
    watch.time("the node is STALLED", WAIT_LIMIT, end, |view| is(view, k, NodeState::Stalled));
    drop(paused_supervisor);
    watch.wait("the node is UP again", WAIT_LIMIT, all_up);
    cluster.wait_state(k, k, "UP", WAIT_LIMIT);
    for name in ["ssid", "ssid-data"] {
        wait_until("the daemon is of the new file", WAIT_LIMIT, || {
            let now = cluster.process(k, name);
            now.iter().all(|pid| !old.contains(pid) && inode(*pid) == new) && !now.is_empty()
        });
    }
}

/// Checks that node `at` cannot take the lock that node `held` holds.
fn is_refused(cluster: &Cluster, held: u32, at: u32) {
    let tried = cluster.on(at, &["ssi", "lock", "-n", &format!("upgrade {held}"), "true"]);
    assert_eq!(tried.code, 1, "node {held} holds its lock, seen from node {at}: {tried:?}");
}

/// Makes the holders release their locks, and checks that other nodes can take them.
fn let_go(cluster: &Cluster, locks: &mut [Child]) {
    for (k, held) in (1..).zip(locks) {
        drop(held.stdin.take());
        assert!(held.wait().unwrap().success());
        let had = cluster.on(k % 3 + 1, &["ssi", "lock", "-w", "60", &format!("upgrade {k}"), "true"]);
        assert_eq!(had.code, 0, "it was let go: {had:?}");
    }
}

#[test]
fn daemons_are_upgraded_one_node_at_a_time_and_nothing_that_runs_notices() {
    if let Some(why) = ssi_tests::cannot_run() {
        println!("{why}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let binary = home.path().join("ssi");
    std::fs::copy(ssi_binary(), &binary).unwrap();
    let cluster = Cluster::start_of(&binary, 3, &[]);
    let incarnations = [1, 2, 3].map(|k| cluster.life(1, k));
    let mut echoes: Vec<RemoteEchoCommand> = [(1, 2), (2, 3), (3, 1)]
        .into_iter()
        .map(|(from, to)| RemoteEchoCommand::start(&cluster, from, to))
        .collect();
    let mut waiter =
        cluster.command(2, &["bash", "-c", "onnode 3 sh -c 'read x < /ssi/go; exit 9' & wait $!; exit $?"]);
    cluster.ok(1, "mkfifo /ssi/go");
    let mut waiter = waiter.spawn().unwrap();
    echoes.iter_mut().for_each(RemoteEchoCommand::round);
    let mut locks = [1, 2, 3].map(|k| hold(&cluster, k));
    let new = replace(&binary);
    for k in 1..=3 {
        let others: Vec<u32> = (1..=3).filter(|other| *other != k).collect();
        let mut watch = ViewWatcher::on(&cluster, others, WAIT_LIMIT);
        let supervisor = cluster.process(k, "ssi-init");
        upgrade(&cluster, &mut watch, k, new);
        assert_eq!(cluster.process(k, "ssi-init"), supervisor, "the supervisor goes on");
        assert_ne!(inode(supervisor[0]), new);
        for (held, at) in [1, 2, 3].into_iter().flat_map(|held| [(held, k), (held, k % 3 + 1)]) {
            is_refused(&cluster, held, at);
        }
        echoes.iter_mut().for_each(RemoteEchoCommand::round);
        watch.check_agreement();
        watch.check_troubles(|node, state| (node, state) == (k, "STALLED"));
    }
    assert_eq!([1, 2, 3].map(|k| cluster.life(1, k)), incarnations, "no node began anew");
    assert_eq!(waiter.try_wait().unwrap(), None);
    let_go(&cluster, &mut locks);
    cluster.ok(3, "echo > /ssi/go");
    assert_eq!(waiter.wait().unwrap().code(), Some(9), "who waited heard the end, and of what");
    echoes.into_iter().for_each(RemoteEchoCommand::end);
    assert_eq!(cluster.ok(1, "onall echo alive | wc -l"), "3");
}

/// The next release still speaks the current protocol, so locks work between the two at every step.
#[test]
#[ignore = "long"]
fn locks_go_on_between_two_releases() {
    upgrade_locks(false, |cluster, k| {
        for at in 1..=3 {
            let new = cluster.on(at, &["ssi", "lock", "-w", "60", &format!("new at {k}"), "true"]);
            assert_eq!(new.code, 0, "node {k} is upgraded, node {at} asks: {new:?}");
        }
    });
}

/// Lock managers with no common version share no locks until the last one is upgraded. No lock is lost or granted twice
/// meanwhile.
#[test]
fn locks_of_releases_that_do_not_understand_each_other_wait() {
    upgrade_locks(true, |cluster, k| {
        if k == 1 {
            let waits = cluster.on(1, &["ssi", "lock", "-w", "4", "upgrade 2", "true"]);
            assert_eq!(waits.code, 1, "{waits:?}");
            assert!(waits.err.contains("another version of ssi"), "{waits:?}");
        }
    });
}

/// Upgrades the nodes in turn while each holds a lock, and calls `at_each` after each step.
fn upgrade_locks(forgets: bool, at_each: impl Fn(&Cluster, u32)) {
    if let Some(why) = ssi_tests::cannot_run() {
        println!("{why}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let binary = home.path().join("ssi");
    std::fs::copy(ssi_binary(), &binary).unwrap();
    let cluster = Cluster::start_of(&binary, 3, &[]);
    let mut locks = [1, 2, 3].map(|k| hold(&cluster, k));
    let new = replace_by_next(&binary, forgets);
    for k in 1..=3 {
        let others: Vec<u32> = (1..=3).filter(|other| *other != k).collect();
        let mut watch = ViewWatcher::on(&cluster, others, WAIT_LIMIT);
        upgrade(&cluster, &mut watch, k, new);
        for (held, at) in [1, 2, 3].into_iter().flat_map(|held| [(held, k), (held, k % 3 + 1)]) {
            is_refused(&cluster, held, at);
        }
        at_each(&cluster, k);
    }
    let_go(&cluster, &mut locks);
    for k in 1..=3 {
        let new = cluster.on(k, &["ssi", "lock", "-w", "60", "of all", "true"]);
        assert_eq!(new.code, 0, "locks are shared again: {new:?}");
    }
}

/// A script that counts eight different real-time signals, which the kernel never merges, until a ninth signal arrives.
const COUNTS: &str = r#"
import os, signal
kinds = [signal.SIGRTMIN + kind for kind in range(1, 10)]
signal.pthread_sigmask(signal.SIG_BLOCK, kinds)
print(os.getpid(), flush=True)
got = dict.fromkeys(kinds, 0)
while not got[kinds[8]]: got[signal.sigwait(kinds)] += 1
print(*got.values(), flush=True)
os._exit(7)
"#;

/// A script that sends the eight signals that `COUNTS` counts, a few hundred a second, until the given file exists; then the ninth.
const SENDS: &str = r#"
import os, signal, sys, time
sent, pid = [0] * 9, int(sys.argv[1])
while not sent[8]:
    kind = 8 if os.path.exists(sys.argv[2]) else sum(sent) % 8
    os.kill(pid, signal.SIGRTMIN + 1 + kind)
    sent[kind] += 1
    time.sleep(0.004)
print(*sent)
"#;

#[test]
#[ignore = "long"]
fn signals_and_waits_go_on_while_another_release_takes_over() {
    if let Some(why) = ssi_tests::cannot_run() {
        println!("{why}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let (binary, over) = (home.path().join("ssi"), home.path().join("over"));
    std::fs::copy(ssi_binary(), &binary).unwrap();
    let cluster = Cluster::start_of(&binary, 3, &[]);
    // One sender runs on the node that has the receiver's shadow (its local stand-in); the other runs on a third node.
    let pairs = [(1, 2, 1), (2, 1, 3)].map(|(waits, runs, sends)| {
        let script = format!("onnode {runs} /usr/bin/python3 -c '{COUNTS}' & wait $!; exit $?");
        let mut counts =
            cluster.command(waits, &["bash", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut counted = BufReader::new(counts.stdout.take().unwrap()).lines();
        let pid = counted.next().unwrap().unwrap();
        let send = ["/usr/bin/python3", "-c", SENDS, &pid, over.to_str().unwrap()];
        let sends = cluster.command(sends, &send).stdout(Stdio::piped()).spawn().unwrap();
        (pid, counts, counted, sends)
    });
    let new = replace_by_next(&binary, false);
    for k in 1..=3 {
        let others: Vec<u32> = (1..=3).filter(|other| *other != k).collect();
        upgrade(&cluster, &mut ViewWatcher::on(&cluster, others, WAIT_LIMIT), k, new);
    }
    std::fs::write(&over, "").unwrap();
    for (pid, mut counts, mut counted, sends) in pairs {
        let sent = String::from_utf8(sends.wait_with_output().unwrap().stdout).unwrap();
        assert_eq!(counted.next().unwrap().unwrap(), sent.trim_end(), "each arrives once at {pid}");
        assert!(!sent.starts_with('0'), "{sent}");
        assert_eq!(counts.wait().unwrap().code(), Some(7));
    }
}
