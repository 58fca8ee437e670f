//! Quotas of users, groups and directory trees.

use super::mappings::fill_mapping;
use super::python::Python;
use super::{is_root, leader, restart_daemon};
use ssi_tests::{Cluster, cluster};

const MIB: u64 = 1 << 20;

/// The bytes and inodes that the quota accounting reports.
fn usage(cluster: &Cluster, node: u32, arguments: &str) -> (u64, u64) {
    let rows: serde_json::Value =
        serde_json::from_str(&cluster.ok(node, &format!("ssi fs {arguments} --json"))).unwrap();
    (rows[0]["bytes"].as_u64().unwrap(), rows[0]["inodes"].as_u64().unwrap())
}

/// The bytes and inodes below `path`, counted by walking the tree.
fn walked(cluster: &Cluster, path: &str) -> (u64, u64) {
    let sums = cluster.ok(
        1,
        &format!(
            "find {path} -printf '%y %b\\n' | awk '$1 == \"f\" {{ sum += $2 }} END {{ print sum + 0, NR }}'"
        ),
    );
    sums.split_once(' ')
        .map(|(blocks, inodes)| (blocks.parse::<u64>().unwrap() * 512, inodes.parse().unwrap()))
        .unwrap()
}

fn assert_refused(cluster: &Cluster, node: u32, script: &str) {
    let ran = cluster.sh(node, script);
    assert!(ran.code != 0 && ran.err.contains("Disk quota exceeded"), "{script}: {ran:?}");
}

#[test]
fn a_directory_counts_old_files_and_inner_trees_and_stops_all_writers() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    cluster.ok(2, "cd /ssi; mkdir -p p/inner p/old; stdbuf -o1M head -c 3M /dev/zero > p/old/f; echo small > p/inner/g; : > outside");
    assert!(cluster.sh(1, "ssi fs du /ssi/p").err.contains("ssi fs quota set --dir /ssi/p"));
    cluster
        .ok(1, "ssi fs quota set --dir /ssi/p/inner; ssi fs quota set --dir /ssi/p --bytes 24M --inodes 20");
    assert_eq!(usage(&cluster, 3, "du /ssi/p"), walked(&cluster, "/ssi/p"));
    assert_eq!(usage(&cluster, 3, "quota --dir /ssi/p/inner"), (512, 2));
    assert_eq!(cluster.ok(3, "df --output=size,itotal,iused /ssi/p/inner | tail -n 1 | xargs"), "24576 20 5");
    assert!(cluster.sh(1, "ln /ssi/outside /ssi/p").err.contains("cross-device"));

    assert_refused(
        &cluster,
        1,
        "cd /ssi/p; for k in 2 3; do onnode $k dd if=/dev/zero of=inner/$k bs=256K count=400 & done; dd if=/dev/zero of=1 bs=256K count=400; s=$?; wait; exit $s",
    );
    let (bytes, _) = usage(&cluster, 2, "du /ssi/p");
    assert!((23 * MIB..25 * MIB).contains(&bytes), "{bytes}");
    cluster.ok(2, "dd if=/dev/zero of=/ssi/p/old/f bs=1M count=3 conv=notrunc");
    assert_refused(&cluster, 2, "fallocate -l 2M /ssi/p/inner/g");
    assert_refused(&cluster, 3, "cd /ssi/p; for i in $(seq 20); do mkdir d$i || exit; done");
    assert_eq!(usage(&cluster, 1, "du /ssi/p").1, 20);

    cluster
        .ok(3, "cd /ssi/p; rm -r d* 1 inner/[23]; mv ../outside .; stdbuf -o1M head -c 8M /dev/zero > again");
    let mut writer = Python::on(&cluster, 2, "p/open");
    writer.eval("os.write(f, bytes(5 << 20)), os.fsync(f)");
    restart_daemon(&cluster, leader(&cluster, 1), "ssid-data");
    assert_refused(&cluster, 3, "dd if=/dev/zero of=/ssi/p/more bs=1M count=9");
    assert_eq!(usage(&cluster, 1, "du /ssi/p"), walked(&cluster, "/ssi/p"));

    cluster
        .ok(1, "ssi fs quota remove --dir /ssi/p/inner; ln /ssi/p/inner/g /ssi/p/linked; rm /ssi/p/linked");
    assert_eq!(usage(&cluster, 1, "du /ssi/p"), walked(&cluster, "/ssi/p"));
    cluster.ok(
        1,
        "ssi fs quota set --dir /ssi/p --bytes 0; onnode 3 dd if=/dev/zero of=/ssi/p/more bs=1M count=9",
    );
}

