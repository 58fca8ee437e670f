//! What happens to stores: they go missing, get damaged, lose power, or come from an earlier format.

use super::python::Python;
use super::{PATIENCE, data_log, is_root, keep_one_copy};
use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, cluster, kill, quoted, wait_until};
use std::path::Path;

/// Kills the nodes, runs `script` in the cluster's directory, and starts them again.
pub fn reboot(cluster: &Cluster, nodes: &[u32], script: &str) {
    let networks = halt(cluster, nodes);
    on_host(cluster, script);
    networks.iter().for_each(|network| cluster.start_node(network));
    await_nodes(cluster, nodes.iter().copied().fold(3, u32::max));
}

pub fn halt(cluster: &Cluster, nodes: &[u32]) -> Vec<NetworkNamespace> {
    let networks = nodes.iter().map(|&node| cluster.network(node)).collect();
    wait_until("the nodes have ended", PATIENCE, || {
        nodes.iter().flat_map(|&node| cluster.pids(node)).inspect(|&pid| kill(pid)).count() == 0
    });
    networks
}

pub fn await_up(cluster: &Cluster) {
    await_nodes(cluster, 3);
}

fn await_nodes(cluster: &Cluster, count: u32) {
    let all_up =
        format!("test $(ssi nodes | grep -cw UP) = {count} && ssi fs stats && ! ssi fs df | grep -w down");
    wait_until("all nodes are up", 2 * PATIENCE, || {
        (1..=count).all(|node| cluster.sh(node, &all_up).code == 0)
    });
}

pub fn on_host(cluster: &Cluster, script: &str) -> String {
    cluster.inside_ok(None, &format!("set -e; cd {}; {script}", cluster.dir.display()))
}

/// Waits until the leader has recorded all new objects as durable.
pub fn await_confirmations(cluster: &Cluster) {
    wait_until("the objects are durable", PATIENCE, || {
        cluster.ok(1, "ssi fs status --json").contains("\"unconfirmed\": 0")
    });
}

/// True if all of a node's objects are synced, have a recorded version, and have not changed since.
pub fn is_confirmed(cluster: &Cluster, node: u32) -> bool {
    let each = "$(od -An -tu8 -j32 -N8 $f | xargs) != 0 -a $(($(od -An -tu4 -j56 -N4 $f) & 1)) = 0";
    let status = serde_json::from_str::<serde_json::Value>(&cluster.sh(node, "ssi fs status --json").out);
    status.is_ok_and(|status| status["unconfirmed"] == 0)
        && on_host(
            cluster,
            &format!("for f in node{node}/ost/checksums/*/*; do test {each} 2>&1 || echo no; done"),
        )
        .is_empty()
}

#[track_caller]
fn assert_eio(cluster: &Cluster, script: &str) {
    let ran = cluster.sh(2, script);
    assert!(ran.err.contains("Input/output error"), "{script}: {}", ran.err);
}

#[test]
fn with_one_copy_lost_stores_and_damaged_objects_are_errors() {
    let cluster = cluster!(3);
    keep_one_copy(&cluster);
    let fill = "cd /ssi; mkdir d; ssi fs setstripe -c 1 -i 3 d; for f in whole flipped cut gone; do seq 50000 > d/$f; done; ssi fs sync";
    cluster.ok(2, fill);
    assert_eq!(on_host(&cluster, "stat -c %a node1/mdt node3/ost"), "700\n700\n");
    let [flipped, cut, gone] = ["flipped", "cut", "gone"].map(|name| {
        cluster.ok(2, &format!("printf 'node3/ost/objects/*/%016x.0' $(stat -c %i /ssi/d/{name})"))
    });

    reboot(&cluster, &[3], "mv node3/ost saved");
    assert_eio(&cluster, "cat /ssi/d/whole");
    assert!(
        cluster.ok(2, "ssi fs df").contains("missing or empty") && !cluster.node_dir(3).join("ost").exists()
    );

    let damage = format!(
        "printf X | dd of=$(echo {flipped}) bs=1 seek=9000 conv=notrunc; truncate -s 4096 {cut}; rm {gone}"
    );
    reboot(&cluster, &[3], &format!("mv saved node3/ost; {damage}"));
    for name in ["flipped", "cut", "gone"] {
        assert_eio(&cluster, &format!("cat /ssi/d/{name} > /dev/null"));
        assert!(
            data_log(&cluster, 2)
                .lines()
                .any(|line| line.contains(&format!("/d/{name}")) && line.contains("node 3"))
        );
        assert_eq!(cluster.ok(2, &format!("echo again > /ssi/d/{name}; cat /ssi/d/{name}")), "again");
    }

    reboot(&cluster, &[1], "mv node1/mdt saved; mkdir node1/mdt");
    assert_eq!(cluster.sh(2, "timeout -s KILL 1 touch /ssi/new").code, 137, "requests wait for the metadata");
    assert!(data_log(&cluster, 1).contains("mdt: this node's store is missing or empty"));
    on_host(&cluster, "mv -T saved node1/mdt");
    cluster.ok(2, "seq 50000 | cmp - /ssi/d/whole");
}

