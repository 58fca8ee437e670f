//! The disks of the metadata stores fill, hang, or lose pages.

use super::stores::{await_up, halt, on_host, reboot, use_loop_devices};
use super::{PATIENCE, data_log, keep_one_copy, leader};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, wait_until};

/// Starts node 1 again after 4 KiB in the middle of the file that `pattern` names in its store were zeroed.
fn damage(cluster: &Cluster, pattern: &str, page: u32) {
    let networks = halt(cluster, &[1]);
    let zero = format!("dd if=/dev/zero of=$file bs=4k seek={page} count=1 conv=notrunc");
    on_host(cluster, &format!("for file in node1/mdt/{pattern}; do test -f $file; {zero}; done"));
    cluster.start_node(&networks[0]);
    await_up(cluster);
}

const FILL: &str =
    "cd /ssi; for i in $(seq 20); do head -c 30000 /dev/urandom > f$i; done; md5sum f* > sums; ssi fs sync";

#[test]
fn the_only_metadata_store_opens_without_an_unsynced_page_of_its_journal() {
    let cluster = cluster!(3);
    keep_one_copy(&cluster);
    cluster.ok(2, FILL);
    damage(&cluster, "0.jnl", 50);
    cluster.ok(1, "cd /ssi; md5sum -c sums");
    assert!(data_log(&cluster, 1).contains("cutting off"));
}

#[test]
fn a_damaged_database_is_fetched_again() {
    let cluster = cluster!(3);
    cluster.ok(2, &format!("ssi fs status --wait; {FILL}"));
    damage(&cluster, "keyspaces/0/tables/*", 0);
    wait_until("node 1 has a new copy", PATIENCE, || {
        data_log(&cluster, 1)
            .split_once("this copy is damaged")
            .is_some_and(|(_, rest)| rest.contains("has a copy"))
    });
    keep_one_copy(&cluster);
    assert_eq!(leader(&cluster, 1), 1);
    cluster.ok(1, "cd /ssi; md5sum -c sums");
}

#[test]
fn small_files_get_enospc_from_the_fullest_member_and_removing_them_makes_room() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi fs status --wait; echo kept > /ssi/kept");
    let follower = if leader(&cluster, 1) == 2 { 3 } else { 2 };
    cluster.onto_small_disk(&cluster.network(follower), 24 << 10, PATIENCE);
    await_up(&cluster);
    cluster.ok(1, "ssi fs status --wait");
    let filled = cluster.sh(1, "mkdir /ssi/run; head -c 40M /dev/urandom | split -a 5 -b 30K - /ssi/run/f");
    assert!(filled.code != 0 && filled.err.contains("No space left"), "{filled:?}");
    let count: u32 = cluster.ok(2, "ls /ssi/run | wc -l").parse().unwrap();
    assert!(count > 100, "{count}");
    assert_eq!(cluster.ok(3, "cat /ssi/kept && rm -r /ssi/run"), "kept");
    wait_until("there is room again", PATIENCE, || {
        cluster.sh(1, "head -c 600K /dev/urandom | split -b 30K - /ssi/g && sync /ssi/g*").code == 0
    });
    assert!(!data_log(&cluster, follower).contains("out of service"), "{}", data_log(&cluster, follower));
}

#[test]
fn the_fullest_member_still_counts_while_it_does_not_answer() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi fs status --wait");
    let follower = if leader(&cluster, 1) == 2 { 3 } else { 2 };
    cluster.onto_small_disk(&cluster.network(follower), 16 << 10, PATIENCE);
    await_up(&cluster);
    cluster.ok(1, "ssi fs status --wait; mkdir /ssi/run");
    let daemon = cluster.process(follower, "ssid-data");
    signal(&daemon, Signal::STOP);
    // The status would wait for the stopped daemon, until that is replaced.
    ssi_tests::sleep_for(std::time::Duration::from_secs(3));
    let filled = cluster.sh(1, "head -c 17M /dev/urandom | split -a 5 -b 30K - /ssi/run/f");
    signal(&daemon, Signal::CONT);
    assert!(filled.code != 0 && filled.err.contains("No space left"), "{filled:?}");
}