#[test]
fn users_and_groups_are_limited_and_see_only_their_own_usage() {
    if !is_root() {
        return println!("skipped: it needs root, to act as other users");
    }
    let cluster = cluster!(2);
    let user =
        |uid, script| format!("cd /ssi; setpriv --reuid {uid} --regid {uid} --groups 5 sh -ec '{script}'");
    cluster.ok(2, &user(4001, "echo one > before"));
    cluster.ok(1, "ssi fs quota set --user 4001 --inodes 3; ssi fs quota set --group 5 --bytes 1M");
    assert_refused(&cluster, 2, &user(4001, "touch a b c"));
    assert_refused(&cluster, 1, &user(4001, "ssi fs setstripe -c 1 /ssi/d"));
    assert_eq!(usage(&cluster, 1, "quota --user 4001"), (512, 3));
    cluster.ok(2, &user(4002, "head -c 2M /dev/zero > large; touch shared; chgrp 5 shared"));
    assert_refused(&cluster, 2, &user(4002, "chgrp 5 large"));
    assert_refused(&cluster, 1, &user(4002, "cat large >> shared"));
    cluster.ok(1, "chown 4002 /ssi/a");
    cluster.ok(2, &user(4001, "touch c"));

    let kinds = cluster.ok(2, &user(4001, "ssi fs quota | cut -d\" \" -f1 | xargs"));
    assert_eq!(kinds, "KIND user group group");
    for forbidden in [
        "ssi fs quota --user 4002",
        "ssi fs quota set --user 4001 --inodes 9",
        "ssi fs quota remove --group 5",
    ] {
        assert!(cluster.sh(2, &user(4001, forbidden)).err.contains("only root"), "{forbidden}");
    }
}

#[test]
fn commands_that_take_paths_follow_all_groups_and_acls() {
    if !is_root() {
        return println!("skipped: it needs root, to act as other users");
    }
    let cluster = cluster!(1);
    // Each directory belongs to root and group 5. The entries are a tag, permissions and an id.
    let make = r#"import os, struct
def make(name, mode, *entries):
    os.mkdir(name); os.mkdir(name + "/in"); os.chown(name, 0, 5); os.chmod(name, mode)
    acl = b"".join(struct.pack("<HHi", *entry) for entry in entries)
    if acl: os.setxattr(name, "system.posix_acl_access", struct.pack("<I", 2) + acl)
os.chdir("/ssi")
make("members", 0o770)
make("others", 0o707)
make("user", 0o700, (1, 7, -1), (2, 7, 4001), (4, 0, -1), (16, 7, -1), (32, 0, -1))
make("barred", 0o700, (1, 7, -1), (2, 0, 4001), (4, 7, -1), (16, 7, -1), (32, 7, -1))
make("group", 0o700, (1, 7, -1), (4, 0, -1), (8, 7, 6), (16, 7, -1), (32, 0, -1))
make("masked", 0o700, (1, 7, -1), (4, 0, -1), (8, 7, 6), (16, 4, -1), (32, 7, -1))"#;
    assert_eq!(cluster.on(1, &["python3", "-c", make]).code, 0);
    let directories = "members others user barred group masked";
    cluster.ok(1, &format!("for d in {directories}; do ssi fs quota set --dir /ssi/$d/in; done"));
    for command in ["stat $d/in", "ssi fs getstripe $d/in", "ssi fs du $d/in", "ssi fs setstripe -c 1 $d/new"]
    {
        let script =
            format!("for n in {directories}; do d=/ssi/$n; if {command} >&2; then echo $n; fi; done | xargs");
        let allowed =
            cluster.ok(1, &format!("setpriv --reuid 4001 --regid 4001 --groups 5,6 sh -c '{script}'"));
        assert_eq!(allowed, "members user group", "{command}");
    }
}

