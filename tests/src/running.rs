//! Waits for processes in a cluster, identified by their command lines.

use crate::{Cluster, wait_until};
use std::time::Duration;

/// The timeout of each wait, generous for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How many processes of the cluster have exactly this command line.
fn count(cluster: &Cluster, line: &str) -> usize {
    cluster.sh(2, &format!("ps -eo args | grep -cx '{line}'")).out.trim().parse().unwrap()
}

/// Waits until exactly this many processes have this command line.
pub fn wait_count(cluster: &Cluster, line: &str, wanted: usize) {
    wait_until(&format!("{wanted} of {line:?}"), TIMEOUT, || count(cluster, line) == wanted);
}

/// Waits until the process with this command line is in one of these states of ps.
pub fn wait_state(cluster: &Cluster, line: &str, states: &str) {
    let script = format!("ps -eo state,args | grep -x '[{states}] {line}'");
    wait_until(&format!("{line:?} is in {states}"), TIMEOUT, || cluster.sh(2, &script).code == 0);
}
