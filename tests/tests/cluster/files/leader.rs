//! What keeps the metadata's leader from being the limit, and how it shows its load.

use super::{PATIENCE, counter, is_root};
use rustix::process::Signal;
use serde_json::Value;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, wait_until};

fn json(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_str(&cluster.sh(1, &format!("ssi fs {command} --json")).out).unwrap()
}

fn of_leader(cluster: &Cluster, name: &str) -> u64 {
    json(cluster, "stats")["leader"][name].as_u64().unwrap()
}

#[test]
fn a_node_that_fills_the_lock_table_leaves_the_others_their_caches() {
    if ssi_tests::cannot_run().is_some() {
        return;
    }
    let cluster = Cluster::with_variable(2, "SSI_TEST_LOCK_TABLE", 160);
    cluster
        .ok(1, "cd /ssi; mkdir few many; seq 30 | split -l 1 - few/; cd many; seq 300 | xargs touch; sync .");
    let user = if is_root() { "setpriv --reuid 4001" } else { "" };
    let read = || cluster.ok(2, &format!("{user} sh -c 'cat /ssi/few/*' | wc -l"));
    assert_eq!(read().trim(), "30");
    let users = json(&cluster, "stats")["leader"]["users"].clone();
    assert!(!is_root() || users.as_array().unwrap().iter().any(|user| user["id"] == 4001), "{users}");
    let shown = cluster.ok(2, &format!("{user} ssi fs stats"));
    assert!(shown.contains("TABLE-FILL") && shown.matches("user ").count() == 1, "{shown}");
    wait_until("the table has room", PATIENCE, || of_leader(&cluster, "locks") <= 140);
    assert!(of_leader(&cluster, "recalled_locks") >= 100 && counter(&cluster, 1, "cache_locks") <= 140);
    let misses = counter(&cluster, 2, "cache_misses");
    assert_eq!(read().trim(), "30");
    assert_eq!(counter(&cluster, 2, "cache_misses"), misses);
    assert_eq!(cluster.ok(2, "ls /ssi/many | wc -l").trim(), "300");
}

#[test]
fn first_reads_need_no_placements_and_a_drain_keeps_their_data() {
    const FILES: u64 = 100;
    let cluster = cluster!(3);
    let fill = format!("head -c {}K /dev/urandom | split -b 40K; ssi fs sync", 40 * FILES);
    let sum =
        cluster.ok(1, &format!("cd /ssi; {{ ssi fs status --wait; {fill}; }} >/dev/null; cat x* | md5sum"));
    wait_until("the objects have versions", PATIENCE, || json(&cluster, "status")["unconfirmed"] == 0);
    // Without vouchers, most files would cost a placement. The pattern gets its locks from a listing.
    for (node, names) in [(2, "/ssi/x*"), (3, &cluster.ok(1, "echo /ssi/x*"))] {
        let before = of_leader(&cluster, "requests");
        let read = cluster.ok(node, &format!("cat {names} | md5sum"));
        let requests = of_leader(&cluster, "requests") - before;
        assert!(read == sum && requests < FILES / 2, "node {node}: {read} after {requests} requests");
    }
    assert_eq!(
        cluster.ok(2, "ssi fs drain 3 >/dev/null; ssi fs check >/dev/null; cat /ssi/x* | md5sum"),
        sum
    );
}

#[test]
fn a_cancelled_drain_gives_up_the_copies_that_wait_for_the_rate() {
    let cluster = cluster!(3);
    cluster.ok(1, "cd /ssi; ssi fs status --wait; ssi fs config --store-rebuild-rate 1");
    let sum = cluster.ok(1, "cd /ssi; head -c 40M /dev/urandom | split -b 1M; cat x* | md5sum");
    cluster.ok(1, "ssi fs sync");
    wait_until("the objects have versions", PATIENCE, || json(&cluster, "status")["unconfirmed"] == 0);
    let bytes = || json(&cluster, "status")["disks"][2]["bytes"].as_u64().unwrap();
    let before = bytes();
    // The drain goes on without its command.
    cluster.ok(1, "ssi fs drain 3:0 & until ssi fs status | grep -q 'to copy'; do kill -0 $! || exit; sleep 0.1; done; kill $!");
    wait_until("a copy has moved", PATIENCE, || bytes() < before);
    cluster.ok(1, "ssi fs drain --cancel 3:0");
    let at_cancel = bytes();
    // A copy that waits has no stale mark yet, and those that have been paid for may still end.
    let status = json(&cluster, "status");
    let stale = status["disks"].as_array().unwrap().iter().map(|disk| disk["stale_copies"].as_u64().unwrap());
    assert!(stale.sum::<u64>() <= 6, "{status}");
    cluster.ok(1, "ssi fs config --store-rebuild-rate 100; ssi fs status --wait; ssi fs check");
    assert!(bytes() + (6 << 20) >= at_cancel);
    let cancel = "while kill -0 $! 2> /dev/null; do ssi fs drain --cancel 3:0; sleep 0.1; done; ! wait $!";
    let told =
        cluster.ok(1, &format!("ssi fs config --store-rebuild-rate 1; ssi fs drain 3:0 2>&1 & {cancel}"));
    assert!(told.contains("the drain was cancelled"), "{told}");
    assert_eq!(cluster.ok(2, "cat /ssi/x* | md5sum"), sum);
}

