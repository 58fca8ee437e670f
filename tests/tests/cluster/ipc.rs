//! One IPC space.

mod fifos;
mod memory;
mod programs;
mod sockets;
mod system_v;

use crate::files::python::Python;
use crate::files::restart_daemon;
use ssi_tests::{Cluster, wait_until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(20);

/// Python in /ssi, with the functions of `prelude.py`.
struct Program {
    python: Python,
    node: u32,
    pid: String,
}

impl Program {
    fn on(cluster: &Cluster, node: u32) -> Program {
        let mut python = Python::on(cluster, node, "file");
        python.ok(&format!("exec({:?}, globals())", include_str!("ipc/prelude.py")));
        Program { pid: python.eval("os.getpid()"), python, node }
    }

    #[track_caller]
    fn run(&mut self, statements: &str) {
        self.python.ok(&format!("exec({statements:?}, globals())"));
    }

    #[track_caller]
    fn expect(&mut self, expression: &str, wanted: &str) {
        assert_eq!(self.python.eval(expression), wanted, "{expression}");
    }

    #[track_caller]
    fn await_value(&mut self, expression: &str, wanted: &str) {
        wait_until(expression, LIMIT, || self.python.eval(expression) == wanted);
    }

    /// Returns when the program sleeps in `expression`.
    fn block(&mut self, cluster: &Cluster, expression: &str) {
        self.expect(&format!("print('begun', flush=True) or ({expression})"), "begun");
        self.await_state(cluster, 'S');
    }

    #[track_caller]
    fn ends_with(&mut self, wanted: &str) {
        assert_eq!(self.python.result(), wanted);
    }

    fn await_state(&self, cluster: &Cluster, state: char) {
        let is_reached = format!("grep -q '^State:.{state}' /run/ssi/localproc/{}/status", self.pid);
        cluster.ok(self.node, &format!("until {is_reached}; do sleep 0.01; done"));
    }

    fn signal(&self, cluster: &Cluster, name: &str) {
        cluster.ok(self.node, &format!("kill -{name} {}", self.pid));
    }

    fn stop_and_continue(&self, cluster: &Cluster) {
        self.signal(cluster, "STOP");
        self.await_state(cluster, 'T');
        self.signal(cluster, "CONT");
    }
}

fn restart_daemons(cluster: &Cluster) {
    for (node, name) in [(1, "ssid"), (2, "ssid"), (1, "ssid-data"), (2, "ssid-data")] {
        restart_daemon(cluster, node, name);
    }
}

fn has_other_users() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        println!("skipped: only root can act as other users");
    }
    is_root
}