/// Moves the stores of a three-node cluster onto loop devices. Returns false if there are none, and the test is then skipped.
pub fn use_loop_devices(cluster: &Cluster) -> bool {
    move_to_loop_devices(cluster, "[om][sd]t")
}

/// The same for the stores whose directories match a pattern of the shell.
fn move_to_loop_devices(cluster: &Cluster, stores: &str) -> bool {
    if !is_root() || !Path::new("/dev/loop-control").exists() {
        println!("skipped: needs root and loop devices");
        return false;
    }
    cluster.ok(1, "ssi fs status --wait");
    let disks = "for k in 1 2 3; do truncate -s 256M disk$k; mkfs.ext4 -q disk$k; mkdir m$k; mount -o loop disk$k m$k; \
        for s in node$k/$stores; do mv $s m$k; ln -s ../m$k/${s#*/} $s; done; sync -f m$k; done";
    reboot(cluster, &[1, 2, 3], &format!("stores={}; {disks}", quoted(stores)));
    true
}

/// Simulates a power cut: stops ext4 on the nodes' loop devices without a flush (FS_IOC_SHUTDOWN), and mounts them again.
pub fn cut_power(cluster: &Cluster, nodes: &[u32]) {
    let shut_down = "import fcntl, os, struct, sys; fd = os.open(sys.argv[1], 0); \
        assert os.path.ismount(sys.argv[1]) and os.major(os.fstat(fd).st_dev) == 7; fcntl.ioctl(fd, 0x8004587d, struct.pack(\"I\", 2))";
    let each = |node| {
        format!(
            "python3 -c '{shut_down}' m{node}; cp disk{node} next; umount -l m{node}; mv next disk{node}; mount -o loop disk{node} m{node}; "
        )
    };
    reboot(cluster, nodes, &nodes.iter().map(each).collect::<String>());
}

#[test]
fn a_power_cut_does_not_bring_back_the_objects_of_removed_files() {
    let cluster = cluster!(3);
    // On the same disk, a sync of the metadata would commit the removals too.
    if !move_to_loop_devices(&cluster, "ost") {
        return;
    }
    let stored = || on_host(&cluster, "find m3/ost/objects m3/ost/checksums -type f | wc -l");
    let fill = "cd /ssi; ssi fs setstripe -c 1 --copies 3 .; for i in 1 2 3 4; do seq 50000 > f$i; done";
    cluster.ok(1, &format!("ssi fs status --wait; {fill}; ssi fs sync"));
    await_confirmations(&cluster);
    assert_eq!(stored(), "8\n");
    cluster.ok(1, "rm /ssi/f*");
    wait_until("the objects are destroyed", PATIENCE, || stored() == "0\n");
    cut_power(&cluster, &[3]);
    wait_until("the objects are gone for good", PATIENCE, || stored() == "0\n");
}