#[test]
fn what_one_node_frees_right_after_a_refusal_is_available_to_another() {
    let cluster = cluster!(3);
    cluster.ok(1, "mkdir -p /ssi/d/2 /ssi/d/3; ssi fs quota set --dir /ssi/d --inodes 4");
    let [mut freeing, mut creating] = [2, 3].map(|node| Python::on(&cluster, node, "outside"));
    for round in 0..5 {
        freeing.ok("os.mkdir('/ssi/d/2/x')");
        // The leader can then refuse by its last recall of credit, which in the first round came before node 2's first
        // request.
        if round % 2 == 0 {
            freeing.ok("os.fsync(os.open('/ssi/d/2', os.O_RDONLY))");
        }
        assert_eq!(creating.eval("os.mkdir('/ssi/d/3/x')"), "EDQUOT");
        freeing.ok("os.rmdir('/ssi/d/2/x')");
        creating.ok("os.mkdir('/ssi/d/3/x')");
        creating.ok("os.rmdir('/ssi/d/3/x')");
    }
}

#[test]
fn usage_is_never_reported_from_an_unfinished_walk() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; cd /ssi/d; seq 1000 | xargs touch");
    let first = "ssi fs quota set --dir /ssi/d --bytes 1G & until ssi fs du /ssi/d --json; do :; done; wait";
    let rows: serde_json::Value = serde_json::from_str(
        &cluster.ok(2, &format!("exec 2> /dev/null; {{ {first}; }} | sed -n '/^\\[/,/^]/p'")),
    )
    .unwrap();
    assert_eq!(rows[0]["inodes"], 1001);
}

