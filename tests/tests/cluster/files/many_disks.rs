//! Nodes with several disks: each is a store that is added, drained, lost and replaced alone.

use super::stores::{on_host, reboot};
use super::{PATIENCE, StopOnDrop, is_root};
use serde_json::Value;
use ssi_tests::{Cluster, cluster, quoted, wait_until};
use std::collections::BTreeSet;

fn json(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_str(&cluster.sh(1, &format!("ssi fs {command} --json")).out).unwrap()
}

fn disk(cluster: &Cluster, node: u32, disk: u32) -> Value {
    let status = json(cluster, "status");
    let mut disks = status["disks"].as_array().unwrap().iter();
    disks.find(|found| found["node"] == node && found["disk"] == disk).cloned().unwrap_or_default()
}

fn await_state(cluster: &Cluster, node: u32, number: u32, state: &str) {
    wait_until(&format!("disk {node}:{number} is {state}"), 2 * PATIENCE, || {
        disk(cluster, node, number)["store"] == state
    });
}

fn objects(cluster: &Cluster, directory: &str) -> u64 {
    on_host(cluster, &format!("find {directory}/objects -type f | wc -l")).trim().parse().unwrap()
}

fn reload(cluster: &Cluster, node: u32) {
    on_host(cluster, &format!("{} node reload --dir node{node}", quoted(ssi_tests::ssi_binary())));
}

const FILL: &str = "cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 .; for i in $(seq 60); do stdbuf -o1M seq $i 30000 > f$i; done; ssi fs sync";
const VERIFY: &str = "cd /ssi; for i in $(seq 60); do seq $i 30000 | cmp - <(dd if=f$i iflag=direct bs=1M status=none) || exit; done";

#[test]
fn a_new_cluster_has_all_its_disks_in_service() {
    let cluster = cluster!(1, "--disks", "3");
    let status = json(&cluster, "status");
    let states: Vec<_> = status["disks"].as_array().unwrap().iter().map(|disk| &disk["store"]).collect();
    assert_eq!(states, ["up"; 3], "{status}");
}

#[test]
fn every_disk_takes_copies_and_is_drained_added_and_removed_alone() {
    let cluster = cluster!(3, "--disks", "2");
    cluster.ok(1, FILL);
    for layout in json(&cluster, "getstripe /ssi/f*").as_array().unwrap() {
        let nodes: BTreeSet<_> =
            layout["current_copies"][0].as_array().unwrap().iter().map(Value::as_u64).collect();
        assert_eq!(nodes.len(), 2, "{layout}");
    }
    wait_until("the client has given back its spare files", PATIENCE, || {
        json(&cluster, "status")["files"] == 60
    });
    for (node, number, name) in [(1, 0, "node1/ost"), (2, 1, "node2/ost1"), (3, 1, "node3/ost1")] {
        let (found, stored) = (disk(&cluster, node, number), objects(&cluster, name));
        assert!(
            stored > 5 && found["copies"] == stored && found["directory"].as_str().unwrap().ends_with(name),
            "{found}"
        );
    }
    assert_eq!(cluster.ok(2, "ssi fs df").lines().count(), 7);
    assert_eq!(json(&cluster, "df")[2]["disks"][1]["disk"], 1);
    assert!(!cluster.sh(2, "ssi doctor").out.contains("on one machine"));
    assert!(cluster.sh(1, "ssi fs drain 2:7").err.contains("has no disk \"7\""));
    assert!(cluster.sh(1, "ssi fs replace 2:1").err.contains("is not missing"));

    let second = cluster.node_dir(2).join("ost1");
    assert!(
        cluster
            .ok(1, &format!("ssi fs drain node2:{}", second.display()))
            .contains("disk 1 of node 2 is empty")
    );
    assert_eq!(objects(&cluster, "node2/ost1"), 0);
    assert!(objects(&cluster, "node2/ost") > 5);
    on_host(&cluster, "mkdir node2/added; sed -i 's|/ost1\"|/added\"|' node2/node.toml");
    reload(&cluster, 2);
    await_state(&cluster, 2, 2, "up");
    cluster.ok(1, &FILL.replace("f$i", "new$i"));
    assert!(objects(&cluster, "node2/added") > 0);
    let status = json(&cluster, "status --wait");
    // The machine's own disk may be nearly full.
    let is_whole = status["causes"].as_array().unwrap().iter().all(|cause| cause["cause"] == "low_space");
    assert!(is_whole && disk(&cluster, 2, 1).is_null(), "{status}");
    cluster.ok(3, VERIFY);
}

