//! System calls by one process that target another. A C program has one case per call, with the same expectations wherever the target
//! runs: locally, on another node, or on another node under a pid of this node or of a third.

use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, kill, run, scaled, wait_until};
use std::fs::Permissions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// A name, the caller's node, and the command prefix that starts the target process.
type Placement = (&'static str, u32, &'static [&'static str]);

const PLACEMENTS: [Placement; 4] = [
    ("local", 1, &[]),
    ("foreign", 1, &["onnode", "2"]),
    ("shadowed", 1, &["onnode", "2"]),
    ("forwarded", 3, &["onnode", "1", PROGRAM, "fork", "onnode", "2"]),
];
const WAIT_LIMIT: Duration = Duration::from_secs(20);
/// Stands for the path of the program.
const PROGRAM: &str = "PROGRAM";

/// Compiles the program into a world-readable directory; `None`, with the reason printed, if there is no compiler.
fn program() -> Option<(TempDir, PathBuf)> {
    linked(&[])
}

fn linked(flags: &[&str]) -> Option<(TempDir, PathBuf)> {
    if Command::new("gcc").arg("--version").output().is_err() {
        println!("skipped: gcc is not there");
        return None;
    }
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/conformance");
    let files = std::fs::read_dir(sources).unwrap().map(|entry| entry.unwrap().path());
    let dir = tempfile::Builder::new().prefix("ssi-call").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let path = dir.path().join("conformance");
    let mut gcc = Command::new("gcc");
    gcc.args(["-Wall", "-Wextra", "-Werror", "-pthread"]).args(flags).arg("-o").arg(&path);
    gcc.args(files.filter(|file| file.extension().is_some_and(|e| e == "c")));
    let made = run(gcc);
    assert_eq!(made.code, 0, "{}", made.err);
    Some((dir, path))
}

/// Parses one placement's TAP output into the failed cases with their diagnostics, and the number of cases.
fn failures(place: &str, out: &str) -> (Vec<String>, usize) {
    let (mut failed, mut count) = (Vec::new(), 0);
    for line in out.lines() {
        if let Some(case) = line.strip_prefix("not ok ") {
            failed.push(format!("{place} {case}"));
        } else if let Some((said, last)) = line.strip_prefix("# ").zip(failed.last_mut()) {
            last.push_str("\n    ");
            last.push_str(said);
        } else if line.contains("# SKIP ") {
            println!("skipped: {place} {line}");
        }
        count += usize::from(line.starts_with("ok ") || line.starts_with("not ok "));
    }
    (failed, count)
}

/// Runs every case of `family` in every placement.
fn family(family: &str) {
    // The local placement checks the expectations themselves against the kernel; only the long run includes it.
    in_placements(family, &[], &PLACEMENTS[scaled(1, 0)..]);
}

fn in_placements(family: &str, link_flags: &[&str], places: &[Placement]) {
    let Some((_dir, program)) = linked(link_flags) else { return };
    let cluster = cluster!(3);
    let program = program.to_str().unwrap();
    let mut failed = Vec::new();
    for &(place, node, starter) in places {
        let words = [&[PROGRAM, "run", family, place], starter].concat();
        let words = words.into_iter().map(|word| if word == PROGRAM { program } else { word });
        let ran = cluster.on(node, &words.collect::<Vec<_>>());
        let (of_place, count) = failures(place, &ran.out);
        let whole = ran.out.lines().last() == Some(&format!("1..{count}")) && count > 0;
        let ended_well = ran.code == i32::from(!of_place.is_empty());
        assert!(whole && ended_well, "{family} {place}: {ran:?}");
        failed.extend(of_place);
    }
    assert!(failed.is_empty(), "{} cases fail:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn attributes() {
    if ssi_tests::skips_under_nice() {
        return;
    }
    family("attributes");
}

#[test]
fn children() {
    family("children");
}

#[test]
fn groups() {
    family("groups");
}

#[test]
fn pidfds() {
    family("pidfds");
}

#[test]
fn signals() {
    family("signals");
}

#[test]
fn strangers() {
    family("strangers");
}

#[test]
fn a_static_program_gets_the_same_results() {
    let all = ["signals", "attributes", "children", "groups", "pidfds", "strangers"];
    for family in scaled(&all[..1], &all[..]) {
        in_placements(family, &["-static"], &PLACEMENTS[1..2]);
    }
}

/// A child process that is driven line by line, and ends on drop.
struct LineDriver {
    child: Child,
    to: Option<ChildStdin>,
    from: BufReader<ChildStdout>,
}

impl LineDriver {
    /// Starts a command on node 1, and also returns its first line.
    fn start(cluster: &Cluster, words: &[&str]) -> (LineDriver, String) {
        let mut command = cluster.command(1, words);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (to, from) = (child.stdin.take(), BufReader::new(child.stdout.take().unwrap()));
        let mut child_io = LineDriver { child, to, from };
        let first = child_io.read_line();
        (child_io, first)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.from.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn request(&mut self, question: &str) -> String {
        writeln!(self.to.as_mut().unwrap(), "{question}").unwrap();
        self.read_line()
    }
}

impl Drop for LineDriver {
    fn drop(&mut self) {
        drop(self.to.take());
        let _ = self.child.wait();
    }
}

/// Kills the control daemon of node `k` and waits for its successor.
fn restart_daemon(cluster: &Cluster, k: u32) {
    let old = cluster.process(k, "ssid");
    kill(old[0]);
    wait_until("another ssid", WAIT_LIMIT, || {
        let new = cluster.process(k, "ssid");
        !new.is_empty() && new != old && cluster.state(k, k) == "UP"
    });
}

#[test]
fn a_pidfd_outlives_the_daemons_of_both_nodes() {
    let Some((_dir, program)) = program() else { return };
    let program = program.display().to_string();
    let cluster = cluster!(2);
    let (mut subject, ids) = LineDriver::start(&cluster, &["onnode", "2", &program, "fork"]);
    let pid = ids.split(' ').next().unwrap();
    let (mut holder, held) = LineDriver::start(&cluster, &[&program, "hold", pid]);
    assert_eq!(held, "held");
    for node in [0, 1, 2] {
        if node > 0 {
            restart_daemon(&cluster, node);
        }
        assert_eq!(holder.request("send"), "sent");
        let got = subject.request("await");
        assert!(got.starts_with("10 "), "after ssid of node {node} was killed: {got}");
    }
    // The pid still reaches the remote process while a local stand-in process holds that pid for the pidfd.
    assert_eq!(cluster.ok(1, &format!("kill -USR2 {pid} && cat /proc/{pid}/comm")), "conformance");
    assert!(subject.request("await").starts_with("12 "));
    drop(subject);
    assert_eq!(holder.request("end"), "ended");
    // When the node dies, the pidfd reports its process as ended.
    let (_subject, ids) = LineDriver::start(&cluster, &["onnode", "2", &program, "fork"]);
    let (mut holder, held) = LineDriver::start(&cluster, &[&program, "hold", ids.split(' ').next().unwrap()]);
    assert_eq!(held, "held");
    cluster.kill_node(2);
    assert_eq!(holder.request("end"), "ended");
}

#[test]
#[ignore = "long"]
fn a_watch_shadow_goes_when_nobody_holds_its_pidfd() {
    let Some((_dir, program)) = program() else { return };
    let program = program.display().to_string();
    let cluster = cluster!(2);
    let subjects = [(); 2].map(|()| LineDriver::start(&cluster, &["onnode", "2", &program, "fork"]));
    let [held, dropped] = subjects.each_ref().map(|(_, ids)| ids.split(' ').next().unwrap());
    let (mut holder, first) = LineDriver::start(&cluster, &[&program, "hold", held]);
    assert_eq!(first, "held");
    drop(LineDriver::start(&cluster, &[&program, "hold", dropped]));
    let shadows =
        || cluster.ok(1, "cd /run/ssi/localproc; grep -lsx ssi-watch [0-9]*/comm | tr -dc '0-9\\n'");
    assert_eq!(shadows().lines().count(), 2);
    // Unused shadows (local stand-ins for remote processes) are collected every ten seconds, and a new one survives the first pass.
    wait_until("one shadow is left", Duration::from_secs(40), || shadows() == held);
    assert_eq!(holder.request("send"), "sent");
}

/// A pending call keeps its caller's credentials, even if a set-user-id root program has the caller's pid by the time it is
/// handled.
#[test]
fn nobody_inherits_a_call_that_waits_for_a_daemon() {
    let Some((dir, program)) = program() else { return };
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: a program of root's needs root");
    }
    let heir = dir.path().join("heir");
    std::fs::copy(&program, &heir).unwrap();
    std::fs::set_permissions(&heir, Permissions::from_mode(0o4755)).unwrap();
    let [program, heir] = [program, heir].map(|path| path.display().to_string());
    let (mut subject, ids) = LineDriver::start(&cluster, &["onnode", "2", &program, "fork"]);
    let pid = ids.split(' ').next().unwrap();
    let (mut callers, ready) = LineDriver::start(&cluster, &[&program, "heirs", pid, &heir]);
    assert_eq!(ready, "ready");
    let first = cluster.process(1, "conformance");
    kill(cluster.process(1, "ssid")[0]);
    signal(&first, Signal::USR1);
    assert_eq!(callers.request("how many"), "150 of 150");
    assert_eq!(subject.request("pending"), "0");
}

/// Queues signals while the control daemons of nodes 1 and 2 are killed in turn. Returns `subject`'s report of them.
fn flood(cluster: &Cluster, (program, way): (&str, &str), subject: &mut LineDriver, pid: &str) -> String {
    const EACH: usize = 1_000;
    let rounds = scaled(2, 4);
    let (mut sender, ready) = LineDriver::start(cluster, &[program, way, pid]);
    assert_eq!(ready, "ready");
    for round in 0..rounds {
        let node = 1 + round as u32 % 2;
        let daemon = cluster.process(node, "ssid");
        writeln!(sender.to.as_mut().unwrap(), "{EACH}").unwrap();
        kill(daemon[0]);
        assert_eq!(sender.read_line(), "sent");
        wait_until("another ssid", WAIT_LIMIT, || {
            let new = cluster.process(node, "ssid");
            !new.is_empty() && new != daemon && cluster.state(node, node) == "UP"
        });
    }
    subject.request(&format!("flood {}", rounds * EACH))
}

const WHOLE: &str = "missing 0 doubled 0 disordered 0";

/// Checks that a process on node 2, started in mode `subject`, gets each signal of a flood from node 1 once and in order while
/// daemons are killed.
fn arrive_once(subject: &str, way: &str) {
    let Some((_dir, program)) = program() else { return };
    let program = program.display().to_string();
    let cluster = cluster!(2);
    let (mut subject, ids) = LineDriver::start(&cluster, &["onnode", "2", &program, subject]);
    let pid = ids.split(' ').next().unwrap();
    assert_eq!(flood(&cluster, (&program, way), &mut subject, pid), WHOLE);
}

#[test]
#[ignore = "long"]
fn signals_to_a_shadow_arrive_once_whichever_daemon_dies() {
    // The target shares its pid with the command that started it, so its shadow on node 1 gets the signals.
    arrive_once("subject", "flood");
}

#[test]
fn trapped_signals_arrive_once_whichever_daemon_dies() {
    arrive_once("fork", "flood");
}

#[test]
#[ignore = "long"]
fn signals_by_a_pidfd_arrive_once_whichever_daemon_dies() {
    arrive_once("fork", "flood-pidfd");
}

#[test]
#[ignore = "long"]
fn signals_arrive_once_while_links_are_cut_and_a_node_goes_and_comes() {
    const EACH: usize = 1_000;
    let Some((_dir, program)) = program() else { return };
    let program = program.display().to_string();
    let cluster = cluster!(3, "--no-shm", "--lease", "2s", "--failure-timeout", "3s");
    let third = cluster.network(3);
    let (mut subject, ids) = LineDriver::start(&cluster, &["onnode", "2", &program, "fork"]);
    let (mut sender, ready) =
        LineDriver::start(&cluster, &[&program, "flood", ids.split(' ').next().unwrap()]);
    assert_eq!(ready, "ready");
    let cut = || {
        for _ in 0..4 {
            cluster.lose_packets(2, Duration::from_millis(200));
            cluster.ok(1, "onnode 2 true");
        }
    };
    let leave = || {
        cluster.kill_node(3);
        cluster.wait_state(1, 3, "DOWN", WAIT_LIMIT);
    };
    let join = || {
        cluster.start_node(&third);
        cluster.wait_state(2, 3, "UP", WAIT_LIMIT);
    };
    let troubles: [&dyn Fn(); 3] = [&cut, &leave, &join];
    for trouble in troubles {
        writeln!(sender.to.as_mut().unwrap(), "{EACH}").unwrap();
        trouble();
        assert_eq!(sender.read_line(), "sent");
    }
    assert_eq!(subject.request(&format!("flood {}", troubles.len() * EACH)), WHOLE);
}