#[test]
fn extended_attributes_count_and_replaced_files_do_not() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d --bytes 1M; touch /ssi/d/f");
    let each = |call| format!("python3 -c 'import os\nfor name in {call}'");
    assert_refused(
        &cluster,
        2,
        &each(r#"range(200): os.setxattr("/ssi/d/f", f"user.{name}", bytes(60000))"#),
    );
    let (bytes, _) = usage(&cluster, 1, "du /ssi/d");
    assert!((MIB - 70_000..=MIB).contains(&bytes), "{bytes}");
    cluster.ok(1, &each(r#"os.listxattr("/ssi/d/f"): os.removexattr("/ssi/d/f", name)"#));
    assert_eq!(usage(&cluster, 1, "du /ssi/d"), (0, 2));

    cluster.ok(1, "ssi fs quota set --dir /ssi/d --bytes 8M");
    cluster.ok(
        2,
        "cd /ssi/d; for _ in $(seq 6); do stdbuf -o1M head -c 3M /dev/zero > new && mv new f || exit; done",
    );
}

#[test]
fn a_mapped_store_beyond_a_limit_kills_its_program_and_holes_use_no_quota() {
    check_mapped_stores(&cluster!(2));
}

pub fn check_mapped_stores(cluster: &Cluster) {
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d --bytes 4M");
    // The read-ahead around these stores covers far more than the limit.
    assert_eq!(fill_mapping(cluster, "/ssi/d/sparse", 24 * MIB, 2 * MIB), (0, 12));
    assert!(usage(cluster, 1, "du /ssi/d").0 < MIB);

    let (code, stored) = fill_mapping(cluster, "/ssi/d/full", 32 * MIB, 4096);
    assert_eq!(code, 128 + libc::SIGBUS);
    // The reads that are in flight during a recall get credit too. The kernel's read-ahead has up to 8 MiB of them.
    assert!((3 * MIB..=(4 + 8) * MIB).contains(&(stored * 4096)), "{stored} pages");

    // The second descriptor of a mapped file reads through the page cache.
    let mut python = Python::on(cluster, 1, "d/sparse");
    let before = usage(cluster, 1, "du /ssi/d");
    assert_eq!(python.eval("(m := mmap.mmap(f, 0))[0]"), "120");
    assert_eq!(python.eval("os.pread(opened('d/sparse'), 1 << 19, 9 << 20) == bytes(1 << 19)"), "True");
    assert_eq!(python.eval("mmap.mmap(f, 0, prot=mmap.PROT_READ)[m.close() or 21 << 20]"), "0");
    assert_eq!(usage(cluster, 1, "du /ssi/d"), before);
}

#[test]
fn a_punch_inside_a_hole_allocates_nothing() {
    let program = r#"import ctypes, os
f = os.open("/ssi/sparse", os.O_RDWR | os.O_CREAT)
os.pwrite(f, b"x" * 4096, 200 * 4096); os.fsync(f)
before = os.fstat(f).st_blocks
for page in range(1, 201):
    assert ctypes.CDLL(None).fallocate(f, 3, ctypes.c_long(page * 4096 - 50), ctypes.c_long(100)) == 0
os.fsync(f)
print(os.fstat(f).st_blocks - before, os.pread(f, 1 << 20, 0) == bytes(200 * 4096 + 50) + b"x" * 4046)"#;
    let ran = cluster!(2).on(1, &["python3", "-c", program]);
    assert_eq!(ran.out, "0 True\n", "{ran:?}");
}

#[test]
fn written_zeros_can_be_mapped_at_a_full_quota() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d --bytes 16M");
    // SQLite allocates its shared memory like this. The first file is inline, and the second one ends in a hole.
    let allocate = r#"import os
for name, size in ("small", 32768), ("sparse", 1 << 20):
    f = os.open("/ssi/d/" + name, os.O_RDWR | os.O_CREAT)
    for offset in range(4095, min(size, 65536), 4096): os.pwrite(f, bytes(1), offset)
    os.ftruncate(f, size)"#;
    assert_eq!(cluster.on(1, &["python3", "-c", allocate]).code, 0);
    cluster.ok(1, "head -c 3M /dev/zero > /ssi/d/fill; ssi fs quota set --dir /ssi/d --bytes 1M");
    let store = |name: &str, length: u64| {
        let program = format!(
            "import mmap, os; mmap.mmap(os.open('/ssi/d/{name}', os.O_RDWR), 0).write(b'x' * {length})"
        );
        let code = cluster.on(1, &["python3", "-c", &program]).code;
        (code, cluster.ok(2, &format!("tr -dc x < /ssi/d/{name} | wc -c")).parse::<u64>().unwrap())
    };
    assert_eq!(store("small", 32768), (0, 32768));
    assert_eq!(store("sparse", 65536), (0, 65536));
    assert_eq!(store("sparse", MIB).0, 128 + libc::SIGBUS);
}

#[test]
fn stores_into_pages_that_a_reader_has_filled_are_kept_beyond_a_limit() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d && cd /ssi/d && truncate -s 4M f");
    cluster.ok(1, "ssi fs quota set --dir /ssi/d --bytes 1M");
    let mut python = Python::on(&cluster, 2, "d/f");
    python.eval("(r := os.open('/ssi/d/f', os.O_RDONLY), m := mmap.mmap(f, 0))");
    // The reader's mapping stays, because a kernel may evict unmapped pages although it has free memory.
    assert_eq!(python.eval("(kept := mmap.mmap(r, 0, prot=mmap.PROT_READ))[:].count(0)"), "4194304");
    assert_eq!(python.eval("m.write(b'x' * len(m))"), "4194304");
    // A direct read writes the pages back first, and would fail with them.
    assert_eq!(python.eval("os.pread(r, 4 << 20, 0).count(b'x')"), "4194304");
    assert_eq!(cluster.ok(1, "dd if=/ssi/d/f bs=4M status=none | tr -dc x | wc -c"), "4194304");
    assert_eq!(python.eval("os.pwrite(f, bytes(1 << 20), 4 << 20)"), "EDQUOT");
    python.ok("os.close(f)");
}