#[test]
fn a_store_that_is_emptied_under_its_daemon_leaves_the_service_and_can_be_replaced() {
    let cluster = cluster!(3, "--disks", "2");
    cluster.ok(1, FILL);
    // A stall during the writes may have left this store with the only current copy of a file.
    cluster.ok(1, "ssi fs status --wait");
    on_host(&cluster, "find node3/ost1 -mindepth 1 -delete");
    await_state(&cluster, 3, 1, "failed");
    assert_ne!(cluster.sh(1, "ssi node ok-to-stop 2").code, 0);
    cluster.ok(1, "ssi fs replace 3:1");
    cluster.ok(2, &format!("ssi fs check && {VERIFY}"));
}

#[test]
fn a_lost_disk_is_named_and_rebuilt_at_the_stores_rate_while_its_node_serves() {
    let cluster = cluster!(3, "--disks", "2");
    cluster.ok(1, FILL);
    cluster.ok(1, "ssi fs config --store-rebuild-rate 1; cd /ssi; for i in $(seq 12); do head -c 3M /dev/zero | stdbuf -o1M tr '\\0' x > g$i; done; ssi fs sync");
    reboot(&cluster, &[3], "mv node3/ost1 lost");
    await_state(&cluster, 3, 1, "failed");
    let status = json(&cluster, "status");
    let is_named = |cause: &Value| cause["cause"] == "store_out" && cause["node"] == 3 && cause["disk"] == 1;
    assert!(status["causes"].as_array().unwrap().iter().any(is_named), "{status}");
    assert!(disk(&cluster, 3, 0)["store"] == "up" && !cluster.node_dir(3).join("ost1").exists());
    cluster.ok(2, VERIFY);

    let daemon = cluster.process(3, "ssid-data");
    on_host(&cluster, "mkdir node3/ost1");
    std::thread::scope(|scope| {
        let replace = scope.spawn(|| cluster.ok(1, "ssi fs replace 3:1"));
        wait_until("the status shows the time left", PATIENCE, || {
            cluster.sh(2, "ssi fs status").out.contains("/s; about ")
        });
        cluster.ok(2, "ssi fs config --store-rebuild-rate 100");
        replace.join().unwrap();
    });
    let status = json(&cluster, "status");
    assert!(status["healthy"] == true && disk(&cluster, 3, 1)["store"] == "up", "{status}");
    assert_eq!(cluster.process(3, "ssid-data"), daemon);
    cluster.ok(2, &format!("ssi fs check; {VERIFY}"));
}

#[test]
fn a_disk_that_is_swapped_just_after_a_write_loses_nothing_unasked_or_in_silence() {
    let cluster = cluster!(2, "--disks", "2");
    let write = "for i in $(seq 24); do seq 30000 | dd of=f$i bs=$((i % 2 * 200 + 4))K iflag=fullblock conv=fsync status=none; done";
    cluster
        .ok(2, &format!("cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 -i 1 --copies 1 .; {write}"));
    on_host(&cluster, "mv node1/ost1 old; mkdir node1/ost1");
    let lost = objects(&cluster, "old");
    for place in ["1:1", "1"] {
        let refused = cluster.sh(1, &format!("ssi fs replace {place}"));
        assert!(refused.err.contains(&format!("only copy of data of {lost} file")), "{refused:?}");
    }
    cluster.sh(1, "ssi fs replace --discard-data 1:1");
    wait_until("the sizes are recorded", PATIENCE, || json(&cluster, "status")["unconfirmed"] == 0);
    assert_eq!(json(&cluster, "status")["damaged"], lost);
    let read = cluster
        .sh(1, "for f in /ssi/f*; do if cat $f > /dev/null; then seq 30000 | cmp - $f || exit; fi; done");
    assert_eq!((read.code, read.err.matches("Input/output error").count() as u64), (0, lost), "{read:?}");
    cluster.ok(2, "rm /ssi/f*; ssi fs status --wait");
}

