//! Which copies are kept, which one serves when the current ones are gone, and what the operator can choose.

use super::disks::{create_on, object, status};
use super::stores::{await_confirmations, await_up, halt, on_host, reboot};
use super::{PATIENCE, assert_fails};
use ssi_tests::{cluster, wait_until};

#[test]
fn a_drain_keeps_the_copies_of_a_damaged_file_and_says_so() {
    let cluster = cluster!(3);
    create_on(&cluster, [1, 2]);
    cluster.ok(1, "cd /ssi; ssi fs setstripe -c 1 -i 1 whole; seq 20000 > whole; ssi fs sync");
    await_confirmations(&cluster);
    let copies = [1, 2].map(|node| object(&cluster, node, "f"));
    on_host(
        &cluster,
        &format!("for f in {}; do printf X | dd of=$f bs=1 seek=41000 conv=notrunc; done", copies.join(" ")),
    );
    assert_fails(&cluster, 3, "ssi fs drain 1:0", "keeps its copies of 1 damaged file");
    on_host(&cluster, &format!("test -s {}", copies[0]));

    cluster
        .ok(3, "seq 10000 | dd of=/ssi/f bs=64K iflag=fullblock conv=notrunc,fsync; ssi fs check --repair");
    cluster.ok(3, "ssi fs drain 1:0 && seq 10000 | cmp - /ssi/f && seq 20000 | cmp - /ssi/whole");
    on_host(&cluster, &format!("test ! -e {}", copies[0]));
}

#[test]
fn a_node_whose_copy_was_rebuilt_elsewhere_is_needed_again_once_the_file_is_damaged() {
    let cluster = cluster!(3);
    create_on(&cluster, [3, 1]);
    cluster.ok(1, "ssi fs sync && ssi fs config --rebuild-delay 1");
    await_confirmations(&cluster);
    let networks = halt(&cluster, &[3]);
    wait_until("the copy is rebuilt", PATIENCE, || {
        cluster.sh(1, "ssi fs getstripe /ssi/f").out.lines().any(|line| line == "copies of object 0: 1 2")
    });
    let copies = [1, 2].map(|node| object(&cluster, node, "f")).join(" ");
    on_host(
        &cluster,
        &format!("for f in {copies}; do printf X | dd of=$f bs=1 seek=41000 conv=notrunc; done"),
    );
    assert!(cluster.sh(1, "ssi fs check --repair").out.contains("checksum mismatch"));
    assert_fails(&cluster, 1, "ssi rmnode 3", "--discard-data");

    cluster.start_node(&networks[0]);
    await_up(&cluster);
    cluster.ok(2, "ssi fs status --wait && ssi fs check && seq 10000 | cmp - /ssi/f");
}

#[test]
fn an_older_copy_is_offered_and_the_newer_one_is_kept_when_it_returns() {
    let cluster = cluster!(3);
    create_on(&cluster, [2, 3]);
    cluster.ok(1, "ssi fs sync");
    await_confirmations(&cluster);
    assert_fails(&cluster, 1, "ssi fs use-copy 2 /ssi/f", "has no copy");
    assert_fails(&cluster, 1, "ssi fs use-copy 2 /ssi/none", "not a regular file");
    let older = halt(&cluster, &[2]);
    cluster.ok(
        1,
        "set -e; cd /ssi; printf newer | dd of=f bs=1 seek=48888 conv=notrunc; sync f; \
         ssi fs snapshot create . s; cmp f .snapshots/s/f",
    );
    let newer = halt(&cluster, &[3]);
    cluster.start_node(&older[0]);
    wait_until("the older copy is offered", 2 * PATIENCE, || {
        cluster.sh(1, "ssi fs check --repair").out.contains("run `ssi fs use-copy 2 FILE`")
    });
    cluster.ok(1, "cd /ssi; ssi fs use-copy 2 .snapshots/s/f && seq 10000 | cmp - f && cmp f .snapshots/s/f");
    assert_fails(&cluster, 1, "ssi rmnode 3", "--discard-data");

    cluster.start_node(&newer[0]);
    await_up(&cluster);
    wait_until("the conflict is reported", PATIENCE, || status(&cluster, 1)["damaged"] == 1);
    assert!(cluster.sh(1, "ssi fs check --repair").out.contains("are in conflict"));
    assert_eq!(cluster.ok(2, "tail -n 1 /ssi/f"), "10000");
    wait_until("the objects are durable", PATIENCE, || status(&cluster, 1)["unconfirmed"] == 0);
    cluster.ok(1, "ssi fs use-copy 3 --all && ssi fs status --wait && ssi fs check");
    for node in 1..=3 {
        assert_eq!(cluster.ok(node, "tail -qn 1 /ssi/f /ssi/.snapshots/s/f"), "newer\nnewer");
    }
}

#[test]
fn a_rebuilt_or_restriped_file_keeps_its_holes_and_its_reserved_space() {
    let cluster = cluster!(3);
    create_on(&cluster, [1, 2]);
    cluster.ok(
        1,
        "cd /ssi; yes | dd of=f bs=1M count=4 iflag=fullblock conv=notrunc,fsync; fallocate -o 4M -l 4M f",
    );
    let networks = halt(&cluster, &[2]);
    let sum = cluster.ok(
        1,
        "set -e; cd /ssi; fallocate -p -o 1M -l 2M f; fallocate -p -o 5M -l 2M f; fallocate -n -o 10M -l 1M f; \
         sync f; cksum f",
    );
    cluster.start_node(&networks[0]);
    await_up(&cluster);
    cluster.ok(1, "ssi fs status --wait");
    // The store's filesystem may add a few blocks for its extents.
    let assert_5_mib =
        |kib: String| assert!((5_050..5_200).contains(&kib.trim().parse::<u32>().unwrap()), "{kib} KiB");
    assert_5_mib(on_host(&cluster, &format!("du -k {} | cut -f1", object(&cluster, 2, "f"))));

    assert_eq!(
        cluster.ok(3, "cd /ssi; ssi fs migrate -c 3 -S 64K f >&2 && ssi fs check >&2 && cksum f"),
        sum
    );
    assert_5_mib(cluster.ok(3, "du -k /ssi/f | cut -f1"));
}

#[test]
fn state_of_format_5_opens_whole_and_its_stale_copy_is_rebuilt() {
    let cluster = cluster!(3);
    let fixtures = ssi_tests::quoted(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files"));
    let unpack = format!(
        "rm -r node1 node2 node3; tar xzf {fixtures}/format5.tar.gz; mkdir expected; cd expected; \
         sh {fixtures}/format1.sh; yes old | head -c 300K > changed; cp -a . ../before; \
         yes new | head -c 100K 1<> changed"
    );
    reboot(&cluster, &[1, 2, 3], &unpack);
    let compare = format!(
        "cd {}; diff -r /ssi expected && diff -r /ssi/.snapshots/before before",
        cluster.dir.display()
    );
    cluster.ok(3, &compare);
    wait_until("format 6 is in effect", PATIENCE, || status(&cluster, 1)["format"] == 6);
    cluster.ok(2, &format!("ssi fs status --wait && ssi fs drain 1:0 && ssi fs check && {compare}"));
}
