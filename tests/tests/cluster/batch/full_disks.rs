//! The queue on a node whose state directory fills its disk.

use super::{TIMEOUT, show, submit, wait_for};
use ssi_tests::{Cluster, cluster, wait_until};

fn give_node_3_a_small_disk(cluster: &Cluster) {
    let (network, before) = (cluster.network(3), cluster.life(1, 3));
    cluster.onto_small_disk(&network, 8_192, TIMEOUT);
    wait_until("node 3 is back", TIMEOUT, || {
        cluster.life(1, 3) > before && cluster.sh(3, "ssi nodes | grep -cw UP").out == "3\n"
    });
}

#[test]
fn a_replica_catches_up_once_there_is_room() {
    let cluster = cluster!(3);
    give_node_3_a_small_disk(&cluster);
    let await_stored = |text: &str| {
        let search = format!("grep -rq {text} {}/queue", cluster.node_dir(3).display());
        wait_until(&format!("node 3 has {text}"), TIMEOUT, || cluster.inside_sh(None, &search).code == 0);
    };
    submit(&cluster, "", "#PBS -h\n: before-filling");
    await_stored("before-filling");
    cluster.fill_disk(3);
    for _ in 0..3 {
        submit(&cluster, "", &format!("#PBS -h\n: {} while-full", "x".repeat(60_000)));
    }
    cluster.make_room(3);
    submit(&cluster, "", "#PBS -h\n: after-freeing");
    await_stored("after-freeing");
}

#[test]
fn a_full_node_gets_no_job_until_there_is_room() {
    let cluster = cluster!(3);
    give_node_3_a_small_disk(&cluster);
    let pinned = submit(&cluster, "", "#PBS -h\n#PBS -l nodes=node3\ntrue");
    cluster.fill_disk(3);
    cluster.ok(2, &format!("ssi job release {pinned}"));
    let array = submit(&cluster, "", "#PBS -J 1-6\n#PBS -l place=excl\ntrue");
    assert_eq!(wait_for(&cluster, &array, "completed")["exit_code"], 0);
    assert_eq!(show(&cluster, &pinned)["state"], "queued");
    cluster.make_room(3);
    assert_eq!(wait_for(&cluster, &pinned, "completed")["exit_code"], 0);
}

#[test]
fn a_job_whose_node_fills_up_keeps_its_exit_code_and_its_record() {
    let cluster = cluster!(3);
    give_node_3_a_small_disk(&cluster);
    let id = submit(
        &cluster,
        "-l nodes=node3",
        "cd $PBS_O_WORKDIR; : > runs; until [ -e end ]; do sleep 0.05; done; exit 7",
    );
    wait_until("the job runs", TIMEOUT, || cluster.dir.join("runs").exists());
    cluster.fill_disk(3);
    std::fs::write(cluster.dir.join("end"), "").unwrap();
    assert_eq!(wait_for(&cluster, &id, "completed")["exit_code"], 7);
    let records: serde_json::Value = serde_json::from_str(&cluster.ok(3, "ssi usage --jobs --json")).unwrap();
    assert_eq!((&records[0]["id"], &records[0]["exit_code"]), (&id.into(), &7.into()));
}
