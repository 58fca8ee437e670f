//! Where mappings, quotas, snapshots and the trash meet.

use super::mappings::fill_mapping;
use super::python::Python;
use super::stores::{await_confirmations, on_host, reboot};
use super::{PATIENCE, as_user, assert_fails, data_log, is_root};
use ssi_tests::{Cluster, cluster, quoted, run, ssi_binary, wait_until};
use std::process::Command;

const MIB: u64 = 1 << 20;

fn json(cluster: &Cluster, command: &str) -> serde_json::Value {
    serde_json::from_str(&cluster.ok(1, &format!("ssi fs sync; ssi fs {command} --json"))).unwrap()
}

/// Waits until each directory's quota is charged so many whole MiB. Old data is counted in the background.
#[track_caller]
fn await_charges(cluster: &Cluster, expected: &[(&str, u64)]) {
    wait_until(&format!("the charges are {expected:?}"), PATIENCE, || {
        expected.iter().all(|(path, mib)| {
            let row = &json(cluster, &format!("quota --dir /ssi/{path}"))[0];
            println!("{row}");
            row["bytes"].as_u64().unwrap() / MIB == *mib
        })
    });
    assert_eq!(json(cluster, "check")["miscounts"], serde_json::json!([]));
}

/// This can fail only on kernels before 6.16, so `cargo xtask test-verbs --long` runs it too.
#[test]
fn a_write_back_that_the_kernel_has_begun_lands_before_another_node_gets_the_file() {
    let cluster = cluster!(3, "--lease=10s", "--failure-timeout=60s");
    let mut command = Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files/late_write_back.py"));
    command.args([1, 2, 3].map(|node| cluster.process(node, "ssid-data")[0].to_string()));
    let shell =
        |node| format!("{} --dir '{}' shell --node {node} --", quoted(ssi_binary()), cluster.dir.display());
    command.args([1, 2, 3].map(shell));
    let ran = run(command);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[test]
fn at_a_quota_under_a_snapshot_no_accepted_store_or_write_is_lost() {
    let cluster = cluster!(3);
    cluster.ok(
        1,
        "set -e; mkdir /ssi/mapped /ssi/written; for d in /ssi/mapped /ssi/written; do \
         ssi fs quota set --dir $d --bytes 10M; head -c 8M /dev/zero | tr '\\0' o > $d/f; \
         ssi fs snapshot create $d s; done",
    );
    let count = |path: &str, byte: char| -> u64 {
        cluster.ok(3, &format!("tr -dc {byte} < /ssi/{path} | wc -c")).parse().unwrap()
    };

    // The pages are loaded first, so no store asks the daemon.
    let store = "import mmap, os\nm = mmap.mmap(os.open('/ssi/mapped/f', os.O_RDWR), 0)\nassert m.find(b'x') < 0\n\
        m[:] = b'n' * len(m)";
    assert_eq!(cluster.on(2, &["python3", "-c", store]).code, 0);
    assert_eq!((count("mapped/f", 'n'), count("mapped/.snapshots/s/f", 'o')), (8 * MIB, 8 * MIB));
    assert_fails(&cluster, 2, "head -c 1M /dev/zero > /ssi/mapped/more", "Disk quota exceeded");

    let mut writer = Python::on(&cluster, 2, "written/f");
    let results =
        Vec::from_iter((0..128).map(|at| writer.eval(&format!("os.pwrite(f, b'n' * 65536, {at} << 16)"))));
    writer.ok("os.fsync(f)");
    let accepted = results.iter().filter(|result| *result == "65536").count() as u64;
    assert!((16..=64).contains(&accepted) && results[127] == "EDQUOT", "{results:?}");
    assert_eq!((count("written/f", 'n'), count("written/.snapshots/s/f", 'o')), (accepted << 16, 8 * MIB));
}

#[test]
fn old_data_is_charged_only_to_the_trees_that_it_was_in() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; mkdir -p outer/ann bob; for d in outer outer/ann bob; do ssi fs quota set --dir $d; done; \
         ssi fs quota set --dir bob --bytes 3M; head -c 6M /dev/urandom > outer/ann/data; echo hello > bob/note; \
         head -c 4M /dev/urandom > outside; ln outside twin; \
         for d in bob outer .; do ssi fs snapshot create $d s; done",
    );
    await_charges(&cluster, &[("outer", 6), ("outer/ann", 6), ("bob", 0)]);
    cluster.ok(2, "cd /ssi; rm outer/ann/data outside twin");
    await_charges(&cluster, &[("outer", 6), ("outer/ann", 0), ("bob", 0)]);
    cluster.ok(2, "rmdir /ssi/outer/ann");
    await_charges(&cluster, &[("outer", 6), ("bob", 0)]);
    cluster.ok(1, "head -c 2M /dev/urandom > /ssi/bob/new; sync /ssi/bob/new");

    cluster.ok(1, "ssi fs snapshot remove /ssi/outer s");
    await_charges(&cluster, &[("outer", 0), ("bob", 2)]);
    // Bob's snapshot is as old as the others, and must keep nothing that was not his.
    cluster.ok(1, "rm /ssi/bob/new; ssi fs snapshot remove /ssi s");
    wait_until("the space is free", PATIENCE, || {
        on_host(&cluster, "find node*/ost/objects -type f -size +0").is_empty()
    });
    assert_eq!(cluster.ok(2, "cat /ssi/bob/.snapshots/s/note"), "hello");
}

