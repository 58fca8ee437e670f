//! A volume's node is cut off, killed or stopped.

use super::{LIMIT, check_filesystem, on_host, with_volume};
use crate::services::{host_file, lines};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::wait_until;
use std::path::Path;

#[test]
fn a_node_that_is_cut_off_under_a_writer_loses_no_synced_record_and_never_writes_again() {
    let (cluster, point) = with_volume!(3);
    let (synced, life, mount) =
        (host_file(&cluster, "synced"), cluster.life(1, 3), format!("ssi volume mount v {point}"));
    // The unsynced files leave dirty pages, which the old node's kernel tries to write later.
    let record =
        format!("echo $n >> records && sync records && echo $n >> {synced} && seq 9999 > junk$((n % 50))");
    cluster.ok(3, &mount);
    cluster.ok(
        3,
        &format!("cd {point}; n=1; while {record}; do n=$((n + 1)); done < /dev/null > /dev/null 2>&1 &"),
    );
    wait_until("records are synced", LIMIT, || lines(&synced).len() >= 20);
    let (digest, mut before) = (|| cluster.ok(2, "dd if=/ssi/.volumes/v bs=1M | cksum"), String::new());
    cluster.lose_packets_while(3, || {
        cluster.wait_state(2, 3, "DOWN", LIMIT);
        wait_until("node 2 has mounted it", LIMIT, || cluster.sh(2, &mount).code == 0);
        cluster.ok(2, &format!("rm {point}/junk* && echo node2 >> {point}/records && ssi volume unmount v"));
        before = digest();
    });
    wait_until("node 3 has rejoined", LIMIT, || cluster.life(1, 3) > life && cluster.state(3, 3) == "UP");
    assert_eq!(digest(), before);
    check_filesystem(&cluster, 3);
    let records = cluster.ok(3, &format!("{mount} > /dev/null && cat {point}/records"));
    assert!(
        records.starts_with(&(lines(&synced).join("\n") + "\n")) && records.ends_with("node2"),
        "{records}"
    );
}

#[test]
fn stopping_a_node_unmounts_its_volumes() {
    let (cluster, point) = with_volume!(3);
    cluster.ok(3, &format!("ssi volume mount v {point}"));
    cluster.ok(3, &format!("cd {point}; echo unsynced > file; sleep 999 < file > /dev/null 2>&1 &"));
    on_host(&cluster, 3, &["node", "stop"]);
    let header = cluster.ok(1, "/sbin/dumpe2fs -h /ssi/.volumes/v");
    assert!(header.contains("has_journal") && !header.contains("needs_recovery"), "{header}");
    assert_eq!(
        cluster.ok(1, &format!("ssi volume mount v {point} > /dev/null && cat {point}/file")),
        "unsynced"
    );
}

#[test]
#[ignore = "long"]
fn a_signal_to_the_supervisor_syncs_them() {
    let (cluster, point) = with_volume!(3);
    let mount = format!("ssi volume mount v {point}");
    cluster.ok(3, &format!("{mount} && echo unsynced > {point}/file"));
    signal(&cluster.process(3, "ssi-keeper"), Signal::TERM);
    wait_until("node 1 has mounted it", LIMIT, || cluster.sh(1, &mount).code == 0);
    assert_eq!(cluster.ok(1, &format!("cat {point}/file")), "unsynced");
}

#[test]
fn ssi_init_can_exit_as_the_last_process_of_a_node_with_a_volume() {
    let (cluster, point) = with_volume!(2);
    cluster.ok(2, &format!("ssi volume mount v {point} && echo unsynced > {point}/file"));
    for (name, pids) in
        ["ssi-keeper", "ssid", "ssid-data", "ssi-init"].map(|name| (name, cluster.process(2, name)))
    {
        signal(&pids, Signal::KILL);
        wait_until(&format!("{name} has exited"), LIMIT, || {
            !Path::new(&format!("/proc/{}", pids[0])).exists()
        });
    }
}
