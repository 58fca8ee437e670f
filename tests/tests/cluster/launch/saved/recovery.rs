//! Jobs that go back to their last save, with their files: `ssirun --checkpoint --every`.

use super::super::{file, finish, start};
use super::{MPICH, build_traffic, other_user};
use crate::files::stores::{cut_power, use_loop_devices};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster, quoted};
use std::process::Child;

fn begin(cluster: &Cluster, node: u32, script: &str) -> Child {
    start(
        cluster,
        node,
        &format!(
            "cd /ssi; as={} exec bash -c {} </dev/null",
            other_user(),
            quoted(format!(". ./prelude; {script}"))
        ),
    )
}

fn succeeds(script: Child) {
    let ran = finish(script);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

fn play(cluster: &Cluster, node: u32, script: &str) {
    succeeds(begin(cluster, node, script));
}

fn prepare(cluster: &Cluster) {
    let prelude =
        file(cluster, "prelude", concat!(include_str!("prelude.sh"), include_str!("recovery/prelude.sh")));
    let worker = file(cluster, "worker.py", include_str!("recovery/worker.py"));
    cluster.ok(1, &format!("ssi fs status --wait && install -m 644 {prelude} {worker} /ssi && sync /ssi/*"));
    play(cluster, 1, "prepare; ssi fs sync");
}

#[test]
#[ignore = "long"]
fn a_job_outlives_a_node_with_its_files() {
    let cluster = cluster!(3, QUICK_DETECTION);
    prepare(&cluster);
    let job = begin(&cluster, 1, "launch -H node2,node3 --ppn 1 || fail $?");
    play(&cluster, 1, "save_and_go_on; echo mine >run/rank1/other");
    cluster.kill_node(3);
    play(&cluster, 1, "reach 6 2; rm watch/hold6");
    succeeds(job);
    play(&cluster, 1, "check_result '4 5 6'; grep mine run/rank1/other && grep 'node3 is DOWN' err || fail");
}

#[test]
#[ignore = "long"]
fn a_job_outlives_a_node_that_dies_before_it_has_started_its_ranks() {
    let cluster = cluster!(3, "--failure-timeout=20s");
    prepare(&cluster);
    // The supervisor would replace the stopped daemon, whose successor could start the ranks.
    let _unkept = cluster.unkept(3);
    ssi_tests::faults::signal(&cluster.process(3, "ssid"), rustix::process::Signal::STOP);
    let job = begin(&cluster, 1, "launch -H node2,node3 --ppn 1 || fail $?");
    play(&cluster, 1, "await '[ -n \"$(launch_id)\" ]'");
    cluster.kill_node(3);
    play(&cluster, 1, "rm watch/hold*");
    succeeds(job);
    play(&cluster, 1, "diff <(digest plain/run) <(digest run) && grep 'node3) is DOWN' err || fail");
}

#[test]
fn the_same_command_takes_a_job_without_a_save_back_to_its_start() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(
        &cluster,
        1,
        "launch -n 2 & reach 3 1; kill_launcher $!; launch -n 2 & reach 3 2; rm watch/hold*; wait $! || fail $?",
    );
    play(&cluster, 2, "check_result '1 2 3'");
}

#[test]
#[ignore = "long"]
fn a_recovery_spares_the_work_of_others() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/conflicts.sh"));
}

#[test]
#[ignore = "long"]
fn what_could_not_be_undone_is_refused() {
    let (cluster, elsewhere) = (cluster!(2), tempfile::tempdir_in("/var/tmp").unwrap());
    prepare(&cluster);
    play(
        &cluster,
        1,
        &format!("as= elsewhere={}\n{}", quoted(elsewhere.path()), include_str!("recovery/refusals.sh")),
    );
}

#[test]
#[ignore = "long"]
fn changes_are_recorded_across_restarts_of_the_data_daemons() {
    let cluster = cluster!(3);
    prepare(&cluster);
    let job = begin(&cluster, 1, "launch -H node1,node2 -o out; [ $? = 143 ]");
    play(&cluster, 1, "reach 3 1; ssi job save --continue $(launch_id)");
    for node in [1, 2] {
        let daemons = cluster.process(node, "ssid-data");
        assert_eq!(daemons.len(), 1);
        ssi_tests::kill(daemons[0]);
    }
    play(&cluster, 1, "rm watch/hold3; reach 6 1; ssi job kill $(launch_id)");
    succeeds(job);
    play(&cluster, 3, "rm watch/hold6; launch -H node1,node2 -o out || fail $?; check_result '4 5 6'");
}

#[test]
#[ignore = "long"]
fn the_same_command_recovers_after_a_power_cut() {
    let cluster = cluster!(3);
    if !use_loop_devices(&cluster) {
        return;
    }
    prepare(&cluster);
    let job = begin(&cluster, 1, "launch -H node2,node3");
    play(&cluster, 1, "save_and_go_on; sync watch/*");
    cut_power(&cluster, &[1, 2, 3]);
    finish(job);
    play(&cluster, 2, "rm -f watch/hold*; launch -H node2,node3 || fail $?; check_result '4 5 6'");
}

