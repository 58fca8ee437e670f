//! The order in which the queue starts jobs.

use super::{assert_contains, output_of, show, submit, wait_for};
use crate::launch::{TIMEOUT, fails};
use ssi_tests::{cluster, wait_until};

#[test]
fn a_later_job_starts_early_only_if_it_does_not_delay_the_first() {
    let cluster = cluster!(2, "--cpus", "2");
    let running = submit(&cluster, "-l nodes=1:ppn=2,walltime=1:00:00", "sleep 1000");
    let started = wait_for(&cluster, &running, "running")["started"].as_u64().unwrap();
    let wide = submit(&cluster, "-l nodes=2:ppn=2,walltime=10:00", "true");
    let long = submit(&cluster, "-l walltime=2:00:00", "true");
    let endless = submit(&cluster, "", "true");
    assert_eq!(output_of(&cluster, "-l walltime=30:00", "hostname"), "node2");
    // The default kill delay of 10 s follows each time limit.
    assert_eq!(show(&cluster, &wide)["estimated_start"], started + 3_610);
    assert_eq!(show(&cluster, &long)["estimated_start"], started + 3_610 + 610);
    assert_eq!(show(&cluster, &endless)["state"], "queued");
    assert_contains(&cluster.ok(1, &format!("ssi job show {wide}")), &["(estimated)"]);

    cluster.ok(1, "ssi job config --backfill off");
    let short = submit(&cluster, "-l walltime=1:00", "true");
    wait_until("the job has a reason", TIMEOUT, || show(&cluster, &short)["reason"].is_string());
    assert_eq!(show(&cluster, &short)["state"], "queued");
    cluster.ok(1, &format!("ssi job kill {running}"));
    for id in [wide, long, endless, short] {
        wait_for(&cluster, &id, "completed");
    }
}

#[test]
fn a_job_runs_on_nodes_of_the_class_that_it_names() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi node describe 3 class=big");
    wait_until("node 2 knows the class", TIMEOUT, || cluster.ok(2, "ssi pbs pbsnodes -a").contains("big"));
    assert_eq!(output_of(&cluster, "-l select=1:class=big", "hostname"), "node3");
    assert_eq!(output_of(&cluster, "-l nodes=1:big", "hostname"), "node3");
    fails(&cluster, "echo true | ssi job submit -l nodes=2:big -", 1, &["class"]);
}
