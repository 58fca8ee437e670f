//! Supervised services: `ssi service`, run levels, schedules and addresses.

pub mod addresses;
mod definitions;
mod disks;
mod failover;
pub mod programs;
mod servers;
mod supervision;

use serde_json::Value;
use ssi_tests::{Cluster, wait_until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// `ssi service show --json` as node `asked` answers it; null while it does not.
fn show(cluster: &Cluster, asked: u32, name: &str) -> Value {
    let mut ssi = cluster.ssi_on(asked);
    ssi.args(["service", "show", name, "--json"]);
    serde_json::from_str(&ssi_tests::run(ssi).out).unwrap_or_default()
}

/// Waits until a service has this state, and processes on exactly these nodes.
#[track_caller]
pub fn await_state(cluster: &Cluster, asked: u32, name: &str, state: &str, nodes: &[u32]) -> Value {
    let (nodes, mut shown) = (nodes.iter().map(|node| format!("node{node}")).collect::<Value>(), Value::Null);
    wait_until(&format!("{name} is {state} on {nodes}"), LIMIT, || {
        let previous = std::mem::replace(&mut shown, show(cluster, asked, name));
        if previous != shown {
            println!("{name}: {} {} {}", shown["state"], shown["nodes"], shown["reason"]);
        }
        shown["state"] == state && shown["nodes"] == nodes
    });
    shown
}

/// The main process of a service's first instance.
pub fn pid(cluster: &Cluster, name: &str) -> u64 {
    show(cluster, 1, name)["instances"][0]["pid"].as_u64().unwrap_or(0)
}

/// Runs a script on node 1 that must fail with this message.
#[track_caller]
pub fn refused(cluster: &Cluster, script: &str, message: &str) {
    let ran = cluster.sh(1, script);
    assert!(ran.code != 0 && ran.err.contains(message), "{script}: {ran:?}");
}

/// A file of the host, which every node can write whatever its lease.
pub fn host_file(cluster: &Cluster, name: &str) -> String {
    cluster.dir.join(name).display().to_string()
}

pub fn lines(path: &str) -> Vec<String> {
    std::fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}
