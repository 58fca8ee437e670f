//! Jobs that are saved and resumed: `ssirun --checkpoint`. The scenarios are the scripts in `saved/`.

use super::{OTHER_USER, file};
use ssi_tests::{Cluster, cluster};

const MPICH: &str = "mpicc.mpich";
const OPEN_MPI: &str = "mpicc.openmpi";

fn play(cluster: &Cluster, scenario: &str, arguments: &str) {
    let script = file(cluster, "scenario", &[include_str!("saved/prelude.sh"), scenario].concat());
    let command = format!("cd $(mktemp -d -p /ssi) && chmod 777 . && exec bash {script} {arguments}");
    // The scenarios have time limits of their own.
    let ran = super::finish(super::start(cluster, 1, &format!("exec </dev/null; {command}")));
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

/// Returns the path of the program.
fn build_traffic(cluster: &Cluster, compiler: &str) -> String {
    let (source, program) =
        (file(cluster, "traffic.c", include_str!("saved/traffic.c")), format!("/ssi/traffic.{compiler}"));
    cluster.ok(1, &format!("{compiler} -O1 -o {program} {source}"));
    program
}

fn save_traffic(cluster: &Cluster, compiler: &str, saves: u32) {
    play(cluster, include_str!("saved/traffic.sh"), &format!("{} {saves}", build_traffic(cluster, compiler)));
}

#[test]
fn an_mpi_job_is_resumed_on_other_nodes() {
    save_traffic(&cluster!(4), OPEN_MPI, 2);
}

#[test]
#[ignore = "long"]
fn a_hundred_saves_under_each_mpi_library_are_right() {
    let cluster = cluster!(4);
    [MPICH, OPEN_MPI].into_iter().for_each(|compiler| save_traffic(&cluster, compiler, 100));
}

#[test]
fn a_script_continues_exactly_and_gains_no_capability() {
    let user = if rustix::process::geteuid().is_root() { OTHER_USER } else { "" };
    play(&cluster!(3), include_str!("saved/script.sh"), &format!("'{user}'"));
}

#[test]
#[ignore = "long"]
fn obstacles_are_named_and_no_job_runs_twice() {
    play(&cluster!(3), include_str!("saved/refusals.sh"), "");
}

#[test]
#[ignore = "long"]
fn a_drain_and_the_time_limit_save_and_requeue_a_batch_job() {
    let cluster = cluster!(4);
    play(&cluster, include_str!("saved/queue.sh"), &format!("{} 40", build_traffic(&cluster, MPICH)));
}