/// Defines `parts FILE`, which prints the size, and a sum of the 3 MiB around each place that the test writes to.
const PARTS: &str = "parts() { stat -c %s $1; for at in 0 1000 524288 1048570; do \
    dd if=$1 bs=1M skip=$at count=3 status=none | md5sum; done; }";

#[test]
fn cutting_a_sparse_file_under_snapshots_costs_what_it_holds_and_changes_none() {
    let cluster = cluster!(3);
    let put = "put() { head -c $2 /dev/urandom | dd of=image bs=1M seek=$1 conv=notrunc iflag=fullblock status=none; }";
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d");
    let changes = [
        "for at in 1 1001 524289 1048571; do put $at 1M; done; truncate -s 1T image",
        "fallocate -p -o 2G -l 900G image; put 524288 100000",
        "truncate -s 1049700000 image; truncate -s 1T image; put 1048572 5000",
        ": > image; put 1002 1M; put 524290 70000",
        "fallocate -z -o 1002M -l 5000 image; truncate -s 0 image",
    ];
    let mut states = Vec::new();
    for (number, change) in (0..).zip(changes) {
        let script = format!("set -e; cd /ssi/d; {put}; {PARTS}; {change}; parts image");
        states.push(cluster.ok(number % 3 + 1, &script));
        cluster.ok(1, &format!("ssi fs snapshot create /ssi/d s{number}"));
    }
    let verify = |numbers: &[usize]| {
        for number in numbers {
            let kept = cluster.ok(2, &format!("{PARTS}; parts /ssi/d/.snapshots/s{number}/image"));
            assert_eq!(kept, states[*number], "snapshot {number}");
        }
    };
    verify(&[0, 1, 2, 3, 4]);
    let charged = json(&cluster, "quota --dir /ssi/d")[0]["bytes"].as_u64().unwrap();
    assert!((5 * MIB..12 * MIB).contains(&charged), "{charged}");
    cluster.ok(1, "set -e; ssi fs snapshot remove /ssi/d s2; ssi fs snapshot remove /ssi/d s1; ssi fs check");
    verify(&[0, 3, 4]);
}

#[test]
fn a_damaged_file_can_be_overwritten_and_its_snapshot_stays_damaged() {
    let cluster = cluster!(2);
    let files = "set -e; ssi fs status --wait >&2; cd /ssi; ssi fs setstripe -c 1 .; seq 300000 | tee over > replaced; \
        ssi fs sync; ssi fs snapshot create . s >&2; stat -c %i over replaced | xargs";
    let inos = cluster.ok(1, files);
    on_host(
        &cluster,
        &format!(
            "for ino in {inos}; do for copy in node?/ost/objects/*/$(printf %016x $ino).0; do \
             echo rot | dd of=$copy bs=1 seek=1200000 conv=notrunc status=none; done; done"
        ),
    );
    let read = |path: &str| format!("dd if=/ssi/{path} of=/dev/null iflag=direct bs=64K");
    assert_fails(&cluster, 2, &read("over"), "Input/output error");
    cluster.ok(
        2,
        "set -e; cd /ssi; seq 2 300009 | dd of=over bs=1M iflag=fullblock conv=notrunc,fsync; seq 2 300009 > replaced",
    );
    for name in ["over", "replaced"] {
        cluster.ok(1, &format!("seq 2 300009 | cmp - /ssi/{name}"));
        assert_fails(&cluster, 1, &read(&format!(".snapshots/s/{name}")), "Input/output error");
        let differing = format!(
            "dd if=/ssi/.snapshots/s/{name} iflag=direct bs=4K conv=noerror,sync 2> /dev/null | \
             cmp -l - <(seq 300000) 2> /dev/null | awk '{{ print int(($1 - 1) / 4096) }}' | uniq"
        );
        assert_eq!(cluster.ok(1, &differing), (1_200_000 / 4096).to_string());
    }
}

