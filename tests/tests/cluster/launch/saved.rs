//! Jobs that are saved and resumed: `ssirun --checkpoint`. The scenarios are the scripts in `saved/`.

mod recovery;

use super::{OTHER_USER, file};
use ssi_tests::slurm::Slurm;
use ssi_tests::{Cluster, cluster, quoted, ssi_binary, time_limit};
use std::time::Duration;

const MPICH: &str = "mpicc.mpich";
const OPEN_MPI: &str = "mpicc.openmpi";

fn play(cluster: &Cluster, scenario: &str, arguments: &str) {
    let script = file(cluster, "scenario", &[include_str!("saved/prelude.sh"), scenario].concat());
    let command = format!("cd $(mktemp -d -p /ssi) && chmod 777 . && exec bash {script} {arguments}");
    // The scenarios have time limits of their own.
    let ran = super::finish(super::start(cluster, 1, &format!("exec </dev/null; {command}")));
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

/// The quoted command that changes the user. It is empty unless the test runs as root.
fn other_user() -> String {
    format!("'{}'", if rustix::process::geteuid().is_root() { OTHER_USER } else { "" })
}

/// Returns the path of the program.
fn build_traffic(cluster: &Cluster, compiler: &str) -> String {
    let (source, program) =
        (file(cluster, "traffic.c", include_str!("saved/traffic.c")), format!("/ssi/traffic.{compiler}"));
    cluster.ok(1, &format!("{compiler} -O1 -o {program} {source}"));
    program
}

fn save_traffic(cluster: &Cluster, compiler: &str, saves: u32) {
    let (program, limit) = (build_traffic(cluster, compiler), time_limit(Duration::from_secs(10)).as_secs());
    play(cluster, include_str!("saved/traffic.sh"), &format!("{program} {saves} {limit}"));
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
    play(&cluster!(3), include_str!("saved/script.sh"), &other_user());
}

/// Returns the path of the program.
fn build(cluster: &Cluster, name: &str, source: &str) -> String {
    cluster.ok(1, &format!("cc -O1 -pthread -o /ssi/{name} {}", file(cluster, "program.c", source)));
    format!("/ssi/{name}")
}

#[test]
fn shared_pages_stay_shared_and_unwritten_ones_are_not_saved() {
    let cluster = cluster!(2);
    let program = build(&cluster, "forks", include_str!("saved/forks.c"));
    play(&cluster, include_str!("saved/forks.sh"), &format!("{program} {}", other_user()));
}

#[test]
fn discarded_pages_of_a_removed_file_come_back_with_their_content() {
    let cluster = cluster!(1);
    let program = file(&cluster, "copies.py", include_str!("../migration/copies.py"));
    play(&cluster, include_str!("saved/copies.sh"), &program);
}

#[test]
fn a_job_keeps_its_cpu_numbers_on_other_cores() {
    if rustix::thread::sched_getaffinity(None).unwrap().count() < 2 {
        return println!("skipped: needs two processors");
    }
    let cluster = cluster!(1);
    play(&cluster, include_str!("saved/cores.sh"), &build(&cluster, "cores", include_str!("saved/cores.c")));
}

#[test]
fn a_job_that_is_not_saved_takes_no_room() {
    play(&cluster!(1), include_str!("saved/room.sh"), "");
}

#[test]
fn a_standard_error_that_hangs_or_is_full_costs_no_work() {
    play(&cluster!(1), include_str!("saved/messages.sh"), "");
}

#[test]
fn processes_that_exit_during_a_save_keep_their_status() {
    play(&cluster!(1), include_str!("saved/exits.sh"), &ssi_tests::scaled(3, 40).to_string());
}

#[test]
fn python_prints_whole_lines_at_once() {
    play(&cluster!(1), include_str!("saved/printing.sh"), &other_user());
}

#[test]
fn the_sockets_and_locks_of_ordinary_runtimes_are_saved() {
    play(&cluster!(2), include_str!("saved/runtimes.sh"), &other_user());
}

#[test]
#[ignore = "long"]
fn a_java_program_is_saved_as_it_comes() {
    play(&cluster!(2), include_str!("saved/java.sh"), "");
}

#[test]
fn jobs_that_earlier_releases_have_saved_are_resumed() {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/launch/saved/released");
    let cluster = cluster!(1);
    for release in ["0.3.0", "0.4.0"] {
        play(&cluster, include_str!("saved/released.sh"), &format!("{} {release}", quoted(fixture)));
    }
}

#[test]
#[ignore = "long"]
fn obstacles_are_named_and_no_job_runs_twice() {
    play(&cluster!(3), include_str!("saved/refusals.sh"), &other_user());
}

#[test]
#[ignore = "long"]
fn a_drain_and_the_time_limit_save_and_requeue_a_batch_job() {
    let cluster = cluster!(4);
    play(&cluster, include_str!("saved/queue.sh"), &format!("{} 40", build_traffic(&cluster, MPICH)));
}

#[test]
#[ignore = "long"]
fn a_job_passes_three_requeues_under_slurm() {
    requeue_under_slurm("");
}

#[test]
#[ignore = "long"]
fn a_job_that_loses_ranks_under_slurm_is_requeued_and_goes_back() {
    requeue_under_slurm("--every=1h");
}

fn requeue_under_slurm(every: &str) {
    let cluster = cluster!(3);
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: needs root");
    }
    // This mount is in the cluster's own namespace.
    cluster.ok(1, "mkdir /ssi/work");
    cluster
        .inside_ok(None, &format!("{} --dir {} mount /media", quoted(ssi_binary()), cluster.dir.display()));
    let slurm = match Slurm::with_cgroups(&cluster).or_else(|_| Slurm::start(&cluster)) {
        Ok(slurm) => slurm,
        Err(missing) => return println!("{missing}"),
    };
    let program = build_traffic(&cluster, OPEN_MPI);
    let scenario = [include_str!("saved/prelude.sh"), include_str!("saved/slurm.sh")].concat();
    let child = slurm.command(&format!(
        "cd /media/work && exec bash {} {program} {every}",
        file(&cluster, "scenario", &scenario)
    ));
    let ran = ssi_tests::run(child);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

#[test]
#[ignore = "long"]
fn a_saved_job_outlives_an_upgrade_of_ssi() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3);
    play(&cluster, include_str!("saved/upgrade.sh"), &file(&cluster, "newer", ""));
}

