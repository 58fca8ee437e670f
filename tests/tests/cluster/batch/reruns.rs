//! Jobs that go back into the queue.

use super::{read, show, submit, wait_for};
use crate::launch::{TIMEOUT, fails};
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
}
