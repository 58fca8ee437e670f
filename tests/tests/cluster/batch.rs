//! Jobs under PBS and Slurm, and in the cluster's own queue.

mod accounting;
mod allocations;
mod backfill;
mod commands;
mod containment;
mod directives;
mod ending;
mod format;
mod full_disks;
mod gpus;
mod hooks;
mod interactive;
mod listings;
mod maui;
mod queue;
mod reruns;
mod saves;
mod slurm;

use crate::launch::TIMEOUT;
use serde_json::Value;
use ssi_tests::{Cluster, wait_until};

/// Submits from the cluster's directory.
fn submit(cluster: &Cluster, options: &str, script: &str) -> String {
    let directory = cluster.dir.display();
    cluster.ok(2, &format!("cd {directory}; ssi job submit {options} - <<'SCRIPT'\n{script}\nSCRIPT"))
}

fn show(cluster: &Cluster, id: &str) -> Value {
    serde_json::from_str(&cluster.sh(2, &format!("ssi job show {id} --json")).out).unwrap_or_default()
}

fn wait_for(cluster: &Cluster, id: &str, state: &str) -> Value {
    wait_until(&format!("job {id} is {state}"), TIMEOUT, || show(cluster, id)["state"] == state);
    show(cluster, id)
}

/// Runs a job to its end, and returns what it wrote to its output and error streams.
fn output_of(cluster: &Cluster, options: &str, script: &str) -> String {
    let id = submit(cluster, &format!("-j oe -N run {options}"), script);
    wait_for(cluster, &id, "completed");
    read(cluster, &format!("run.o{}", id.trim_end_matches(".ssi"))).trim().into()
}

/// True if the queue can put jobs into cgroups of their own.
fn contains_jobs() -> bool {
    rustix::process::geteuid().is_root() && ssi_tests::has_cgroups(&["cpuset", "memory"])
}

/// The contents of a file in the cluster's directory; empty if it is missing.
fn read(cluster: &Cluster, name: &str) -> String {
    std::fs::read_to_string(cluster.dir.join(name)).unwrap_or_default()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "{part:?} is not in:\n{text}"));
}

#[test]
fn a_single_word_is_queued_as_a_command_unless_it_names_a_script() {
    let cluster = ssi_tests::cluster!(1);
    cluster.ok(1, "cd /ssi; cp /bin/uname solver; echo 'echo scripted' > job");
    for (word, output) in [("uname", "Linux"), ("./solver", "Linux"), ("job", "scripted")] {
        let submit = format!("cd /ssi; ssi job submit -z -W block=true -d . -o out -- {word} && cat out");
        assert_eq!(cluster.ok(1, &submit), output);
    }
}
