//! Jobs that start and report through relays. Node 1 has the input, node 2 relays for 2 to 4, and node 5 for itself.

use super::{NODES, TIMEOUT, fails, file, finish, start};
use ssi_tests::{Cluster, cluster, wait_until};
use std::process::Child;

const RUN: &str = "SSIRUN_DIRECT_MAX=1 ssirun -hosts node1,node2,node3,node4,node5 -ppn 1";

fn await_processes(cluster: &Cluster, pattern: &str, count: &str) {
    let found = || cluster.sh(1, &format!("pgrep -fc '^({pattern})'")).out.trim() == count;
    wait_until(&format!("{count} processes match {pattern}"), TIMEOUT, found);
}

fn sleeping_job(cluster: &Cluster) -> Child {
    let job = start(cluster, 1, &format!("{RUN} sleep 1000; exit $?"));
    await_processes(cluster, "sleep 1000", "5");
    await_processes(cluster, "ssi-job-agent .* relay", "2");
    job
}

#[test]
fn relays_carry_output_fences_and_exit_codes() {
    let cluster = cluster!(5);
    assert_eq!(cluster.ok(1, &format!("{RUN} {NODES}")), "12345");
    assert_eq!(cluster.ok(1, &format!("echo text | {RUN} --stdin 3 -l cat")), "[3] text");
    assert_eq!(cluster.ok(1, &format!("{RUN} seq 200000 | wc -lc | xargs")), "1000000 6444475");
    let exchange = r#"#!/bin/bash
        ask() { echo "cmd=$*" >&$PMI_FD; read -r reply <&$PMI_FD; }
        ask init pmi_version=1 pmi_subversion=1
        ask get_my_kvsname; space=${reply##*kvsname=}; space=kvsname=${space%% *}
        ask put $space key=k$PMI_RANK value=$HOSTNAME
        ask barrier_in
        ask get $space key=k$(((PMI_RANK + 1) % 5)); echo ${reply##*value=node}
        ask finalize"#;
    let exchange = file(&cluster, "exchange", exchange);
    assert_eq!(
        cluster.ok(1, &format!("unset HOSTNAME; {RUN} -l {exchange} | sort | cut -c5 | xargs")),
        "2 3 4 5 1"
    );
    fails(&cluster, &format!("{RUN} sh -c 'exit $((PMI_RANK == 2 ? 7 : 0))'"), 7, &[]);
    fails(&cluster, &format!("{RUN} sh -c '[ $PMI_RANK = 3 ] && kill -9 $$; sleep 1000'"), 137, &["node4"]);
    fails(&cluster, "SSIRUN_DIRECT_MAX=many ssirun -n 1 true", 2, &["SSIRUN_DIRECT_MAX", "many"]);
    await_processes(&cluster, "sleep 1000|ssi-job-agent", "0");
}

#[test]
#[ignore = "long"]
fn no_relay_outlives_its_job() {
    let cluster = cluster!(5, "--lease=5s", "--failure-timeout=20s");
    for _ in 0..10 {
        cluster.ok(1, &format!("seq 60 | xargs -P6 -n1 env {RUN} true"));
    }
    await_processes(&cluster, "ssi-job-agent", "0");
}

#[test]
#[ignore = "long"]
fn a_lost_relay_or_inner_node_ends_the_job_and_leaves_no_rank() {
    let cluster = cluster!(5, "--lease=2s", "--failure-timeout=3s");
    let kill =
        |what: &str| drop(cluster.ok(1, &format!("kill -9 $(pgrep -f '^{what}' | sort -n | head -1)")));
    let faults: [(&dyn Fn(), i32, &str); 3] = [
        (&|| kill("ssirun"), 137, ""),
        (&|| kill("ssi-job-agent .* relay"), 255, "relay on node2 has ended"),
        (&|| cluster.kill_node(2), 255, "node2 is DOWN"),
    ];
    for (fault, code, message) in faults {
        let job = sleeping_job(&cluster);
        fault();
        let ran = finish(job);
        assert!(ran.code == code && ran.err.contains(message), "{ran:?}");
        await_processes(&cluster, "sleep 1000|ssi-job-agent", "0");
    }
}