#[test]
fn a_power_cut_keeps_synced_data_locks_and_inode_numbers() {
    let cluster = cluster!(3);
    if !use_loop_devices(&cluster) {
        return;
    }

    cluster.ok(
        2,
        "cd /ssi; ssi fs setstripe -c 1 -i 2 .; for f in old new removed; do echo $f > $f; done; ssi fs sync",
    );
    let [mut holder, mut tester] = [2, 3].map(|node| Python::on(&cluster, node, "lock"));
    holder.ok("lock(f, F_SETLK, F_WRLCK, 0, 1) or os.fsync(f)");
    cluster.ok(2, "cd /ssi; mv new old; rm removed");
    wait_until("the purge has run", PATIENCE, || {
        on_host(&cluster, "grep -rl removed m2/ost || true").is_empty()
    });
    holder.ok("lock(f, F_SETLK, F_WRLCK, 1, 1) or lock(f, F_SETLK, F_UNLCK, 0, 1)");
    let unsynced: u64 = holder.eval("os.fstat(opened('unsynced')).st_ino").parse().unwrap();
    cut_power(&cluster, &[1]);
    assert_eq!(tester.eval("holder(f, 0), holder(f, 1)[:2]"), "('nobody', [1, 1])");
    assert_eq!(cluster.ok(3, "cd /ssi; test ! -e removed && cat old"), "new");
    assert!(tester.eval("os.fstat(opened('later')).st_ino").parse::<u64>().unwrap() > unsynced);

    cluster.ok(
        3,
        "cd /ssi; seq 100000 > changing; ssi fs sync; seq 5 50000 1<> changing; \
        for flag in sync dsync; do echo $flag | dd of=$flag oflag=$flag status=none; done",
    );
    cut_power(&cluster, &[1, 2, 3]);
    assert_eq!(cluster.ok(1, "cd /ssi; cat sync dsync; cat changing | wc -c"), "sync\ndsync\n588895");
}

