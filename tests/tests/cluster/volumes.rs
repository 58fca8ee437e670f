//! Volumes: `ssi volume`, and services that have one.

mod commands;
mod failures;
mod services;
mod stopping;

use serde_json::Value;
use ssi_tests::{Cluster, run};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

pub fn is_possible() -> bool {
    rustix::process::geteuid().is_root() && Path::new("/dev/loop-control").exists()
}

/// Starts a cluster that has the volume `v`, and gives a mount point. Skips the test where that is impossible.
macro_rules! with_volume {
    ($nodes:expr) => {{
        if !$crate::volumes::is_possible() {
            return println!("skipped: needs root and loop devices");
        }
        let cluster = ssi_tests::cluster!($nodes);
        cluster.ok(1, "ssi volume create v 64M");
        let point = cluster.dir.join("point").display().to_string();
        (cluster, point)
    }};
}
use with_volume;

/// The first volume of the list, once its data is in reach.
fn listed(cluster: &Cluster) -> Value {
    let mut first = Value::Null;
    ssi_tests::wait_until("the volume is available", LIMIT, || {
        first = serde_json::from_str::<Value>(&cluster.ok(1, "ssi volume list --json")).unwrap()[0].clone();
        first["state"] != "unavailable"
    });
    first
}

/// Runs `ssi` on the host of a node. It must succeed.
#[track_caller]
fn on_host(cluster: &Cluster, node: u32, arguments: &[&str]) {
    let mut ssi = cluster.ssi_on(node);
    ssi.args(arguments);
    let ran = run(ssi);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[track_caller]
fn check_filesystem(cluster: &Cluster, node: u32) {
    cluster.ok(node, "/sbin/e2fsck -fn $(ssi volume attach v) && ssi volume detach v");
}