#[test]
fn a_file_with_many_names_comes_back_from_the_trash_within_its_quota() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; mkdir -p /ssi/d/env; cd /ssi/d; ssi fs quota set --dir . --bytes 5M; ssi fs config --trash 1d; \
         head -c 3M /dev/urandom > env/tool; for i in 1 2 3; do ln env/tool env/tool$i; done; ssi fs sync; rm -r env",
    );
    assert_eq!(
        cluster.ok(2, "cd /ssi/d; ssi fs trash restore env >&2 && stat -c %h env/* | xargs"),
        "4 4 4 4"
    );
    await_charges(&cluster, &[("d", 3)]);
}

#[test]
fn users_restore_their_files_from_a_directory_that_another_has_removed() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    cluster.ok(1, "ssi fs config --trash 1d; cd /ssi; mkdir -m 777 project home");
    let user = |uid, script| as_user(uid, &format!("cd /ssi; umask 0; {script}"));
    cluster.ok(1, &user(4002, "mkdir project/run; echo secret > project/run/theirs"));
    cluster.ok(2, &user(4001, "seq 99999 | tee project/run/one > project/run/two"));
    cluster.ok(1, &user(4002, "rm -r project/run"));

    assert_eq!(
        cluster.ok(2, &user(4001, "ssi fs trash list project | grep -o \"run/.*\" | sort | xargs")),
        "run/one run/two"
    );
    cluster
        .ok(2, &user(4001, "ssi fs trash restore project/run/one --to home/one; seq 99999 | cmp - home/one"));
    assert_ne!(
        cluster.sh(2, &user(4001, "ssi fs trash restore project/run/theirs --to home/theirs")).code,
        0
    );
    assert_fails(&cluster, 1, &user(4002, "ssi fs trash restore project/run"), "1 stay in the trash");
    cluster.ok(2, &user(4001, "ssi fs trash restore project/run/two; seq 99999 | cmp - project/run/two"));
    assert_eq!(cluster.ok(1, "cd /ssi; ls home project/run | xargs"), "home: one project/run: theirs two");
}

#[test]
fn a_full_disk_takes_from_the_trash_only_what_lies_on_it_and_only_if_nothing_can_move() {
    let cluster = cluster!(2, "--ost-mib", "32");
    let trash = || cluster.ok(1, "ssi fs trash list | grep -o '/ssi/.*' | sort | xargs");
    cluster.ok(
        1,
        "set -e; ssi fs status --wait; ssi fs config --trash 1d --copies 1; cd /ssi; echo small > inline; \
         for node in 1 2; do ssi fs setstripe -c 1 -i $node on$node; head -c 2M /dev/urandom >> on$node; done; \
         ssi fs setstripe -c 1 -i 1 most; head -c 20M /dev/urandom >> most; ssi fs sync; rm inline on1 on2",
    );
    let write = |name: &str, node: u32, mib: u32| {
        format!(
            "cd /ssi; ssi fs setstripe -c 1 -i {node} {name}; dd if=/dev/zero of={name} bs=1M count={mib} conv=notrunc,fsync"
        )
    };
    cluster.ok(2, &write("moves", 1, 16));
    assert_eq!(trash(), "/ssi/inline /ssi/on1 /ssi/on2");
    assert_fails(&cluster, 2, &write("endless", 2, 64), "No space left");
    assert_eq!(trash(), "/ssi/inline /ssi/on1");
}

#[test]
fn the_chosen_first_node_stays_the_same_when_another_takes_no_more_files() {
    let cluster = cluster!(3);
    cluster.ok(
        2,
        "set -e; ssi fs status --wait; mkdir /ssi/d; ssi fs setstripe -c 1 -i 2 /ssi/d; ssi fs drain 1",
    );
    let copies = cluster.ok(3, "seq 10000 > /ssi/d/f; ssi fs getstripe /ssi/d/f | grep 'copies of object 0'");
    assert_eq!(copies, "copies of object 0: 2 3");
}