#[test]
fn state_of_format_1_opens_whole_also_if_the_upgrade_is_killed() {
    let cluster = cluster!(3);
    let fixture = quoted(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files/format1"));
    let networks = halt(&cluster, &[1, 2, 3]);
    on_host(
        &cluster,
        &format!(
            "rm -r node1 node2 node3; tar xzf {fixture}.tar.gz; mkdir expected; cd expected; sh {fixture}.sh"
        ),
    );
    // A named pipe among the objects holds up node 2's upgrade until it is killed.
    on_host(&cluster, "mkfifo node2/ost/objects/ff/pipe");
    networks.iter().for_each(|network| cluster.start_node(network));
    wait_until("the upgrade is under way", PATIENCE, || {
        !on_host(&cluster, "find node2 -path '*/checksums/*' -type f").is_empty()
    });
    wait_until("node 1 is upgraded", PATIENCE, || {
        on_host(&cluster, "grep -sc ready node1/stores || true") == "2\n"
    });
    // Make node 1 look as if it was killed just before the last step of its upgrade.
    reboot(&cluster, &[1, 2], "rm node2/ost/objects/ff/pipe; sed -i s/ready/upgrade/ node1/stores");

    let expected = cluster.dir.join("expected").display().to_string();
    let list = "find . ! -type d -printf '%p %y %m %n %s\n' | sort; stat -c %Y small large; \
        python3 -c 'import os; print(os.getxattr(\"small\", \"user.kept\"))'";
    assert_eq!(cluster.ok(3, &format!("cd /ssi; {list}")), cluster.ok(3, &format!("cd {expected}; {list}")));
    let grow = "echo 4 >> dir/log; cat large >> small; cat large >> empty; echo x 1<> sparse";
    cluster.ok(2, &format!("set -e; diff -r /ssi {expected}; for d in /ssi {expected}; do cd $d; {grow}; done; diff -r /ssi {expected}"));

    let copies = "ssi fs getstripe /ssi/large | awk '/^copies of/ { print NF - 4 }' | sort -u";
    assert_eq!(cluster.ok(2, copies), "1");
    assert_eq!(
        cluster.ok(2, &format!("ssi fs migrate --copies 2 /ssi >&2; ssi fs check >&2; {copies}")),
        "2"
    );
}

/// The fixture is an archive of stores written by commit ad6680d, made like that of format 1. Node 3 was down when `dir/log` and `large` grew.
#[test]
fn state_of_format_2_opens_whole_and_gets_the_newest_format() {
    let cluster = cluster!(3);
    let fixtures = quoted(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files"));
    let unpack = format!(
        "rm -r node1 node2 node3; tar xzf {fixtures}/format2.tar.gz; mkdir expected; cd expected; sh {fixtures}/format1.sh; \
         for f in dir/log large; do yes more | head -c 3000000 >> $f; done"
    );
    reboot(&cluster, &[1, 2, 3], &unpack);
    let (expected, list) = (
        cluster.dir.join("expected").display().to_string(),
        "find . ! -type d -printf '%p %y %m %n %s\n' | sort",
    );
    assert_eq!(cluster.ok(3, &format!("cd /ssi; {list}")), cluster.ok(3, &format!("cd {expected}; {list}")));
    cluster.ok(
        3,
        &format!(
            "set -e; diff -r /ssi {expected}; ssi fs status --wait; ssi fs check; diff -r /ssi {expected}"
        ),
    );
    wait_until("older builds are kept away", PATIENCE, || {
        on_host(&cluster, "cat node?/?[sd]t/identity | cut -d' ' -f3- | uniq -c | xargs") == "6 format 6\n"
    });
}

/// The fixture is an archive of stores written by commit 7ca22e1, made like that of format 2. It also has a quota, a
/// volume, a service and a rebuild delay of an hour. With the minimum bounds, the index is built two inodes at a time.
#[test]
fn state_of_format_3_opens_whole_and_is_indexed() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    let cluster = Cluster::with_minimum_bounds(3);
    let fixtures = quoted(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files"));
    let unpack = format!(
        "rm -r node1 node2 node3; tar xzf {fixtures}/format3.tar.gz; mkdir expected; cd expected; sh {fixtures}/format1.sh; \
         for f in dir/log large; do yes more | head -c 3000000 >> $f; done"
    );
    reboot(&cluster, &[1, 2, 3], &unpack);
    let compare = format!("diff -r -x .volumes /ssi {}/expected", cluster.dir.display());
    cluster.ok(3, &format!("set -e; {compare}; ssi fs status --wait; ssi fs check; {compare}"));
    let json = |command| serde_json::from_str::<serde_json::Value>(&cluster.ok(2, command)).unwrap();
    let (status, config) = (json("ssi fs status --json"), json("ssi fs config --json"));
    assert!(status["files"] == 6 && status["format"] == 6, "{status}");
    assert!(
        status["disks"].as_array().unwrap().iter().all(|disk| disk["files"].as_u64() > Some(0)),
        "{status}"
    );
    // That release stored its default rate along with the delay.
    assert!(config["rebuild_delay_s"] == 3600 && config["rebuild_cap_mib_s"].is_null(), "{config}");
    assert!(
        cluster.ok(2, "ssi volume list").contains("16.0M")
            && cluster.ok(2, "ssi fs quota").contains("/ssi/dir")
    );
    assert!(cluster.ok(2, "ssi service list").contains("kept"));
}

#[test]
fn state_of_format_4_opens_whole_and_its_usage_is_corrected() {
    let cluster = cluster!(3);
    let fixtures = quoted(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files"));
    let unpack = format!(
        "rm -r node1 node2 node3; tar xzf {fixtures}/format4.tar.gz; mkdir expected; cd expected; \
         sh {fixtures}/format1.sh; yes grown | head -c 9600K > grown; mkdir bob; yes old | head -c 2M > bob/data; \
         cp -a . ../backup; mkdir ../backup/ann; yes ann | head -c 6M > ../backup/ann/data; \
         yes new | head -c 1M 1<> bob/data"
    );
    reboot(&cluster, &[1, 2, 3], &unpack);
    let compare = format!(
        "cd {}; diff -r /ssi expected && diff -r /ssi/.snapshots/backup backup && diff -r /ssi/bob/.snapshots/daily backup/bob",
        cluster.dir.display()
    );
    cluster.ok(3, &compare);
    wait_until("the usage is corrected", PATIENCE, || {
        let usage = "du -k /ssi/grown | cut -f1; ssi fs quota --dir /ssi/bob | awk 'NR == 2 { print $3 }'";
        cluster.ok(2, usage) == "9600\n3.0M"
    });
    cluster.ok(1, &format!("ssi fs status --wait && ssi fs check && {compare}"));
    cluster.ok(
        2,
        "set -e; cd /ssi; ssi fs trash restore removed; yes removed | head -c 100000 | cmp - removed; \
         head -c 1M /dev/zero > bob/fits; sync bob/fits; ssi fs snapshot remove . backup; ssi fs check",
    );
}
