//! Jobs that go back into the queue.

use super::{assert_contains, read, show, submit, wait_for};
use crate::launch::{TIMEOUT, fails};
use ssi_tests::running::wait_count;
use ssi_tests::{cluster, wait_until};

#[test]
fn a_job_runs_again_after_a_warning_a_drain_and_the_loss_of_a_node() {
    let cluster = cluster!(4, "--cpus", "1");
    let script = "trap 'echo warned; ssi job requeue $PBS_JOBID' USR1; echo run $SSI_RESTART_COUNT\n\
                  [ $SSI_RESTART_COUNT = 1 ] || for second in $(seq 1000); do sleep 1 & wait; done";
    let warned = submit(&cluster, "-r y -o warned -l walltime=1000 --signal B:USR1@997", script);
    assert_eq!(wait_for(&cluster, &warned, "completed")["restarts"], 1);
    assert_eq!(read(&cluster, "warned"), "run 0\nwarned\nrun 1\n");

    let script = "trap 'ssi pbs qalter -r n $PBS_JOBID; exit' TERM; echo $SSI_RESTART_COUNT\n\
                  [ $SSI_RESTART_COUNT = 1 ] || while :; do sleep 0.1 & wait; done";
    let altered = submit(&cluster, "-r y -o altered", script);
    wait_until("the job has written", TIMEOUT, || read(&cluster, "altered") == "0\n");
    cluster.ok(1, &format!("ssi job requeue {altered}"));
    wait_for(&cluster, &altered, "completed");
    assert_eq!(read(&cluster, "altered"), "0\n1\n");

    let fixed = submit(&cluster, "-r n -l nodes=node1", "sleep 1000");
    wait_for(&cluster, &fixed, "running");
    fails(&cluster, &format!("ssi job requeue {fixed}"), 1, &["rerunnable"]);
    cluster.ok(1, "ssi node drain 2");
    let id = submit(&cluster, "-r y -o moves", "echo $SSI_RESTART_COUNT $(hostname); sleep 1000");
    let has_written = |text: &str| wait_until(text, TIMEOUT, || read(&cluster, "moves") == text);
    has_written("0 node3\n");
    cluster.ok(1, "ssi node drain 3 --requeue");
    has_written("0 node3\n1 node4\n");
    cluster.ok(1, "ssi node undrain 2");
    cluster.kill_node(4);
    has_written("0 node3\n1 node4\n2 node2\n");
    assert_eq!(show(&cluster, &id)["restarts"], 2);
    assert_eq!(
        cluster.ok(1, "ssi usage --jobs | grep -Eo 'requeued|node-lost' | xargs"),
        "requeued requeued requeued node-lost"
    );
    assert_eq!(cluster.ok(1, "ssi usage --by user").matches('+').count(), 2);
}

#[test]
fn a_script_that_ignores_the_loss_of_a_node_is_run_again_or_says_so() {
    let cluster = cluster!(4, "--cpus", "2");
    let script = "[ $SSI_RESTART_COUNT = 1 ] || ssirun sleep 1246; exit 0";
    let [again, once] =
        ["y", "n"].map(|rerun| submit(&cluster, &format!("-r {rerun} -l nodes=node1+node4"), script));
    let dependent = submit(&cluster, &format!("-W depend=afterok:{again}"), "true");
    wait_count(&cluster, "sleep 1246", 4);
    cluster.kill_node(4);
    assert_eq!(
        wait_for(&cluster, &once, "completed")["message"],
        "node 4 went down, but the script exited with 0"
    );
    assert_eq!(wait_for(&cluster, &again, "queued")["restarts"], 1);
    assert_eq!(show(&cluster, &dependent)["state"], "queued");
}

#[test]
fn a_raised_time_limit_brings_another_warning_and_a_requeued_job_can_be_held() {
    let cluster = cluster!(2);
    let script = "trap 'echo warned' USR1; [ $SSI_RESTART_COUNT = 1 ] || while :; do sleep 0.1 & wait; done";
    let id = submit(&cluster, "-n -r y -o out -l walltime=1000 --signal B:USR1@997", script);
    wait_until("the first warning", TIMEOUT, || read(&cluster, "out") == "warned\n");
    cluster.ok(1, &format!("ssi pbs qalter -l walltime=1002 {id}"));
    wait_until("the second warning", TIMEOUT, || read(&cluster, "out") == "warned\nwarned\n");
    cluster.ok(1, &format!("ssi job requeue --hold {id}"));
    wait_for(&cluster, &id, "queued");
    assert_contains(&cluster.ok(1, &format!("ssi pbs qstat -f {id}")), &["job_state = H", ":excl"]);
    cluster.ok(1, &format!("ssi job release {id}"));
    assert_eq!(wait_for(&cluster, &id, "completed")["restarts"], 1);
}