#[test]
fn a_file_that_is_removed_on_full_stores_stays_in_the_trash_until_a_write_needs_its_room() {
    let cluster = cluster!(2, "--ost-mib", "32");
    cluster.ok(
        1,
        "set -e; ssi fs status --wait; ssi fs config --trash 1d; seq 400000 > /ssi/thesis; ssi fs sync",
    );
    assert_fails(&cluster, 1, "dd if=/dev/zero of=/ssi/filler bs=1M count=40 conv=fsync", "No space left");
    cluster.ok(2, "rm /ssi/thesis; ssi fs sync");
    // Nothing may happen, although the leader looks at the trash each second.
    ssi_tests::sleep_for(std::time::Duration::from_secs(3));
    cluster.ok(1, "ssi fs trash restore /ssi/thesis && seq 400000 | cmp - /ssi/thesis");
}

#[test]
fn zeroing_a_range_is_seen_at_once_and_leaves_the_snapshot() {
    let cluster = cluster!(3);
    let local = cluster.dir.join("expected").display().to_string();
    for bytes in [900, 3_000_000] {
        let data = format!("seq 500000 | head -c {bytes}");
        cluster.ok(1, &format!("{data} | tee {local} > /ssi/f; ssi fs snapshot create /ssi s{bytes}"));
        for (keep, offset, length) in [("", 5, 100), ("-n", 700, 1_200_000), ("", bytes - 10, 70_000)] {
            cluster.ok(3, "cat /ssi/f > /dev/null");
            cluster.ok(2, &format!("fallocate -z {keep} -o {offset} -l {length} /ssi/f"));
            let count = if keep.is_empty() { length } else { length.min(bytes - offset) };
            let zero = format!(
                "head -c {count} /dev/zero | dd of={local} oflag=seek_bytes seek={offset} conv=notrunc"
            );
            cluster.ok(3, &format!("{zero} && cmp {local} /ssi/f"));
        }
        cluster.ok(3, &format!("{data} | cmp - /ssi/.snapshots/s{bytes}/f"));
    }
}

#[test]
fn a_lost_block_among_holes_is_never_taken_for_one() {
    let cluster = cluster!(2);
    let ino = cluster.ok(
        1,
        "set -e; ssi fs status --wait >&2; cd /ssi; ssi fs setstripe -c 1 f; truncate -s 64M f; \
         for at in 20 63; do echo data | dd of=f bs=1M seek=$at conv=notrunc; done; \
         ssi fs sync; ssi fs snapshot create . s >&2; stat -c %i f",
    );
    on_host(
        &cluster,
        &format!(
            "for copy in node?/ost/objects/*/$(printf %016x {ino}).0; do fallocate -p -o 20M -l 4K $copy; done"
        ),
    );
    let found = "os.lseek(f, 0, os.SEEK_DATA), os.lseek(f, 20 << 20, os.SEEK_HOLE)";
    assert_eq!(Python::on(&cluster, 2, "f").eval(found), format!("({}, {})", 20 * MIB, 20 * MIB + 4096));
    cluster.ok(2, ": > /ssi/f");
    assert_fails(&cluster, 1, "cat /ssi/.snapshots/s/f > /dev/null", "Input/output error");
}

#[test]
fn a_snapshot_keeps_nothing_of_a_file_that_has_no_name_in_it() {
    let cluster = cluster!(2);
    let bytes = || json(&cluster, "quota --dir /ssi/d")[0]["bytes"].as_u64().unwrap();
    let rewrite = "head -c 1M /dev/urandom 1<> /dev/fd/3";
    cluster.ok(
        1,
        &format!(
            "set -e; mkdir /ssi/d; cd /ssi/d; ssi fs quota set --dir .; exec 3<> scratch; {rewrite}; rm scratch; \
             ssi fs config --trash 1d; seq 999 > small; sync small; rm small; \
             ssi fs snapshot create . s; {rewrite}; exec 3>&-; ssi fs trash empty"
        ),
    );
    wait_until("nothing is charged", PATIENCE, || bytes() == 0);
    cluster.ok(
        2,
        &format!(
            "set -e; cd /ssi/d; seq 200000 > f; exec 3<> f; ssi fs snapshot create . named; rm f; \
             ssi fs snapshot create . nameless; {rewrite}; exec 3>&-; ssi fs trash empty"
        ),
    );
    cluster.ok(1, "seq 200000 | cmp - /ssi/d/.snapshots/named/f && ssi fs snapshot remove /ssi/d named");
    wait_until("nothing is charged again", PATIENCE, || bytes() == 0);
}

