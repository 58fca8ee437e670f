//! What is installed once for all nodes.

mod accounts;
mod netboot;
mod root;
mod time;

use ssi_tests::{Cluster, CommandOutput, run, ssi_binary, wait_until};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Starts a cluster, or skips the test for an ordinary user.
macro_rules! as_root {
    ($($argument:expr),*) => {{
        if !rustix::process::geteuid().is_root() {
            return println!("skipped: needs root");
        }
        ssi_tests::cluster!($($argument),*)
    }};
}
use as_root;

/// A tree that `cargo xtask test --long` has made below cargo's target.
fn unpacked(name: &str) -> Option<PathBuf> {
    let path = ssi_tests::unpacked(name);
    if !path.exists() {
        println!("skipped: {} is missing", path.display());
    }
    path.exists().then_some(path)
}

/// A script for the host, in the cluster's directory.
fn host_command(cluster: &Cluster, script: &str) -> Command {
    let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", ssi_binary().parent().unwrap().display());
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", script])
        .env("PATH", path)
        .env("SSI_DIR", &cluster.dir)
        .current_dir(&cluster.dir)
        .stdin(Stdio::null());
    shell
}

#[track_caller]
fn output(script: &str, ran: CommandOutput) -> String {
    assert_eq!(ran.code, 0, "{script}\n{}{}", ran.out, ran.err);
    ran.out.trim_end().into()
}

#[track_caller]
fn host(cluster: &Cluster, script: &str) -> String {
    output(script, run(host_command(cluster, script)))
}

#[track_caller]
fn refused(cluster: &Cluster, script: &str, reason: &str) {
    let ran = run(host_command(cluster, script));
    assert!(ran.code != 0 && (ran.err.contains(reason) || ran.out.contains(reason)), "{script}: {ran:?}");
}

/// Runs a script in a view, whose root may lack bash and the host's TMPDIR.
#[track_caller]
fn view(cluster: &Cluster, node: u32, script: &str) -> String {
    let whole = format!("unset TMPDIR; PATH=$PATH:/usr/sbin:/sbin; {script}");
    output(script, cluster.on(node, &["sh", "-ec", &whole]))
}

fn restart(cluster: &Cluster, node: u32) {
    let (network, old) = (cluster.network(node), cluster.life(node, node));
    host(cluster, &format!("ssi --dir node{node} node stop --force"));
    cluster.start_node(&network);
    wait_until("the node is back", LIMIT, || {
        cluster.life(node, node) > old
            && cluster.state(node, node) == "UP"
            && cluster.node_dir(node).join("run/data.sock").exists()
    });
}
