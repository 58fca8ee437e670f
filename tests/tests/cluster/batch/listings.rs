//! What listings and messages call a job and its end.

use super::{submit, wait_for};
use ssi_tests::cluster;

#[test]
fn the_list_tells_a_failure_from_a_success_and_the_json_keeps_its_state() {
    let cluster = cluster!(2);
    wait_for(&cluster, &submit(&cluster, "-N sweep -J 0,3", "exit $PBS_ARRAY_INDEX"), "completed");
    assert_eq!(
        cluster.ok(1, "ssi jobs -t --all | tail -n +2 | tr -s ' ' | cut -d ' ' -f 1,4,8-"),
        "1[].ssi failed sweep (exit code 1)\n1[0].ssi completed sweep\n1[3].ssi failed sweep (exit code 3)"
    );
    assert_eq!(cluster.ok(1, "ssi jobs -t --all --json | grep -o completed | wc -l"), "3");
}

#[test]
fn a_failed_dependency_is_named_as_it_is_listed() {
    let cluster = cluster!(2);
    let (array, plain) = (submit(&cluster, "-J 1-2", "false"), submit(&cluster, "", "false"));
    for (given, named) in [(&array[..], "1[].ssi"), ("1", "1[].ssi"), ("1[2]", "1[2].ssi"), (&plain, "4.ssi")]
    {
        let id = submit(&cluster, &format!("-W 'depend=afterok:{given}'"), "true");
        let message = format!("its dependency afterok:{named} can never be met");
        assert_eq!(wait_for(&cluster, &id, "cancelled")["message"], message);
    }
}