#[test]
#[ignore = "long"]
fn full_tcp_queues_are_saved_with_little_memory() {
    play(&cluster!(2), include_str!("saved/queues.sh"), "");
}

#[test]
#[ignore = "long"]
fn a_save_waits_only_for_the_files_of_its_own_job() {
    let cluster = cluster!(3, ssi_tests::QUICK_DETECTION);
    cluster
        .ok(1, "ssi fs status --wait && mkdir /ssi/lone && ssi fs setstripe --copies 1 -c 1 -i 3 /ssi/lone");
    std::thread::scope(|scope| {
        scope.spawn(|| play(&cluster, include_str!("saved/unavailable.sh"), ""));
        cluster.ok(2, "until [ -e /ssi/ready ]; do sleep 0.1; done");
        cluster.kill_node(3);
    });
}

#[test]
#[ignore = "long"]
fn a_save_and_a_checkpoint_keep_closed_files_through_a_power_cut() {
    let cluster = cluster!(3);
    if !crate::files::stores::use_loop_devices(&cluster) {
        return;
    }
    for kind in ["job", "process"] {
        play(&cluster, include_str!("saved/closed_files.sh"), kind);
        crate::files::stores::cut_power(&cluster, &[1, 2, 3]);
        let last = cluster.ok(2, &format!("cd /ssi/{kind}; cat $(seq 20) | tr -cd x | wc -c"));
        assert_eq!(last, "2000000", "{kind}");
    }
}

#[test]
fn a_program_that_ignores_sigtrap_and_has_its_memory_open_is_saved() {
    play(&cluster!(1), include_str!("saved/compiler.sh"), &other_user());
}

#[test]
fn connections_are_saved_at_every_stage_of_their_closing() {
    play(&cluster!(2), include_str!("saved/closing.sh"), "");
}

#[test]
fn a_late_signal_spoils_no_result_and_an_obstacle_is_named_early() {
    play(&cluster!(1), include_str!("saved/unsaved.sh"), "");
}

#[test]
fn the_network_of_a_job_uses_the_fastest_rail() {
    let cluster = cluster!(2);
    for k in [1, 2] {
        cluster.inside_ok(Some(&cluster.network(k)), &format!("ip address add 10.78.0.{k}/24 dev eth0"));
        cluster.ok(1, &format!("ssi node describe {k} 'ssi.rails=10.77.0.{k}/24@1000 10.78.0.{k}/24@25000'"));
    }
    for (is_off, subnet) in [(0, "10.78.0"), (1, "10.77.0")] {
        let launch =
            format!("SSIRUN_NO_RAILS={is_off} ssirun --checkpoint {is_off} -H node1,node2 bridge fdb");
        let tunnels = cluster.ok(
            1,
            &format!("cd /ssi; PATH=$PATH:/usr/sbin {launch} </dev/null | grep -o 'dst [^ ]*' | sort"),
        );
        assert_eq!(tunnels, format!("dst {subnet}.1\ndst {subnet}.2"));
    }
}
