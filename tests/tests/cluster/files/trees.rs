//! Unpacking and removing trees: setting times waits for no server, and a removal shares its commits.

use super::cache::{buffers_writes, pause_with_room};
use super::python::Python;
use super::{counter, keep_one_copy, restart_daemon};
use rustix::process::Signal;
use ssi_tests::cluster;
use ssi_tests::faults::signal;

#[test]
fn a_time_is_set_while_the_store_is_stopped_and_holds_until_the_next_write() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    if !buffers_writes(&cluster) {
        return;
    }
    keep_one_copy(&cluster);
    cluster.ok(2, "mkdir /ssi/d; ssi fs setstripe -c 1 -i 3 /ssi/d");
    let mut writer = Python::on(&cluster, 2, "d/restarted");
    let set_time = |writer: &mut Python, file: &str| {
        writer.eval(&format!(
            "os.write({file}, bytes(50000)), os.utime({file}, (7, 8)), os.utime({file}, (7, 1 << 32))"
        ));
        let seen =
            writer.eval(&format!("(s := os.fstat({file})).st_size, s.st_mtime, s.st_ctime < s.st_mtime"));
        assert_eq!(seen, "(50000, 4294967296.0, True)");
    };
    pause_with_room(&cluster, &mut writer, "d/first");
    set_time(&mut writer, "f");
    [2, 3].into_iter().for_each(|node| restart_daemon(&cluster, node, "ssid-data"));
    assert_eq!(cluster.ok(1, "stat -c '%s %X %Y' /ssi/d/restarted"), "50000 7 4294967296");

    writer.eval("(g := opened('d/written'))");
    let server = pause_with_room(&cluster, &mut writer, "d/second");
    set_time(&mut writer, "g");
    writer.start("os.write(g, b'x'), os.close(g)");
    signal(&server, Signal::CONT);
    assert_eq!(writer.result(), "(1, None)");
    assert_eq!(
        cluster.ok(1, "find /ssi/d/written -newer /ssi/d/second ! -newer /ssi/d/restarted -printf %s"),
        "50001"
    );
    assert_ne!(cluster.ok(1, "stat -c %Y /ssi/d/written"), "4294967296");
}

#[test]
fn removing_the_tree_of_another_node_takes_no_commit_for_each_directory() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "mkdir /ssi/d; cd /ssi/d; mkdir -p {1..6}/{1..4}/only/{1..3} wide/{1..300} &&
         touch {1..6}/{x,{1..4}/only/{1,2}/{a,b,c}} wide/{1..60}/a && sync .",
    );
    let misses = counter(&cluster, 2, "cache_misses");
    assert_eq!(cluster.ok(2, "find /ssi/d/[1-3] -type f -size 0 | wc -l"), "75");
    let misses = counter(&cluster, 2, "cache_misses") - misses;
    assert!(misses < 20, "{misses} requests for a walk through 63 directories");
    let (before, started) = (counter(&cluster, 2, "flushes"), std::time::Instant::now());
    cluster.ok(2, "rm -r /ssi/d");
    // The timer flushes ten times a second.
    let flushes_max = 15 + started.elapsed().as_millis() / 100;
    let flushes = counter(&cluster, 2, "flushes") - before;
    assert!(u128::from(flushes) < flushes_max, "{flushes} flushes for 428 directories, limit {flushes_max}");
    assert_eq!(cluster.ok(1, "ls -A /ssi | grep -cx d || true"), "0");
}

#[test]
fn a_walk_in_any_order_fetches_the_directories_among_many_files_together() {
    let cluster = cluster!(2);
    let make = "for i in {40..11}; do touch $i.{a..j}; mkdir $i; seq 3 | split -l 1 - $i/x; done";
    for (tree, walk) in [("a", "du -a . | grep -c xa"), ("b", "ls -lR | grep -c ' xa'")] {
        cluster.ok(1, &format!("mkdir /ssi/{tree}; cd /ssi/{tree}; {make}; sync ."));
        let before = counter(&cluster, 2, "cache_misses");
        assert_eq!(cluster.ok(2, &format!("cd /ssi/{tree}; {walk}")), "90");
        let misses = counter(&cluster, 2, "cache_misses") - before;
        assert!(misses < 20, "{misses} requests for 30 directories: {walk}");
        assert_eq!(cluster.ok(2, &format!("cat /ssi/{tree}/*/xac | uniq -c")).trim(), "30 3");
    }
}

#[test]
fn a_walk_that_lists_nothing_takes_no_request_for_each_file() {
    let cluster = cluster!(2);
    cluster.ok(1, "cd /ssi; mkdir -p t/{e..a}/{e..a}; touch t/{,{e..a}/{,{e..a}/}}{z..q}; sync .");
    let before = counter(&cluster, 2, "cache_misses");
    let sizes = cluster.ok(2, "stat -c %s /ssi/t/{,{a..e}/{,{a..e}/}}{q..z} | uniq -c");
    let misses = counter(&cluster, 2, "cache_misses") - before;
    assert_eq!(sizes.trim(), "310 0");
    assert!(misses < 60, "{misses} requests for 310 files");
}

#[test]
fn new_files_of_a_run_are_truncated_before_and_after_their_first_change() {
    let cluster = cluster!(2);
    let script = "import os
for i in range(48):
    f = os.open(str(i), os.O_CREAT | os.O_WRONLY)
    if i % 3 == 1: os.pwrite(f, bytes(90000), 0)
    if i % 3 == 2: os.posix_fallocate(f, 0, 90000)
    before = os.fstat(f).st_mtime_ns
    os.ftruncate(f, 0)
    assert os.fstat(f).st_size == 0 and os.fstat(f).st_mtime_ns > before, i
    os.write(f, bytes(40000))
    os.close(f)";
    cluster.ok(1, &format!("mkdir /ssi/d; cd /ssi/d; python3 -c '{script}'"));
    assert_eq!(cluster.ok(2, "stat -c %s /ssi/d/* | uniq -c").trim(), "48 40000");
}
