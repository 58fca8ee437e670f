//! Saving a batch job costs it neither work nor output. The scenarios are the scripts in `saves/`.

use crate::launch::{file, finish, start};
use ssi_tests::cluster;

fn play(scenario: &str) {
    let cluster = cluster!(2);
    let parts = [include_str!("../launch/saved/prelude.sh"), include_str!("saves/prelude.sh"), scenario];
    let script = file(&cluster, "scenario", &parts.concat());
    let ran = finish(start(
        &cluster,
        1,
        &format!("mkdir /ssi/work && cd /ssi/work && exec bash {script} </dev/null"),
    ));
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

#[test]
fn a_requeue_saves_a_stopped_job_and_starts_it_afresh_after_a_failed_save() {
    play(include_str!("saves/requeue.sh"));
}

#[test]
fn a_second_submission_continues_the_output_and_no_other_job_gets_the_result() {
    play(include_str!("saves/again.sh"));
}

#[test]
#[ignore = "long"]
fn a_save_is_tried_until_the_time_limit() {
    play(include_str!("saves/time_limit.sh"));
}

#[test]
#[ignore = "long"]
fn steps_and_logs_pass_only_to_the_job_that_continues_them() {
    play(include_str!("saves/steps.sh"));
}

#[test]
#[ignore = "long"]
fn a_drain_costs_neither_of_two_launches_its_work() {
    play(include_str!("saves/drain.sh"));
}