#[test]
fn a_disk_that_another_program_fills_stops_neither_ssid_nor_rm() {
    let cluster = cluster!(3);
    for node in [2, 3] {
        cluster.ok(1, "ssi fs status --wait");
        cluster.onto_small_disk(&cluster.network(node), 16 << 10, PATIENCE);
        await_up(&cluster);
    }
    cluster.ok(1, FILL);
    let ssid = cluster.process(3, "ssid");
    // The disk must be filled repeatedly, because the metadata store frees part of its reserved space each time.
    let fill = |node| {
        drop(
            cluster.inside_sh(None, &format!("cat /dev/zero >> {}/filler", cluster.node_dir(node).display())),
        )
    };
    [2, 3].into_iter().for_each(fill);
    cluster.ok(1, "cd /ssi; md5sum -c sums && rm f* && ssi fs sync");
    cluster.make_room(2);
    // Cause more membership transitions than fit into the last page of node 3's log.
    for round in 1..=10 {
        fill(3);
        cluster.ok(
            1,
            &format!("for i in $(seq 9); do ssi cluster timeouts --io-timeout {round}0${{i}}s || exit; done"),
        );
    }
    cluster.make_room(3);
    wait_until("writes work again", PATIENCE, || {
        cluster.sh(1, "echo new > /ssi/new && sync /ssi/new").code == 0
    });
    assert_eq!(cluster.process(3, "ssid"), ssid);
}

struct ThawOnDrop<'a>(&'a Cluster, u32);

impl Drop for ThawOnDrop<'_> {
    fn drop(&mut self) {
        self.0.inside_sh(None, &format!("fsfreeze -u {}/m{}", self.0.dir.display(), self.1));
    }
}

#[test]
fn a_leader_whose_disk_hangs_resigns_and_catches_up_afterwards() {
    let cluster = cluster!(3);
    if !use_loop_devices(&cluster) {
        return;
    }
    cluster.ok(1, "ssi fs status --wait");
    let first = leader(&cluster, 1);
    let other = 1 + first % 3;
    let frozen = ThawOnDrop(&cluster, first);
    on_host(&cluster, &format!("mountpoint m{first}; fsfreeze -f m{first}"));
    cluster.ok(other, "timeout -s KILL 60 sh -c 'echo meanwhile > /ssi/file && sync /ssi/file'");
    assert_eq!(cluster.ok(first, "timeout -s KILL 60 cat /ssi/file"), "meanwhile");
    drop(frozen);
    cluster.ok(other, "ssi fs status --wait");
    assert_ne!(leader(&cluster, other), first);
}

#[test]
fn a_metadata_store_that_returns_with_older_contents_does_not_vote() {
    let cluster = cluster!(3);
    cluster.ok(2, &format!("ssi fs status --wait; {FILL}"));
    reboot(&cluster, &[3], "cp -a node3/mdt earlier");
    cluster.ok(2, "ssi fs status --wait");
    reboot(&cluster, &[3], "mv node3/mdt later; mv earlier node3/mdt");
    wait_until("it is refused", PATIENCE, || {
        data_log(&cluster, 3).contains("has returned with older contents")
    });
    cluster.ok(3, "cd /ssi; md5sum -c sums");
    on_host(&cluster, "test $(stat -c %a node3/ssid-data.log) = 600");
    reboot(&cluster, &[3], "rm -r node3/mdt; mv later node3/mdt");
    cluster.ok(3, "ssi fs status --wait");
}

#[test]
#[ignore = "long"]
fn a_node_with_changes_that_the_others_have_lost_serves_none_of_them() {
    let cluster = cluster!(3);
    cluster.ok(
        1,
        "ssi fs status --wait; ssi fs setstripe -c 1 -i 3 --copies 3 /ssi/f; seq 50000 > /ssi/f; ssi fs sync",
    );
    reboot(&cluster, &[1], "mkdir earlier; cp -a node1/mdt node1/mdt-count node1/ost earlier");
    cluster.ok(1, "ssi fs status --wait");
    let lagging = halt(&cluster, &[2]);
    cluster.ok(1, "cd /ssi; seq 2 50000 1<> f; for i in $(seq 300); do mkdir d$i; sync .; done; sync f");
    let others = halt(&cluster, &[1, 3]);
    on_host(&cluster, "rm -r node1/mdt node1/ost; mv earlier/* node1");
    [&others[0], &lagging[0]].into_iter().for_each(|network| cluster.start_node(network));
    wait_until("the older metadata is served", 2 * PATIENCE, || {
        cluster.sh(1, "test -e /ssi/f -a ! -e /ssi/d1").code == 0
    });

    cluster.start_node(&others[1]);
    wait_until("the status says so", 2 * PATIENCE, || {
        let status = cluster.sh(1, "ssi fs status");
        status.code == 1 && status.out.contains("has synced changes that the other members")
    });
    wait_until("node 3 is up", PATIENCE, || cluster.sh(3, "test -e /ssi/f").code == 0);
    for node in 1..=3 {
        cluster.ok(node, "seq 50000 | cmp - /ssi/f");
    }
    on_host(&cluster, "test $(head -n 1 node3/ost/objects/*/*.0) = 2");
}
