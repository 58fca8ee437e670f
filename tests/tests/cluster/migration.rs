//! Migration of running processes, and load levelling.

pub mod belongings;
mod bounds;
mod checkpoints;
mod faults;
mod files;
mod levelling;
mod lost_stores;
mod memory;
mod periodic;
mod programs;
mod refusals;
mod rings;
mod runtimes;
mod state;

use ssi_tests::Cluster;
use std::fs::Permissions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// Long timeouts, for tests that pause a daemon without its node being declared DOWN.
const SLOW_DETECTION: [&str; 2] = ["--lease=10s", "--failure-timeout=30s"];

/// A directory with `state.c` compiled; `None`, with the reason printed, where processes cannot move or be compiled.
fn compile(flags: &[&str]) -> Option<tempfile::TempDir> {
    compile_source("state", flags)
}

/// As `compile`, for another C program with the interface of `state.c`. The binary is also named `state`.
fn compile_source(name: &str, flags: &[&str]) -> Option<tempfile::TempDir> {
    if !can_move() {
        return None;
    }
    let dir = tempfile::Builder::new().prefix("ssi-migration").tempdir().unwrap();
    std::fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let source = crate::ordinary::sources().join(format!("tests/cluster/migration/{name}.c"));
    let mut gcc = Command::new("gcc");
    gcc.args(["-Wall", "-Werror", "-pthread"])
        .args(flags)
        .arg(source)
        .arg("-o")
        .arg(dir.path().join("state"));
    let Ok(made) = gcc.output() else {
        println!("skipped: gcc is not there");
        return None;
    };
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    Some(dir)
}

pub fn can_move() -> bool {
    if !cfg!(target_arch = "x86_64") {
        println!("skipped: only x86-64 processes move");
    }
    cfg!(target_arch = "x86_64")
}

/// A shell script on a node, driven line by line.
struct Script {
    child: Child,
    lines: Receiver<String>,
}

impl Script {
    fn start(cluster: &Cluster, node: u32, script: &str) -> Script {
        Script::of(cluster.command(node, &["bash", "-c", script]))
    }

    fn of(mut command: Command) -> Script {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Script { child, lines }
    }

    #[track_caller]
    fn line(&self) -> String {
        self.lines.recv_timeout(WAIT_LIMIT).expect("the script prints a line")
    }

    fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    /// Makes the test program (`state.c`) check its own state, and returns the node that it runs on.
    #[track_caller]
    fn node(&mut self) -> u32 {
        self.send("check");
        let answer = self.line();
        answer
            .strip_prefix("check node")
            .and_then(|node| node.parse().ok())
            .unwrap_or_else(|| panic!("{answer}"))
    }

    /// Closes the script's input, and returns its next line of output.
    #[track_caller]
    fn finish(&mut self) -> String {
        drop(self.child.stdin.take());
        self.line()
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts `state.c` as the child of a shell on node 1, which prints its exit status. Returns the script and the pid.
fn start_state(
    cluster: &Cluster,
    dir: &tempfile::TempDir,
    prefix: &str,
    arguments: &str,
) -> (Script, String) {
    let script = Script::start(
        cluster,
        1,
        &format!("cd /; {prefix} {}/state {arguments}; echo status $?", dir.path().display()),
    );
    let pid = script.line();
    assert!(pid.parse::<u32>().is_ok(), "{pid}");
    (script, pid)
}

/// Checks that the counter log of `state.c` has every number once: no two copies of the process ran, and none resumed from an earlier point.
#[track_caller]
fn assert_ran_once(cluster: &Cluster, log: &str) {
    let numbers: Vec<usize> =
        cluster.ok(1, &format!("cat {log}")).lines().map(|line| line.parse().unwrap()).collect();
    assert!(!numbers.is_empty() && numbers.iter().copied().eq(1..=numbers.len()), "{numbers:?}");
}
