//! Cluster-wide locks on real nodes, with holders, waiters and daemons that die.

mod dlm_tool;
mod lease_loss;
mod restarts;
mod stuck;
mod unavailable;

use dlm::client::status;
use dlm::{Flags, Mode};
use ssi_tests::lock_client::LockClient;
use ssi_tests::{Cluster, CommandOutput, cluster, kill, run, time_limit, wait_until};
use std::io::Write as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// Generous, for a busy machine. Latencies are checked separately.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// A command on a node, killed with the test.
struct BackgroundCommand(Child);

impl BackgroundCommand {
    fn start(cluster: &Cluster, node: u32, script: &str) -> BackgroundCommand {
        let mut command = cluster.command(node, &["bash", "-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        BackgroundCommand(command.spawn().unwrap())
    }

    /// Sends the line that the script waits for with `read`.
    fn go(&mut self) {
        self.0.stdin.as_mut().unwrap().write_all(b"go\n").unwrap();
    }

    fn end(mut self) -> CommandOutput {
        let output = std::mem::replace(&mut self.0, std::process::Command::new("true").spawn().unwrap());
        CommandOutput::of(&output.wait_with_output().unwrap())
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The rows of `ssi locks --json` on a node.
fn locks(cluster: &Cluster, node: u32) -> Vec<serde_json::Value> {
    let ran = cluster.on(node, &["ssi", "locks", "--json"]);
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap_or_default();
    rows.as_array().cloned().unwrap_or_default()
}

fn is_there(rows: &[serde_json::Value], name: &str, node: u32, state: &str) -> bool {
    rows.iter().any(|row| row["name"] == name && row["node"] == node && row["state"] == state)
}

#[track_caller]
fn wait_row(cluster: &Cluster, asked: u32, name: &str, node: u32, state: &str) {
    let what = format!("node {asked} sees {name} {state} by node {node}");
    wait_until(&what, WAIT_LIMIT, || is_there(&locks(cluster, asked), name, node, state));
}

#[test]
fn a_lock_holds_on_all_nodes() {
    let cluster = cluster!(3);
    let holder =
        BackgroundCommand::start(&cluster, 1, "ssi lock a bash -c 'echo held; read < <(tail -f /dev/null)'");
    wait_row(&cluster, 3, "a", 1, "granted");
    // A non-blocking request, and one with a timeout.
    assert_eq!(cluster.on(2, &["ssi", "lock", "-n", "a", "true"]).code, 1);
    assert_eq!(cluster.on(3, &["ssi", "lock", "-w", "0.2", "-E", "75", "a", "true"]).code, 75);
    // Other names are not affected.
    assert_eq!(cluster.on(2, &["ssi", "lock", "-n", "b", "true"]).code, 0);
    let waiter = BackgroundCommand::start(&cluster, 2, "ssi lock a echo mine");
    wait_row(&cluster, 3, "a", 2, "waiting");
    assert!(is_there(&locks(&cluster, 2), "a", 1, "granted"), "both are in every list");
    // The holder's process and its command are killed, from another node.
    let pid = locks(&cluster, 2).iter().find(|row| row["node"] == 1).unwrap()["pid"].clone();
    cluster.ok(3, &format!("kill -KILL {pid}; for p in $(pgrep -P {pid}); do kill -KILL $p; done; true"));
    let pids = cluster.ok(1, "pgrep -f 'echo held' || true");
    pids.lines().for_each(|pid| drop(cluster.sh(1, &format!("kill -KILL {pid}"))));
    let ran = waiter.end();
    assert_eq!((ran.code, ran.out.as_str()), (0, "mine\n"), "{}", ran.err);
    drop(holder);
}

#[test]
fn readers_of_all_nodes_share_and_a_writer_is_alone() {
    let cluster = cluster!(3);
    let mut readers: Vec<LockClient> = (1..=3).map(|node| LockClient::open(&cluster, node)).collect();
    for reader in &mut readers {
        assert_eq!(reader.lock("shared", Mode::PR, Flags::NOQUEUE).status, status::OK);
    }
    let mut writer = LockClient::open(&cluster, 2);
    assert_eq!(writer.lock("shared", Mode::EX, Flags::NOQUEUE).status, status::AGAIN);
    let asked = writer.ask("shared", Mode::EX, Flags::NONE);
    // Each reader gets a blocking notification.
    let lkids: Vec<u32> = readers.iter_mut().map(LockClient::blocking).collect();
    for (reader, lkid) in readers.iter_mut().zip(lkids) {
        assert_eq!(reader.unlock(lkid).status, status::UNLOCKED);
    }
    let had = writer.end_of(asked);
    assert_eq!(had.status, status::OK);
    assert_eq!(readers[0].lock("shared", Mode::PR, Flags::NOQUEUE).status, status::AGAIN);
    let first = readers[2].ask("shared", Mode::PR, Flags::NONE);
    assert_eq!(writer.unlock(had.lkid).status, status::UNLOCKED);
    assert_eq!(readers[2].end_of(first).status, status::OK);
}

#[test]
fn what_a_writer_leaves_behind_is_read_on_other_nodes_or_said_to_be_lost() {
    let cluster = cluster!(3);
    let (mut one, mut two) = (LockClient::open(&cluster, 1), LockClient::open(&cluster, 2));
    let written = one.lock("value", Mode::EX, Flags::VALBLK);
    assert_eq!((written.status, written.flags), (status::OK, 0));
    assert_eq!(one.convert(written.lkid, Mode::NL, b"what node 1 wrote").status, status::OK);
    let read = two.lock("value", Mode::PR, Flags::VALBLK);
    assert_eq!(&read.value[..17], b"what node 1 wrote");
    assert!(read.token > written.token, "tokens grow over nodes: {} {}", read.token, written.token);
    assert_eq!(two.unlock(read.lkid).status, status::UNLOCKED);
    // A third node's writer dies with the lock.
    let mut three = LockClient::open(&cluster, 3);
    assert_eq!(three.lock("value", Mode::EX, Flags::VALBLK).status, status::OK);
    let asked = two.ask("value", Mode::PR, Flags::VALBLK);
    drop(three);
    let read = two.end_of(asked);
    assert_eq!(read.status, status::OK);
    assert_ne!(read.flags & status::VALUE_NOT_VALID, 0, "a writer died");
}

#[test]
fn the_locks_of_a_node_that_is_killed_are_given_on_and_those_that_it_mastered_stay() {
    let cluster = cluster!(3);
    // Node 3 is the first to lock these resources, so it is their master.
    let mut dead = LockClient::open(&cluster, 3);
    let names: Vec<String> = (0..8).map(|n| format!("held {n}")).collect();
    for name in &names {
        assert_eq!(dead.lock(name, Mode::EX, Flags::VALBLK).status, status::OK);
    }
    assert_eq!(dead.lock("shared", Mode::PR, Flags::NONE).status, status::OK);
    // Locks of other nodes, on resources whose master will die.
    let (mut one, mut two) = (LockClient::open(&cluster, 1), LockClient::open(&cluster, 2));
    let kept = one.lock("shared", Mode::PR, Flags::NONE);
    assert_eq!(kept.status, status::OK);
    // A surviving NL lock keeps the first resource, and so its value block's status.
    assert_eq!(one.lock(&names[0], Mode::NL, Flags::NONE).status, status::OK);
    let waiting: Vec<u64> = names.iter().map(|name| two.ask(name, Mode::EX, Flags::VALBLK)).collect();
    wait_row(&cluster, 1, "held 7", 2, "waiting");
    cluster.kill_node(3);
    let killed = Instant::now();
    for (name, tag) in names.iter().zip(waiting) {
        let had = two.end_of(tag);
        assert_eq!(had.status, status::OK);
        let is_said = had.flags & status::VALUE_NOT_VALID != 0;
        assert!(is_said || *name != names[0], "its writer died");
    }
    let took = killed.elapsed();
    println!("given on after {took:?}");
    assert!(took < time_limit(Duration::from_secs(5)), "{took:?}");
    assert_eq!(two.lock("shared", Mode::EX, Flags::NOQUEUE).status, status::AGAIN, "node 1 still has it");
    assert_eq!(one.unlock(kept.lkid).status, status::UNLOCKED);
    assert_eq!(two.lock("shared", Mode::EX, Flags::NONE).status, status::OK);
    assert!(locks(&cluster, 1).iter().all(|row| row["node"] != 3), "the dead hold nothing");
}

#[test]
fn a_lock_manager_that_is_killed_tells_its_programs_and_the_others_get_what_they_had() {
    let cluster = cluster!(3);
    let mut lost = LockClient::open(&cluster, 2);
    assert_eq!(lost.lock("x", Mode::EX, Flags::NONE).status, status::OK);
    let mut other = LockClient::open(&cluster, 1);
    let stays = other.lock("y", Mode::EX, Flags::NONE);
    let asked = other.ask("x", Mode::EX, Flags::NONE);
    wait_row(&cluster, 3, "x", 1, "waiting");
    let incarnation = cluster.life(1, 2);
    let ssid = cluster.process(2, "ssid");
    assert_eq!(ssid.len(), 1);
    kill(ssid[0]);
    // The killed daemon's clients learn that their locks are lost. Waiters get them once the new daemon is in the membership view.
    assert!(lost.is_gone());
    assert_eq!(other.end_of(asked).status, status::OK);
    let came = || LockClient::try_open(&cluster, 2).is_some();
    wait_until("node 2 serves again", WAIT_LIMIT, came);
    let mut again = LockClient::open(&cluster, 2);
    assert_eq!(again.lock("y", Mode::EX, Flags::NOQUEUE).status, status::AGAIN, "what others hold is held");
    assert_eq!(other.unlock(stays.lkid).status, status::UNLOCKED);
    assert_eq!(again.lock("y", Mode::EX, Flags::NONE).status, status::OK);
    assert_eq!(cluster.life(1, 2), incarnation, "the node lives on");
}

#[test]
fn two_commands_on_two_nodes_that_wait_in_a_circle_are_named() {
    let cluster = cluster!(3);
    let cycles = || {
        let ran = cluster.on(3, &["ssi", "locks", "--deadlocks", "--json"]);
        let cycles: serde_json::Value = serde_json::from_str(&ran.out).unwrap_or_default();
        (ran.code, cycles.as_array().cloned().unwrap_or_default())
    };
    let [mut one, mut two] = [(1, "a", "b"), (2, "b", "a")].map(|(node, has, wants)| {
        let inner = format!("read go; ssi lock --ignore-deadlock {wants} echo {wants}");
        let running = BackgroundCommand::start(&cluster, node, &format!("ssi lock {has} bash -c '{inner}'"));
        wait_row(&cluster, 3, has, node, "granted");
        running
    });
    assert_eq!(cycles(), (0, Vec::new()));
    one.go();
    wait_row(&cluster, 3, "b", 1, "waiting");
    assert_eq!(cycles(), (0, Vec::new()));
    two.go();
    wait_row(&cluster, 3, "a", 2, "waiting");
    // The last request may not be queued at its master yet.
    wait_until("the circle is seen", WAIT_LIMIT, || cycles().0 == 1);
    let (_, found) = cycles();
    assert_eq!(found.len(), 1, "{found:?}");
    let waits = found[0].as_array().unwrap();
    for (waits_on, has_on, lock) in [(1, 2, "b"), (2, 1, "a")] {
        let is_it = |wait: &&serde_json::Value| wait["waiter"]["node"] == waits_on;
        let wait = waits.iter().find(is_it).unwrap();
        let (waiter, blocker) = (&wait["waiter"], &wait["blocker"]);
        assert_eq!((&waiter["name"], &waiter["wanted"]), (&lock.into(), &"EX".into()));
        assert_eq!((&blocker["node"], &blocker["granted"]), (&has_on.into(), &"EX".into()));
        for row in [waiter, blocker] {
            let (pid, node) = (row["pid"].as_u64().unwrap(), row["node"].as_u64().unwrap());
            assert_eq!(cluster.ok(3, &format!("ps -o comm= {pid}")), "ssi");
            assert!(cluster.ok(3, &format!("where_pid {pid}")).contains(&node.to_string()), "{row}");
        }
    }
    let told = cluster.on(1, &["ssi", "locks", "--deadlocks"]);
    assert_eq!(told.code, 1);
    assert_eq!(told.out.lines().count(), 3, "{}", told.out);
    assert!(told.out.starts_with("cycle "), "{}", told.out);
    assert!(told.out.contains("on node 1 waits for ssi:b in EX"), "{}", told.out);
    // Killing one waiter unblocks the other.
    let gives_up = waits.iter().find(|wait| wait["waiter"]["node"] == 2).unwrap();
    cluster.ok(1, &format!("kill {}", gives_up["waiter"]["pid"]));
    let ran = one.end();
    assert_eq!((ran.code, ran.out.as_str()), (0, "b\n"), "{}", ran.err);
    assert_eq!(two.end().out, "");
    assert_eq!(cycles(), (0, Vec::new()));
}

#[test]
fn who_may_use_a_lockspace_is_said_once_for_all_nodes() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: two users are needed, and a view of an ordinary user has one");
        return;
    }
    // Root holds the locks on node 1, and other users try from node 2.
    let mut own = LockClient::make(&cluster, 1, "own", 0o600);
    let mut groups = LockClient::make(&cluster, 1, "groups", 0o660);
    for program in [&mut own, &mut groups] {
        assert_eq!(program.lock("a", Mode::EX, Flags::NONE).status, status::OK);
    }
    let asks = |uid: u32, gid: u32, space: &str, name: &str| {
        let (uid, gid) = (format!("--reuid={uid}"), format!("--regid={gid}"));
        let lock = ["ssi", "lock", "--space", space, "-n", "-E", "7", name, "true"];
        let command: Vec<&str> = ["setpriv", &uid, &gid, "--clear-groups"].into_iter().chain(lock).collect();
        cluster.on(2, &command)
    };
    for (uid, gid, space) in [(65_534, 65_534, "own"), (65_534, 0, "own"), (65_534, 65_534, "groups")] {
        let ran = asks(uid, gid, space, "b");
        assert!(ran.code == 77 && ran.err.contains("denies access to this user"), "{space}: {ran:?}");
    }
    // A permitted user sees node 1's locks in the lockspace.
    for (uid, gid, space) in [(0, 0, "own"), (65_534, 0, "groups")] {
        assert_eq!(asks(uid, gid, space, "b").code, 0, "{space}");
        assert_eq!(asks(uid, gid, space, "a").code, 7, "{space}: node 1 has it");
    }
    // Only a privileged user may create a lockspace, which then exists on all nodes.
    let ran = asks(65_534, 65_534, "other", "b");
    assert!(ran.code == 77 && ran.err.contains("there is no lockspace other on node 2"), "{ran:?}");
    assert_eq!(asks(0, 0, "other", "b").code, 0);
    assert_eq!(cluster.on(1, &["ssi", "lock", "--space", "other", "-n", "b", "true"]).code, 0);
}

#[test]
fn a_command_knows_the_token_of_its_lock_which_grows_from_node_to_node() {
    let cluster = cluster!(2);
    for flags in [&["disk"][..], &["--guard", "disk"]] {
        let token = |node: u32| {
            let command = [&["ssi", "lock"], flags, &["printenv", "SSI_LOCK_TOKEN"]].concat();
            let ran = cluster.on(node, &command);
            ran.out.trim().parse::<u64>().unwrap_or_else(|_| panic!("{ran:?}"))
        };
        let tokens = [1, 2, 1, 2].map(token);
        assert!(tokens[0] > 0 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    }
    // `--guard` uses a separate lockspace.
    let nested = ["ssi", "lock", "disk", "ssi", "lock", "--guard", "-n", "disk", "ssi", "locks", "--json"];
    let ran = cluster.on(1, &nested);
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    let spaces: Vec<_> = rows.as_array().unwrap().iter().map(|row| row["space"].clone()).collect();
    assert_eq!(spaces, ["guard", "ssi"]);
}

#[test]
fn a_lock_without_a_command_stays_until_it_is_dropped_from_any_node() {
    let cluster = cluster!(2);
    assert_eq!(cluster.on(1, &["ssi", "lock", "left"]).code, 0);
    wait_row(&cluster, 2, "left", 1, "orphan");
    assert_eq!(cluster.on(2, &["ssi", "lock", "-n", "left", "true"]).code, 1);
    // Only the lock's owner and root may release it, from any node.
    if rustix::process::geteuid().is_root() {
        let other =
            ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "ssi", "lock", "-u", "left"];
        for node in [1, 2] {
            let ran = cluster.on(node, &other);
            assert!(ran.code == 77 && ran.err.contains("not permitted"), "{ran:?}");
        }
    }
    assert_eq!(cluster.on(2, &["ssi", "lock", "-u", "left"]).code, 0);
    wait_until("it is had", WAIT_LIMIT, || cluster.on(2, &["ssi", "lock", "-n", "left", "true"]).code == 0);
    assert_eq!(cluster.on(1, &["ssi", "lock", "-u", "left"]).code, 66);
    assert_eq!(cluster.on(1, &["ssi", "lock", "left"]).code, 0);
    assert_eq!(cluster.on(1, &["ssi", "lock", "-u", "left"]).code, 0);
    let mut list = cluster.ssi_on(2);
    list.args(["locks", "--json"]);
    assert_eq!(run(list).out.trim(), "[]");
}

/// Our libraries, if they were built beside the tests (`cargo build -p libdlm`), under the names that programs look for.
fn libraries(cluster: &Cluster) -> Option<std::path::PathBuf> {
    let library = ssi_tests::ssi_binary().with_file_name("liblibdlm.so");
    if !library.exists() || !std::path::Path::new("/usr/include/libdlm.h").exists() {
        println!("skipped: {} or /usr/include/libdlm.h (package libdlm-dev) is not there", library.display());
        return None;
    }
    let dir = cluster.dir.join("lib");
    std::fs::create_dir(&dir).unwrap();
    std::fs::copy(library, dir.join("libdlm.so.3")).unwrap();
    Some(dir)
}

/// A C program, linked to Debian's stub of libdlm.
fn compiled(cluster: &Cluster, name: &str) -> std::path::PathBuf {
    let source =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/cluster/locks/{name}.c"));
    let program = cluster.dir.join(name);
    let mut gcc = std::process::Command::new("gcc");
    gcc.args(["-Wall", "-O1", "-D_REENTRANT", "-pthread", "-o"]).arg(&program).arg(source);
    let made = run({
        gcc.arg("-ldlm");
        gcc
    });
    assert_eq!(made.code, 0, "{}", made.err);
    program
}

#[test]
fn c_programs_on_all_nodes_count_together() {
    let cluster = cluster!(3);
    let Some(lib) = libraries(&cluster) else { return };
    let program = compiled(&cluster, "counter");
    let mut counters: Vec<BackgroundCommand> = (1..=3)
        .map(|node| {
            let (lib, program) = (lib.display(), program.display());
            let mut command = cluster
                .command(node, &["env", &format!("LD_LIBRARY_PATH={lib}"), &program.to_string(), "50"]);
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            BackgroundCommand(command.spawn().unwrap())
        })
        .collect();
    // Each program prints the counter after its fifty increments, so the last one sees the total.
    let seen = counters.iter_mut().map(|counter| {
        let mut line = String::new();
        let out = counter.0.stdout.as_mut().unwrap();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(out), &mut line).unwrap();
        line.trim().parse::<u32>().unwrap_or(0)
    });
    assert_eq!(seen.max(), Some(150));
}