struct ThawOnDrop<'a>(&'a Cluster, &'a str);

impl Drop for ThawOnDrop<'_> {
    fn drop(&mut self) {
        self.0.inside_sh(
            None,
            &format!("cd {}; mountpoint {1} && fsfreeze -u {1}", self.0.dir.display(), self.1),
        );
    }
}

#[test]
#[ignore = "long"]
fn no_synced_byte_is_lost_when_one_disk_hangs_one_dies_and_one_is_replaced_under_load() {
    if !is_root() || !std::path::Path::new("/dev/loop-control").exists() {
        return println!("skipped: needs root and loop devices");
    }
    let cluster = cluster!(3, "--disks", "3");
    let new_disk = "new() { f=$(mktemp -p .); truncate -s 512M $f; mkfs.ext4 -q $f; mount -o loop $f $1; }";
    cluster.ok(1, "ssi fs status --wait");
    let move_all =
        "for d in node?/ost node?/ost[12]; do mv $d old; mkdir $d; new $d; cp -a old/. $d; rm -r old; done";
    reboot(&cluster, &[1, 2, 3], &format!("{new_disk}; {move_all}"));
    cluster.ok(1, "ssi fs status --wait; ssi fs config --rebuild-delay 5; ssi fs setstripe -S 64K -c 3 /ssi");
    let shut_down = |path: &str| {
        let call = "import fcntl, os, struct, sys; assert os.path.ismount(sys.argv[1]); \
            fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587d, struct.pack(\"I\", 2))";
        on_host(&cluster, &format!("python3 -c '{call}' {path}"));
    };
    let more_files = || {
        let count = || cluster.ok(1, "ls /ssi | wc -l").parse::<u32>().unwrap();
        let before = count();
        wait_until("the writers go on", 2 * PATIENCE, || count() >= before + 20);
    };
    let counts = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&cluster, 1, "/ssi");
        let write = |node: u32| {
            let each = format!(
                "seq $i $((i + 50000)) | dd of={node}.$i bs=1M iflag=fullblock conv=fsync status=none || exit"
            );
            let script = format!(
                "cd /ssi; i=0; while [ ! -e stop ]; do i=$((i + 1)); {each}; sleep 0.2; done; echo $i"
            );
            let mut command = cluster.command(node, &["bash", "-c", &script]);
            scope.spawn(move || command.output().unwrap())
        };
        let writers = [1, 2].map(write);
        more_files();

        let frozen = ThawOnDrop(&cluster, "node1/ost1");
        on_host(&cluster, "fsfreeze -f node1/ost1");
        await_state(&cluster, 1, 1, "failed");
        more_files();
        assert!([0, 2].iter().all(|other| disk(&cluster, 1, *other)["store"] == "up"));
        drop(frozen);
        await_state(&cluster, 1, 1, "up");
        cluster.ok(1, "ssi fs status --wait");

        shut_down("node2/ost");
        await_state(&cluster, 2, 0, "failed");
        more_files();
        cluster.ok(1, "ssi fs status --wait");

        shut_down("node3/ost2");
        await_state(&cluster, 3, 2, "failed");
        on_host(&cluster, "umount -l node3/ost2");
        let refused = cluster.sh(1, "timeout 20 ssi fs replace 3:2");
        assert!(refused.code == 1 && refused.err.contains("mounted"), "{refused:?}");
        assert_eq!(on_host(&cluster, "ls -A node3/ost2"), "", "the directory beneath a disk is not used");
        on_host(&cluster, &format!("{new_disk}; new node3/ost2"));
        cluster.ok(1, "ssi fs replace 3:2");
        more_files();
        drop(_stop);
        writers.map(|writer| ssi_tests::CommandOutput::of(&writer.join().unwrap()))
    });
    assert!(disk(&cluster, 3, 2)["copies"].as_u64() > Some(0));
    cluster.ok(3, "ssi fs status --wait; ssi fs check");
    for (node, ran) in [1, 2].into_iter().zip(counts) {
        assert_eq!(ran.code, 0, "{ran:?}");
        let each = format!("seq $i $((i + 50000)) | cmp - /ssi/{node}.$i || exit");
        cluster.ok(3, &format!("for i in $(seq {}); do {each}; done", ran.out.trim()));
    }
}