#[test]
fn a_client_that_keeps_its_lock_holds_up_the_drain_of_no_other_file() {
    let cluster = cluster!(3);
    let config = "ssi fs config --copies 1 --metadata-copies 1 --metadata-nodes 1";
    cluster
        .ok(1, &format!("{config}; ssi fs status --wait; ssi fs drain 2:0; ssi fs setstripe -c 1 -i 3 /ssi"));
    let fill = "mkdir a b; seq 50000 > a/held; head -c 2M /dev/urandom | split -b 64K - b/";
    let sum = cluster.ok(1, &format!("cd /ssi; {fill}; ssi fs sync; cat */* | md5sum"));
    wait_until("the objects have versions", PATIENCE, || json(&cluster, "status")["unconfirmed"] == 0);
    cluster.ok(2, "cksum /ssi/a/held");
    let objects_on = |node: u32| {
        let found = super::stores::on_host(&cluster, &format!("find node{node}/ost/checksums -type f"));
        found.lines().count()
    };
    assert_eq!((objects_on(1), objects_on(3)), (0, 33));
    let reader = cluster.process(2, "ssid-data");
    signal(&reader, Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.ok(1, "ssi fs drain 3:0"));
        wait_until("the other files have moved", PATIENCE, || objects_on(3) <= 1);
        signal(&reader, Signal::CONT);
    });
    wait_until("the last old copy is destroyed", PATIENCE, || objects_on(3) == 0);
    assert_eq!(objects_on(1), 33);
    assert_eq!(cluster.ok(2, "ssi fs check > /dev/null; cat /ssi/*/* | md5sum"), sum);
}

#[test]
fn a_copy_that_a_rebuild_finds_missing_is_restored_when_the_primary_returns() {
    use super::stores::{await_confirmations, halt, on_host};
    let cluster = cluster!(3);
    let fill = "ssi fs drain 3:0; ssi fs setstripe -c 1 -i 2 /ssi; seq 50000 > /ssi/f; ssi fs sync";
    cluster.ok(1, &format!("ssi fs status --wait; {fill}; ssi fs drain --cancel 3:0"));
    await_confirmations(&cluster);
    on_host(&cluster, "rm node1/ost/objects/*/*");
    let networks = halt(&cluster, &[2]);
    cluster.ok(1, "ssi fs config --rebuild-delay 0");
    wait_until("the damage is reported", PATIENCE, || cluster.sh(1, "ssi fs status").out.contains("damaged"));
    cluster.start_node(&networks[0]);
    wait_until("the file is healthy", PATIENCE, || cluster.sh(1, "ssi fs status").code == 0);
    assert!(on_host(&cluster, "find node[13]/ost/objects -type f").contains("objects"));
    cluster.ok(1, "ssi fs check && seq 50000 | cmp - /ssi/f");
}

#[test]
fn a_rebalance_succeeds_when_a_file_is_removed_during_its_move() {
    let cluster = cluster!(3);
    let fill = "ssi fs setstripe -c 1 -i 1 /ssi; yes | head -c 40M > /ssi/f; ssi fs sync";
    cluster.ok(1, &format!("ssi fs config --store-rebuild-rate 1; ssi fs status --wait; {fill}"));
    super::stores::await_confirmations(&cluster);
    cluster.ok(1, "for node in 1 2 3; do ssi node describe $node rack=r$((node / 3)); done");
    let has_copy = || !super::stores::on_host(&cluster, "find node3/ost/objects -type f").is_empty();
    assert!(!has_copy());
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.ok(1, "while test -e /ssi/f; do ssi fs rebalance || exit; done"));
        wait_until("the move has begun", PATIENCE, has_copy);
        cluster.ok(2, "rm /ssi/f");
    });
    wait_until("the partial copy is destroyed", PATIENCE, || !has_copy());
}

#[test]
fn background_work_shows_its_state_and_backlog() {
    let cluster = cluster!(1);
    let mut writer = super::python::Python::on(&cluster, 1, "f");
    writer.ok("os.write(f, bytes(50000)) and os.fsync(f)");
    let worker = || {
        let all = json(&cluster, "status")["workers"].clone();
        all.as_array().unwrap().iter().find(|worker| worker["name"] == "confirmations").unwrap().clone()
    };
    assert_eq!(["backlog", "errors"].map(|field| worker()[field].as_u64()), [Some(1), Some(0)]);
    writer.ok("os.close(f)");
    wait_until("the work is done", PATIENCE, || worker()["backlog"] == 0 && worker()["state"] == "idle");
    let row = cluster.ok(1, "ssi fs status --verbose | grep ^purges | xargs");
    assert_eq!(row, "purges idle 0 0 -");
}