#[test]
fn a_mapping_neither_shows_nor_writes_back_a_write_that_was_refused() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; head -c 64K /dev/zero | tr '\\0' o > /ssi/d/f; ssi fs quota set --dir /ssi/d --bytes 64K");
    let mut python = Python::on(&cluster, 2, "d/f");
    assert_eq!(python.eval("(m := mmap.mmap(f, 0))[:].count(b'o')"), "65536");
    assert_eq!(python.eval("os.pwrite(f, b'n' * (512 << 10), 0)"), "EDQUOT");
    assert_eq!(python.eval("m[:].count(b'o')"), "65536");
    python.ok("m.__setitem__(0, ord('s')) or m.flush()");
    assert_eq!(cluster.ok(1, "tr -d o < /ssi/d/f"), "s");

    // The kernel may drop a page at any time. It then sends the part of a write for that page alone, and this fits.
    assert_eq!(python.eval("m[:].count(b'o')"), "65535");
    let page: usize = python.eval("mmap.PAGESIZE").parse().unwrap();
    let written = python.eval("os.pwrite(f, b'n' * (512 << 10), 100)");
    let stored = if written == "EDQUOT" { 0 } else { page - 100 };
    assert!(stored == 0 || written == stored.to_string(), "{written}");
    assert_eq!(python.eval("m[:].count(b'o')"), (65535 - stored).to_string());
    python.ok("m.__setitem__(0, ord('t')) or m.flush()");
    assert_eq!(cluster.ok(1, "tr -d o < /ssi/d/f"), format!("t{}", "n".repeat(stored)));
}

#[test]
fn at_a_quota_stored_bytes_can_be_overwritten_whoever_has_the_file_open() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d");
    let mut first = Python::on(&cluster, 1, "d/f");
    let mut second = Python::on(&cluster, 2, "d/f");
    first.ok("os.write(f, b'o' * (3 << 20)) and os.pwrite(f, b'o', 9 << 20) and os.fsync(f)");
    cluster.ok(1, "ssi fs quota set --dir /ssi/d --bytes 3M");
    assert_eq!(second.eval("os.pwrite(f, b'n' * 900000, 700000)"), "900000");
    assert_eq!(second.eval("os.pwrite(f, b'n' * 8192, (3 << 20) - 4096)"), "EDQUOT");
    assert_eq!(first.eval("os.pread(f, 10 << 20, 0).count(b'n')"), "900000");
}

#[test]
fn a_store_whose_old_data_finds_no_room_gets_sigbus_and_no_earlier_one_is_lost() {
    let cluster = cluster!(2, "--ost-mib", "32");
    cluster.ok(
        1,
        "set -e; ssi fs status --wait; cd /ssi; head -c 12M /dev/zero | tr '\\0' o > f; ssi fs snapshot create . s; \
         head -c 14M /dev/zero > filler; sync filler",
    );
    // A reader has brought the pages in, as numpy does for a file's header before it maps the file.
    cluster.ok(1, "cat /ssi/f > /dev/null");
    let (code, found) = fill_mapping(&cluster, "/ssi/f", 12 * MIB, 4096);
    let count = "tr -dc o < /ssi/.snapshots/s/f | wc -c";
    assert_eq!((code, cluster.ok(2, count)), (128 + libc::SIGBUS, (12 * MIB).to_string()));
    assert!((1..12 * MIB / 4096).contains(&found), "{found}");
    assert!(!data_log(&cluster, 1).contains("stores into a mapping are lost"));
}

fn move_stores_onto_xfs(cluster: &Cluster) {
    cluster.ok(1, "ssi fs status --wait");
    let onto_xfs = "truncate -s 8G image; /sbin/mkfs.xfs -q image; mkdir xfs; mount -o loop image xfs; \
        for k in 1 2 3; do mv node$k/ost xfs/$k; ln -s ../xfs/$k node$k/ost; done";
    reboot(cluster, &[1, 2, 3], onto_xfs);
}

#[test]
fn on_xfs_a_file_counts_what_was_written_or_allocated() {
    if !is_root() || !std::path::Path::new("/dev/loop-control").exists() {
        return println!("skipped: needs root and loop devices");
    }
    let cluster = cluster!(3);
    move_stores_onto_xfs(&cluster);
    cluster.ok(1, "ssi fs status --wait; ssi fs setstripe -c 1 /ssi");
    let put = "put() { dd if=/dev/urandom of=f bs=1M seek=$1 count=$2 conv=notrunc,fsync status=none; }";
    for (script, mib) in [
        ("put 0 7", 7),
        ("put 0 7; put 9 1", 8),
        ("put 0 7; fallocate -l 7M f", 7),
        ("put 0 7; fallocate -z -l 1M f", 7),
        ("fallocate -l 1M f; put 0 7", 7),
        ("put 0 7; fallocate -n -o 9M -l 2M f; put 20 1", 10),
        ("fallocate -l 30M f; : > f; put 0 7", 7),
    ] {
        cluster.ok(1, &format!("set -e; cd /ssi; rm -f f; {put}; {script}"));
        let kib: u64 = cluster.ok(2, "du -k /ssi/f | cut -f1").parse().unwrap();
        // The first 32 KiB may be inline as well.
        assert!(kib.abs_diff(mib << 10) <= 32, "{script}: {kib} KiB");
    }
}

