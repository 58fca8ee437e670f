//! The queue's records of what jobs have used.

use super::{assert_contains, contains_jobs, show, submit, wait_for};
use crate::files::stores::{await_up, halt};
use crate::launch::{OTHER_USER, TIMEOUT};
use serde_json::Value;
use ssi_tests::{cluster, wait_until};

#[test]
fn records_count_all_nodes_and_outlive_the_cluster() {
    let cluster = cluster!(3, "--cpus", "2");
    // Each rank uses one second of processor time by the exact clock; `ulimit -t` only counts samples.
    let spin = "/usr/bin/python3 -c \"import time\nwhile time.process_time() < 1: pass\"";
    let script = &format!("ssirun sh -c '{spin}; dd if=/dev/zero of=/dev/null bs=50M count=1'; exit 3");
    let busy = submit(&cluster, "-A physics -N busy -l nodes=2", script);
    let late = submit(&cluster, "-A physics -l walltime=1", "sleep 1000");
    let cancelled = submit(&cluster, "-l nodes=1:ppn=2", "sleep 1000");
    wait_for(&cluster, &cancelled, "running");
    cluster.ok(1, &format!("ssi job kill {cancelled}"));
    for (id, state) in [(&busy, "completed"), (&late, "completed"), (&cancelled, "cancelled")] {
        wait_for(&cluster, id, state);
    }
    halt(&cluster, &[1, 2, 3]).iter().for_each(|network| cluster.start_node(network));
    await_up(&cluster);
    wait_until("the queue is back", TIMEOUT, || cluster.sh(3, "ssi usage --jobs").code == 0);

    let usage = |options: &str| -> Vec<Value> {
        serde_json::from_str(&cluster.ok(3, &format!("ssi usage --json {options}"))).unwrap()
    };
    let records = usage("--jobs");
    let record = |id: &str| records.iter().find(|record| record["id"] == id).unwrap();
    assert_eq!(
        [&busy, &late, &cancelled].map(|id| &record(id)["cause"]),
        ["exit", "time-limit", "cancelled"]
    );
    let of_busy = record(&busy);
    assert_eq!([&of_busy["exit_code"], &of_busy["cores"], &of_busy["nodes"]], [3, 2, 2]);
    let sums = usage("--by account,month");
    assert_eq!(sums.iter().map(|sum| &sum["runs"]).collect::<Vec<_>>(), [1, 2]);
    let seconds = |id: &str| record(id)["elapsed_s"].as_u64().unwrap();
    assert_eq!(sums[1]["core_s"], 2 * seconds(&busy) + seconds(&late));
    assert_eq!(usage("--account physics").len(), 2);
    assert!(usage("--until 2020-01-01").is_empty());
    assert_eq!(sums[1]["partial"], !contains_jobs());
    if contains_jobs() {
        assert!((2_000_000..4_000_000).contains(&of_busy["cpu_us"].as_u64().unwrap()), "{of_busy}");
        assert!(of_busy["peak_memory_bytes"].as_u64().unwrap() >= 100 << 20, "{of_busy}");
        assert_eq!(show(&cluster, &busy)["cpu_us"], of_busy["cpu_us"]);
        assert_contains(
            &cluster.ok(1, &format!("ssi pbs qstat -xf {busy}")),
            &["resources_used.cput = 00:00:0", "resources_used.mem = "],
        );
        assert_eq!(cluster.ok(1, &format!("{OTHER_USER} ssi usage --jobs --json")), "[]");
    }
}
