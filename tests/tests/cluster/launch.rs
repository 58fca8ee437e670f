//! `ssirun`: command lines, placement, the life cycle of jobs, and MPI libraries.

mod command_line;
mod dynamic;
mod life_cycle;
mod mpi;
mod pmix;
mod saved;
mod slurm;
mod tree;

use serde_json::Value;
use ssi_tests::{Cluster, CommandOutput};
use std::process::{Child, Stdio};
use std::time::Duration;

pub const TIMEOUT: Duration = Duration::from_secs(30);
pub const OTHER_USER: &str = "setpriv --reuid=12345 --regid=12345 --clear-groups";
/// Appended to `ssirun OPTIONS`: prints the node numbers in the order of the ranks.
pub const NODES: &str = "-l hostname | sort | cut -de -f2 | tr -d '\\n'";

/// Writes an executable file that all nodes see, and returns its path.
pub fn file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.dir.join(name).display().to_string();
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    path
}

pub fn start(cluster: &Cluster, k: u32, script: &str) -> Child {
    cluster.command(k, &["bash", "-c", script]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

pub fn finish(job: Child) -> CommandOutput {
    CommandOutput::of(&job.wait_with_output().unwrap())
}

pub fn jobs(cluster: &Cluster, k: u32) -> Vec<Value> {
    serde_json::from_str(&cluster.sh(k, "ssi jobs --json").out).unwrap_or_default()
}

#[track_caller]
pub fn fails(cluster: &Cluster, script: &str, code: i32, words: &[&str]) {
    let ran = cluster.sh(1, script);
    assert!(ran.code == code && words.iter().all(|word| ran.err.contains(word)), "{script}: {ran:?}");
    assert!(ran.err.matches("ssirun: ").count() <= 1, "more than one message: {ran:?}");
}