#[test]
fn an_access_that_spans_two_pages_ends_although_the_credit_covers_only_one_read() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; truncate -s 4M /ssi/d/f; ssi fs quota set --dir /ssi/d --bytes 1M");
    let program = r#"import mmap, os, signal
signal.alarm(60)
m = mmap.mmap(os.open("/ssi/d/f", os.O_RDWR), 0)
print([memoryview(m)[(n << 20) - 4:][:8].cast("Q")[0] for n in (1, 2, 3)])"#;
    assert_eq!(cluster.on(1, &["python3", "-c", program]).out, "[0, 0, 0]\n");
}

#[test]
fn populating_a_mapping_beyond_a_limit_ends_and_keeps_its_stores() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d && cd /ssi/d && truncate -s 2M populated locked");
    cluster.ok(1, "head -c 2M /dev/zero > /ssi/d/fill; ssi fs quota set --dir /ssi/d --bytes 1M");
    let program = r#"import ctypes, mmap, os, signal
signal.alarm(60)
populated = mmap.mmap(os.open("/ssi/d/populated", os.O_RDWR), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
populated.write(b"x" * len(populated))
locked = mmap.mmap(os.open("/ssi/d/locked", os.O_RDWR), 0)
assert ctypes.CDLL(None).mlock(ctypes.byref(ctypes.c_char.from_buffer(locked)), ctypes.c_size_t(len(locked))) == 0
locked.write(b"x" * len(locked))"#;
    let ran = cluster.on(1, &["python3", "-c", program]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(cluster.ok(2, "cat /ssi/d/populated /ssi/d/locked | tr -dc x | wc -c"), "4194304");
}

#[test]
fn a_populated_mapping_cannot_go_far_beyond_a_limit() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; truncate -s 64M /ssi/d/f; head -c 2M /dev/zero > /ssi/d/fill");
    cluster.ok(1, "ssi fs quota set --dir /ssi/d --bytes 1M");
    let program = r#"import mmap, os
m = mmap.mmap(os.open("/ssi/d/f", os.O_RDWR), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
for offset in range(len(m) - 4096, -1, -4096): m[offset] = 120; os.write(1, b"x")"#;
    let ran = cluster.on(1, &["python3", "-c", program]);
    assert_eq!(ran.code, 128 + libc::SIGBUS, "{}", ran.err);
    assert!(ran.out.len() as u64 * 4096 <= 20 * MIB, "{} pages", ran.out.len());
    assert_eq!(
        cluster.ok(2, "dd if=/ssi/d/f bs=4M status=none | tr -dc x | wc -c"),
        ran.out.len().to_string()
    );
}

#[test]
fn loading_each_page_before_a_store_does_not_lift_a_limit_and_read_still_works() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; truncate -s 128M /ssi/d/f; head -c 2M /dev/zero > /ssi/d/fill");
    cluster.ok(1, "ssi fs quota set --dir /ssi/d --bytes 1M");
    let program = r#"import mmap, os
m = mmap.mmap(os.open("/ssi/d/f", os.O_RDWR), 0)
r = mmap.mmap(os.open("/ssi/d/f", os.O_RDONLY), 0, prot=mmap.PROT_READ)
for offset in range(0, len(m), 4096): m[offset] = 120 + r[offset]; os.write(1, b"x")"#;
    // This keeps the file open for writing, so that the node remembers the overdraft.
    let mut holder = Python::on(&cluster, 1, "d/f");
    let ran = cluster.on(1, &["python3", "-c", program]);
    assert_eq!(ran.code, 128 + libc::SIGBUS, "{}", ran.err);
    assert!(ran.out.len() as u64 * 4096 <= 48 * MIB, "{} pages", ran.out.len());
    assert_eq!(holder.eval("os.pread(f, 1 << 20, 100 << 20) == bytes(1 << 20)"), "True");
    assert_eq!(
        cluster.ok(2, "dd if=/ssi/d/f bs=4M status=none | tr -dc x | wc -c"),
        ran.out.len().to_string()
    );
    assert_eq!(cluster.ok(1, "tail -c 1M /ssi/d/f | tr -d '\\0' | wc -c"), "0");
}