#[test]
fn a_drain_keeps_the_space_that_was_reserved() {
    if !is_root() || !std::path::Path::new("/dev/loop-control").exists() {
        return println!("skipped: needs root and loop devices");
    }
    let cluster = cluster!(3);
    move_stores_onto_xfs(&cluster);
    cluster.ok(1, "ssi fs config --copies 1; ssi fs drain 3:0");
    let reserve = "fallocate -l 1M a; dd if=/dev/zero of=b bs=2M count=1; touch c; fallocate -n -o 5M -l 3M c; \
        truncate -s 200M d; fallocate -o 9M -l 70M d";
    cluster.ok(1, &format!("set -e; cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 -i 2 .; {reserve}"));
    let mib_on = |node: u32| {
        let sizes = format!("find xfs/{node}/objects -type f -printf '%k\\n' | sort -n");
        let kib = super::stores::on_host(&cluster, &sizes);
        Vec::from_iter(kib.lines().map(|kib| kib.parse::<u64>().unwrap() >> 10))
    };
    // Opening a file for writing has its time fetched from the objects again.
    let times = || cluster.ok(1, "for f in /ssi/?; do stat -c '%s %y' $f 3>> $f; done; ssi fs sync");
    let before = times();
    assert!(mib_on(1).is_empty());
    cluster.ok(1, "ssi fs drain 2:0");
    assert_eq!((mib_on(1), times()), (vec![1, 2, 3, 70], before));
}

#[test]
fn a_file_that_a_quota_refuses_keeps_no_other_directory_in_the_trash() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; ssi fs config --trash 1d; mkdir -p q/d/{a,b,c}; head -c 6M /dev/zero > q/d/a/large; \
         echo > out; ln out q/d/b/link; echo kept > q/d/c/small; ssi fs sync",
    );
    await_confirmations(&cluster);
    cluster.ok(1, "rm -r /ssi/q/d && ssi fs quota set --dir /ssi/q --bytes 3M");
    let ran = cluster.sh(2, "ssi fs trash restore /ssi/q/d");
    assert!(
        ran.code == 1 && ran.err.contains("a/large stays") && ran.err.contains("b/link stays"),
        "{ran:?}"
    );
    assert_eq!(cluster.ok(1, "cat /ssi/q/d/*/*"), "kept");
    cluster.ok(1, "cd /ssi; rm out; ssi fs quota set --dir q --bytes 20M; ssi fs trash restore q/d");
    assert_eq!(cluster.ok(2, "cd /ssi/q/d; echo */*"), "a/large b/link c/small");
}

#[test]
fn no_restore_takes_a_file_out_of_a_quota_that_has_one_of_its_names() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; ssi fs config --trash 1d; mkdir a b; for d in a b; do ssi fs quota set --dir $d; done; \
         head -c 2M /dev/urandom > a/x; ln a/x a/y; ln a/x a/z; rm a/?; ssi fs trash restore a/y --to b/y",
    );
    assert_fails(&cluster, 2, "ssi fs trash restore /ssi/a/x", "cross-device");
    await_charges(&cluster, &[("a", 0), ("b", 2)]);
    cluster.ok(
        2,
        "set -e; cd /ssi; rm b/y; ssi fs trash restore a/z --to z; ssi fs trash restore a/x; test z -ef a/x",
    );
    await_charges(&cluster, &[("a", 2), ("b", 0)]);
}

