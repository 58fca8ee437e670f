//! Exports, cluster-wide mounts and other nodes' devices.

/// A cluster, or the end of a test that lacks root.
macro_rules! root_cluster {
    ($($argument:expr),*) => {{
        if !rustix::process::geteuid().is_root() || !std::path::Path::new("/dev/loop-control").exists() {
            return println!("skipped: it needs root and loop devices");
        }
        ssi_tests::cluster!($($argument),*)
    }};
}

mod commands;
mod devices;
mod failover;
mod killed_callers;
mod semantics;

use ssi_tests::{Cluster, wait_until};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Exports a directory that only node 2 has, as /exported.
fn export_directory(cluster: &Cluster) {
    cluster.ok(2, "mkdir -m 777 /dev/shm/own && ssi export add node2:/dev/shm/own /exported");
}

#[track_caller]
fn refused(cluster: &Cluster, script: &str, message: &str) {
    let ran = cluster.sh(1, script);
    assert!(ran.code != 0 && ran.err.contains(message), "{script}: {ran:?}");
}

/// A loop device that goes away with its last user.
struct Disk {
    path: String,
    _open: File,
}

impl Disk {
    fn new(cluster: &Cluster) -> Disk {
        let image = tempfile::NamedTempFile::new_in(&cluster.dir).unwrap();
        image.as_file().set_len(64 << 20).unwrap();
        let path = cluster.ok(1, &format!("/sbin/losetup -f --show {}", image.path().display()));
        let open = File::open(&path).unwrap();
        assert!(Command::new("/sbin/losetup").args(["-d", &path]).status().unwrap().success());
        Disk { path, _open: open }
    }

    /// Exports a new ext4 as /exported, which the first of `nodes` serves.
    fn export(cluster: &Cluster, nodes: &str) -> Disk {
        let disk = Disk::new(cluster);
        cluster.ok(
            1,
            &format!(
                "/sbin/mkfs.ext4 -q {0} && ssi export add --device {0} --nodes {nodes} /exported",
                disk.path
            ),
        );
        // If the first node is slow to accept the export, another takes it. Otherwise this changes nothing.
        let first = nodes.split_once(',').map_or(nodes, |(first, _)| first);
        let moved = cluster.ok(1, &format!("ssi export move /exported {first}"));
        assert!(moved.ends_with(&format!("served by node{first}")), "{moved}");
        disk
    }
}

/// A Python process on a node, which prints the value of each expression, or the name of its errno.
struct Program(Child, BufReader<ChildStdout>);

impl Program {
    fn on(cluster: &Cluster, node: u32) -> Program {
        const LOOP: &str = "
import errno, mmap, select, signal, sys, termios, tty
from os import *
from fcntl import *
for line in sys.stdin:
    signal.alarm(120)
    try: print(eval(line), flush=True)
    except OSError as error: print(errno.errorcode[error.errno], flush=True)
    signal.alarm(0)";
        let mut command = cluster.command(node, &["python3", "-c", LOOP]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Program(child, output)
    }

    fn begin(&mut self, expression: &str) {
        writeln!(self.0.stdin.as_ref().unwrap(), "{expression}").unwrap();
    }

    fn result(&mut self) -> String {
        (&mut self.1).lines().next().expect("the program has ended").unwrap()
    }

    fn eval(&mut self, expression: &str) -> String {
        self.begin(expression);
        self.result()
    }

    #[track_caller]
    fn expect(&mut self, expression: &str, wanted: &str) {
        assert_eq!(self.eval(expression), wanted, "{expression}");
    }

    #[track_caller]
    fn run(&mut self, expression: &str) {
        self.expect(&format!("[{expression}] and 'done'"), "done");
    }

    #[track_caller]
    fn await_value(&mut self, expression: &str, wanted: &str) {
        wait_until(expression, LIMIT, || self.eval(expression) == wanted);
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