#[test]
#[ignore = "long"]
fn a_batch_job_outlives_its_first_node() {
    lose_node_of_batch_job(1, "");
}

#[test]
#[ignore = "long"]
fn a_batch_job_outlives_its_second_node() {
    lose_node_of_batch_job(2, "");
}

#[test]
#[ignore = "long"]
fn a_subjob_outlives_its_first_node() {
    lose_node_of_batch_job(1, "-J 1-2:2");
}

#[test]
#[ignore = "long"]
fn a_job_of_openpbs_goes_on_when_it_is_submitted_again_or_requeued() {
    let cluster = cluster!(3, QUICK_DETECTION);
    prepare(&cluster);
    let job = begin(&cluster, 1, include_str!("recovery/openpbs.sh"));
    play(&cluster, 1, "save_and_go_on; sync watch/*");
    cluster.kill_node(3);
    succeeds(job);
}

fn lose_node_of_batch_job(place: u32, flags: &str) {
    let cluster = cluster!(3, QUICK_DETECTION);
    prepare(&cluster);
    let script = "echo begin; uniq $PBS_NODEFILE >../watch/nodes; sync ../watch/nodes\n\
        ssirun --checkpoint ../saved --every 1h --keep ../watch /usr/bin/python3 ../worker.py; echo end $?";
    let script = file(&cluster, "script", script);
    let submit = format!(
        "ssi job submit -d run -j oe -o /ssi/ -N log -l select=2:ncpus=1,place=scatter {flags} {script}"
    );
    play(&cluster, 1, &format!("ssi node drain 1; umask 0; save_and_go_on $({submit} | sed 's/]/1]/')"));
    cluster.ok(1, "ssi node undrain 1; sync /ssi/watch/*");
    cluster.kill_node(cluster.ok(1, &format!("sed -n {place}s/node//p /ssi/watch/nodes")).parse().unwrap());
    play(&cluster, 1, "reach 6 2");
    play(
        &cluster,
        1,
        "rm watch/hold6; await 'grep ^end log.o*'; cat log.o*; grep ^step log.o* >run/out; check_result '4 5 6'",
    );
    assert_eq!(cluster.ok(1, "grep ^end /ssi/log.o*; ls -A /ssi | grep keep; true"), "end 0");
}

#[test]
#[ignore = "long"]
fn an_mpi_job_that_is_saved_all_the_time_outlives_a_node() {
    let cluster = cluster!(3, QUICK_DETECTION);
    prepare(&cluster);
    let program = build_traffic(&cluster, MPICH);
    let script = format!(
        "as=; start --every 1s -H node1,node2,node3 {program} stop; await 'grep -q gone.back err'
        lines=$(wc -l <out); progress 3; save; start --every 1s -H node1,node2,node3 {program} stop; progress 3
        touch stop; ends_with 0; check_rounds; grep 'gone back to its last save' err"
    );
    let job = begin(&cluster, 1, &script);
    play(&cluster, 1, "await 'ls saved | grep anchor >>seen; [ $(sort -u seen | wc -l) -ge 4 ]'");
    cluster.kill_node(3);
    succeeds(job);
}

#[test]
#[ignore = "long"]
fn old_data_gives_way_when_the_stores_are_full() {
    let cluster = cluster!(3);
    if use_loop_devices(&cluster) {
        prepare(&cluster);
        play(&cluster, 1, include_str!("recovery/full.sh"));
    }
}

#[test]
#[ignore = "long"]
fn links_mislead_no_recovery() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/links.sh"));
}

#[test]
#[ignore = "long"]
fn a_recovery_keeps_to_permissions_and_quotas() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/rights.sh"));
}

#[test]
#[ignore = "long"]
fn a_renamed_directory_takes_no_file_of_another_program_back() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/renamed.sh"));
}

#[test]
#[ignore = "long"]
fn a_restored_directory_takes_new_names_while_its_old_inode_is_held() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/held.sh"));
}

#[test]
#[ignore = "long"]
fn a_rank_makes_no_name_without_an_undo_record() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/commands.sh"));
}

#[test]
#[ignore = "long"]
fn a_half_restored_file_is_not_kept() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/interrupted.sh"));
}

#[test]
#[ignore = "long"]
fn concurrent_recoveries_share_a_quota() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/quota.sh"));
}

#[test]
#[ignore = "long"]
fn kept_open_files_are_warned_of_and_the_highest_descriptor_returns() {
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/descriptors.sh"));
}

#[test]
#[ignore = "long"]
fn other_users_are_no_part_of_a_job() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    prepare(&cluster);
    play(&cluster, 1, include_str!("recovery/users.sh"));
}