#[test]
fn mapped_stores_are_kept_when_a_restart_has_lost_their_reservation() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; truncate -s 2304K /ssi/d/f; ssi fs quota set --dir /ssi/d --bytes 3M");
    let mut python = Python::on(&cluster, 2, "d/f");
    python.eval("(m := mmap.mmap(f, 0)).write(b'x' * len(m))");
    restart_daemon(&cluster, 2, "ssid-data");
    // This uses up the quota, unless the kernel has written the pages back already.
    let other = cluster.sh(1, "head -c 1M /dev/zero > /ssi/d/other");
    assert!(other.code == 0 || other.err.contains("quota exceeded"), "{other:?}");
    assert_eq!(
        cluster.ok(1, "dd if=/ssi/d/f bs=4M status=none | tr -dc x | wc -c"),
        (2304 << 10).to_string()
    );
    python.ok("os.close(f)");
}

#[test]
fn a_new_directory_quota_stops_the_writers_of_a_shared_file_at_once() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/p");
    let mut writers = [1, 2].map(|node| Python::on(&cluster, node, "p/f"));
    writers.iter_mut().for_each(|writer| assert_eq!(writer.eval("os.write(f, bytes(50000))"), "50000"));
    cluster.ok(1, "ssi fs quota set --dir /ssi/p --bytes 64K");
    writers.iter_mut().for_each(|writer| assert_eq!(writer.eval("os.write(f, bytes(500000))"), "EDQUOT"));
}

#[test]
fn a_removal_of_data_that_is_refused_under_a_snapshot_takes_no_quota() {
    let cluster = cluster!(2);
    let fill = "set -e; mkdir /ssi/d; cd /ssi/d; ssi fs quota set --dir . --bytes 26M; \
        yes a | stdbuf -o1M head -c 5M > small; yes b | stdbuf -o1M head -c 9M > large; \
        stdbuf -o1M head -c 8M /dev/zero > zeros; echo end >> zeros; sync small large zeros; \
        ssi fs snapshot create . s";
    cluster.ok(1, fill);
    super::stores::await_confirmations(&cluster);
    let before = usage(&cluster, 1, "du /ssi/d");
    for name in ["small", "large"] {
        for removal in ["fallocate -p -l 9M", "truncate -s 0", "truncate -s 100"] {
            assert_refused(&cluster, 2, &format!("{removal} /ssi/d/{name}"));
            assert_eq!(usage(&cluster, 1, "du /ssi/d"), before, "{removal} {name}");
        }
    }
    // Neither zeros nor what has been kept already need room.
    cluster.ok(2, "fallocate -p -l 3M /ssi/d/small && ssi fs sync");
    super::stores::await_confirmations(&cluster);
    cluster.ok(2, "cd /ssi/d; truncate -s 0 zeros && truncate -s 0 small");
    cluster.ok(1, "yes a | head -c 5M | cmp - /ssi/d/.snapshots/s/small");
    cluster.ok(1, "yes b | head -c 9M | cmp - /ssi/d/large");
}

#[test]
fn a_truncation_needs_no_quota_for_what_only_an_outer_snapshot_keeps() {
    let cluster = cluster!(1);
    let fill = "set -e; mkdir /ssi/d; cd /ssi/d; ssi fs quota set --dir . --bytes 8M; \
        ssi fs snapshot create . early; yes a | stdbuf -o1M head -c 6M > f; sync f; ssi fs snapshot create /ssi late";
    cluster.ok(1, fill);
    super::stores::await_confirmations(&cluster);
    cluster.ok(1, "truncate -s 0 /ssi/d/f && yes a | head -c 6M | cmp - /ssi/.snapshots/late/d/f");
}