#[test]
fn old_data_is_not_kept_for_a_snapshot_that_was_taken_while_its_file_was_in_the_trash() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; mkdir /ssi/a; cd /ssi/a; ssi fs config --trash 1d; ssi fs quota set --dir .
         head -c 2M /dev/urandom | tee ../expected removed > changed; ssi fs snapshot create . before
         rm removed changed; ssi fs snapshot create . between; for f in removed changed; do ssi fs trash restore $f; done
         ssi fs snapshot create . after; ssi fs snapshot create /ssi outer; : > changed; rm removed; ssi fs trash empty .",
    );
    await_charges(&cluster, &[("a", 4)]);
    let compare = |place| {
        cluster.ok(2, &format!("cd /ssi; cmp expected {place}/removed && cmp expected {place}/changed"))
    };
    cluster.ok(1, "ssi fs snapshot remove /ssi/a after");
    compare("a/.snapshots/before");
    await_charges(&cluster, &[("a", 4)]);
    cluster.ok(1, "ssi fs snapshot remove /ssi/a before");
    await_charges(&cluster, &[("a", 0)]);
    compare(".snapshots/outer/a");
    cluster.ok(1, "ssi fs snapshot remove /ssi outer && ssi fs check");
}

#[test]
fn a_directory_does_not_pay_for_old_data_of_a_file_that_was_restored_into_it_after_its_snapshot() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; ssi fs config --trash 1d; for d in a b; do mkdir $d; ssi fs quota set --dir $d; done
         head -c 2M /dev/urandom > a/f; rm a/f; ssi fs snapshot create b early; ssi fs trash restore a/f --to b/f",
    );
    await_charges(&cluster, &[("a", 0), ("b", 2)]);
    cluster.ok(1, "head -c 1M /dev/urandom > /ssi/b/f");
    await_charges(&cluster, &[("a", 0), ("b", 1)]);
}

#[test]
fn old_data_stays_with_its_snapshots_directory_when_the_file_is_restored_elsewhere() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; ssi fs config --trash 1d; mkdir a b; for d in a b; do ssi fs quota set --dir $d; done; \
         for f in p q; do head -c 2200K /dev/urandom > a/$f; done; ssi fs snapshot create a s; rm a/?; \
         for f in p q; do ssi fs trash restore a/$f --to b/$f; done; head -c 2200K /dev/urandom 1<> b/p; rm b/q; \
         ssi fs trash empty",
    );
    await_charges(&cluster, &[("a", 4), ("b", 2)]);
}

#[test]
fn space_that_fallocate_has_paid_for_is_not_demanded_again() {
    let cluster = cluster!(2);
    let fill = "fill() { dd if=/dev/urandom of=$1 bs=1M count=$2 conv=notrunc,fsync status=none; }";
    cluster.ok(1, "mkdir /ssi/d; ssi fs quota set --dir /ssi/d --bytes 7M");
    for script in [
        ": > f; fallocate -n -l 4M f; fill other 2; refused fallocate -l 2M more; fill f 4",
        "fill f 5; truncate -s 20M f; fallocate -z -l 5M f; fallocate -l 6M f; refused fallocate -l 8M f",
        "fallocate -l 5M f; truncate -s 20M f; fill other 1; fill f 5",
    ] {
        cluster.ok(2, &format!("set -e; cd /ssi/d; {fill}; refused() {{ ! \"$@\"; }}; {script}; rm ./*"));
        await_charges(&cluster, &[("d", 0)]);
    }
}

#[test]
fn a_file_that_was_open_until_its_end_counts_in_full_for_its_snapshot() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; mkdir /ssi/d; cd /ssi/d; ssi fs quota set --dir .; exec 3> f; head -c 3200K /dev/urandom >&3; \
         ssi fs snapshot create . s; onnode 2 rm f",
    );
    await_charges(&cluster, &[("d", 3)]);
}

#[test]
fn a_snapshot_has_the_stores_that_a_revocation_is_still_writing_back() {
    let cluster = cluster!(2);
    cluster.ok(1, "head -c 8M /dev/zero > /ssi/f; sync /ssi/f");
    let [mut mapper, mut reader] = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    assert_eq!(mapper.eval("(m := mmap.mmap(f, 0)).write(b'x' * len(m)) >> 20"), "8");
    reader.start("os.pread(f, 1, 0)");
    cluster.ok(2, "ssi fs snapshot create /ssi s");
    assert_eq!(reader.result(), "b'x'");
    assert_eq!(cluster.ok(2, "tr -d x < /ssi/.snapshots/s/f | wc -c"), "0");
}

#[test]
fn the_former_owner_cannot_change_a_file_that_another_node_has_given_away() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    let mut python = Python::on(&cluster, 1, "f");
    let acl = "struct.pack('<I' + 'HHi' * 3, 2, 1, 7, -1, 4, 7, -1, 32, 7, -1)";
    for call in [
        "os.fchmod(f, 0o4777)",
        "os.fchown(f, -1, 4001)",
        "os.utime(f, (1, 1))",
        &format!("os.setxattr(f, 'system.posix_acl_access', {acl})"),
    ] {
        python.eval(
            "os.seteuid(0), os.setegid(4001), os.fchown(f, 4001, 5), os.fchmod(f, 0o640), os.seteuid(4001)",
        );
        cluster.ok(2, "chown 4002 /ssi/f");
        assert_eq!(python.eval(call), "EPERM", "{call}");
        assert_eq!(cluster.ok(2, "find /ssi/f -newermt 2001-01-01 -printf '%U %G %m'"), "4002 5 640");
    }
    let with_right = "setpriv --reuid 4001 --inh-caps +fowner --ambient-caps +fowner chmod 600 /ssi/f";
    assert_eq!(cluster.ok(1, &format!("{with_right} && stat -c %a /ssi/f")), "600");
}

#[test]
fn the_former_owner_cannot_remove_a_file_from_a_sticky_directory() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir -m 1777 /ssi/t && cd /ssi/t && touch f own && mkdir d && chown 4001 own");
    let (mut former, mut giver) = (Python::on(&cluster, 1, "f"), Python::on(&cluster, 2, "f"));
    former.eval("os.chdir('/ssi/t'), os.seteuid(4001)");
    for call in ["os.unlink('f')", "os.rmdir('d')", "os.rename('f', 'g')", "os.rename('own', 'f')"] {
        giver.eval("[os.chown('/ssi/t/' + name, 4001, -1) for name in 'fd']");
        assert_eq!(former.eval("[os.stat(name).st_uid for name in 'fd']"), "[4001, 4001]");
        giver.eval("[os.chown('/ssi/t/' + name, 4002, -1) for name in 'fd']");
        assert_eq!(former.eval(call), "EPERM", "{call}");
    }
    former.eval("os.rename('own', 'mine'), os.unlink('mine')");
    assert_eq!(cluster.ok(2, "cd /ssi/t && echo *"), "d f");
}

#[test]
fn a_file_has_its_holes_in_a_snapshot_after_any_change() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; ssi fs status --wait; cd /ssi; ssi fs setstripe -c 2 -S 1M f; truncate -s 1T f
         for at in 4 5 9 3000; do dd if=/dev/urandom of=f bs=1M seek=$at count=1 conv=notrunc; done
         ssi fs snapshot create . s",
    );
    let program = "import os
f, at = os.open('/ssi/.snapshots/s/f', os.O_RDONLY), 1 << 20
try:
    while True:
        for whence in os.SEEK_DATA, os.SEEK_HOLE: print((at := os.lseek(f, at, whence)) / 2 ** 20, end=' ')
except OSError as error: print(error.errno, end='')";
    for change in [
        "true",
        "dd if=/dev/urandom of=f bs=1M seek=5 count=2 conv=notrunc",
        "fallocate -p -o 8M -l 100M f",
        "truncate -s 20M f && dd if=/dev/urandom of=f bs=1M seek=50 count=1",
        "rm f",
    ] {
        cluster.ok(1, &format!("cd /ssi && {change} && ssi fs sync"));
        let ran = cluster.command(2, &["python3", "-c", program]).output().unwrap();
        assert_eq!(
            String::from_utf8_lossy(&ran.stdout),
            "4.0 6.0 9.0 10.0 3000.0 3001.0 6",
            "{change}: {ran:?}"
        );
    }
}

#[test]
fn a_restored_directory_has_its_quota() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "set -e; cd /ssi; ssi fs config --trash 1d; mkdir -p a/b; head -c 1M /dev/urandom | tee a/f > a/b/f; ln a/f link
         ssi fs quota set --dir a --bytes 20M; ssi fs quota set --dir a/b --bytes 5M; rm -r a",
    );
    cluster.ok(2, "head -c 1M /dev/zero > /ssi/unlimited");
    cluster.ok(1, "ssi fs trash restore /ssi/a && ssi fs trash empty /ssi");
    assert!(!super::data_log(&cluster, super::leader(&cluster, 1)).contains("quota credit back"));
    assert_fails(&cluster, 2, "fallocate -l 6M /ssi/a/b/large", "Disk quota exceeded");
    await_charges(&cluster, &[("a", 2), ("a/b", 1)]);
    assert_eq!(json(&cluster, "quota --dir /ssi/a")[0]["bytes_limit"], 20 * MIB);
    cluster.ok(1, "ssi fs check");
}
