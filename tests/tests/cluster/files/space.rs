//! Object stores that are full or unevenly filled, and the placement of copies in different racks.

use super::mappings::fill_mapping;
use super::python::Python;
use super::stores::{on_host, reboot};
use super::{PATIENCE, assert_fails};
use ssi_tests::{Cluster, cluster, wait_until};

/// Moves the object stores of the first nodes to disks of their own, of so many MiB.
fn use_small_disks<const N: usize>(cluster: &Cluster, mib: [u32; N]) {
    let each = |(node, mib)| {
        format!(
            "mkdir m{node}; mount -t tmpfs -o size={mib}m small m{node}; mv node{node}/ost m{node}; ln -s ../m{node}/ost node{node}/ost; "
        )
    };
    cluster.ok(1, "ssi fs status --wait");
    reboot(cluster, &Vec::from_iter(1..=N as u32), &(1..).zip(mib).map(each).collect::<String>());
    cluster.ok(1, "ssi fs status --wait");
}

fn used_mib(cluster: &Cluster, node: u32) -> u32 {
    on_host(cluster, &format!("du -sm m{node}/ost/objects | cut -f1")).trim().parse().unwrap()
}

#[test]
#[ignore = "long"]
fn a_file_outgrows_its_store_and_the_stores_are_evened_out() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [64, 160, 160]);
    let fill = "ssi fs config --copies 1; cd /ssi; ssi fs setstripe -c 1 -i 1 .; head -c 70M /dev/zero > large; sync large; ssi fs getstripe large";
    assert!(!cluster.ok(2, fill).contains("copies of object 0: 1"));
    assert_eq!(cluster.ok(3, "tr -d '\\0' < /ssi/large; stat -c %s /ssi/large; rm /ssi/large"), "73400320");

    cluster.ok(2, "cd /ssi; ssi fs setstripe -c 1 -i 2 .; ssi fs migrate --copies 1 .");
    wait_until("all stores take objects", PATIENCE, || {
        (1..=3).all(|node| used_mib(&cluster, node) < 2)
            && !cluster.ok(1, "ssi fs status").contains("warning")
    });
    cluster
        .ok(2, "cd /ssi; for i in $(seq 20); do yes $i | head -c 4M > f$i; done; sync f*; md5sum f* > sums");
    wait_until("the stores are even", PATIENCE, || {
        cluster.ok(3, "ssi fs rebalance");
        let shares = [(1, 64), (2, 160), (3, 160)].map(|(node, mib)| used_mib(&cluster, node) * 100 / mib);
        shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 12
    });
    cluster.ok(1, "cd /ssi; md5sum -c sums");

    on_host(&cluster, "head -c 200M /dev/zero > m3/filler 2>&1 || true");
    let refused = cluster.sh(1, "ssi fs drain 2");
    assert!(refused.code == 1 && refused.err.contains("cannot hold"), "{refused:?}");
    let placed = "cd /ssi; ssi fs setstripe -c 0 .; head -c 3M /dev/zero > new; sync new; ssi fs getstripe new | grep 'copies of'";
    assert!(!cluster.ok(2, placed).contains(": 3"));
    assert!(cluster.ok(1, "ssi fs status").contains("warning: the store of node 3 has only 0 MiB left"));
}

#[test]
fn write_itself_reports_a_disk_that_another_user_has_just_filled() {
    let cluster = cluster!(3);
    // Node 1's disk is large enough for clients to buffer their writes. Only the space that the script's `fill` allocates takes real memory.
    use_small_disks(&cluster, [1_300, 8, 8]);
    let script = r#"
import errno, os
def fill():
    for shift in range(30, 15, -1):
        try: os.posix_fallocate(os.open(f"hog{shift}", os.O_WRONLY | os.O_CREAT), 0, 1 << shift)
        except OSError: pass
file, written = os.open("file", os.O_WRONLY | os.O_CREAT), 0
written += os.write(file, bytes(1 << 20))
fill()
try:
    while written < 1 << 30: written += os.write(file, bytes(1 << 20))
except OSError as error: print(errno.errorcode[error.errno])
os.fsync(file)
print(os.fstat(file).st_size == written)
"#;
    let run =
        format!("cd /ssi; ssi fs config --copies 1 >&2; ssi fs setstripe -c 1 -i 1 .; python3 -c '{script}'");
    assert_eq!(cluster.ok(2, &run), "ENOSPC\nTrue");
}

#[test]
fn writes_succeed_while_most_of_the_disk_is_being_allocated() {
    let cluster = cluster!(3);
    // The files are too large to move to the other stores.
    use_small_disks(&cluster, [1_300, 8, 8]);
    cluster.ok(1, "ssi fs config --copies 1; ssi fs setstripe -c 1 -i 1 /ssi");
    let script = r#"
import os, subprocess
files = [os.open(f"file{flags}", os.O_WRONLY | os.O_CREAT | flags) for flags in (0, os.O_DSYNC)]
for file in files: os.write(file, bytes(8 << 20))
allocation = subprocess.Popen(["fallocate", "-l", "1G", "large"])
for _ in range(5000):
    for file in files:
        assert os.write(file, bytes(4096)) == 4096
        os.fsync(file)
    if allocation.poll() is not None: break
print(allocation.wait())
"#;
    assert_eq!(cluster.ok(2, &format!("cd /ssi; python3 -c '{script}'")), "0");
}

#[test]
#[ignore = "long"]
fn a_drain_finds_the_one_store_with_room_for_a_reservation() {
    let cluster = cluster!(5);
    use_small_disks(&cluster, [300, 200, 200, 200, 300]);
    cluster.ok(1, "ssi fs config --copies 1; ssi fs setstripe -c 1 -i 1 /ssi");
    // Each file has another order of stores.
    for _ in 0..6 {
        cluster.ok(1, "fallocate -l 201M /ssi/f && ssi fs sync");
        super::stores::await_confirmations(&cluster);
        cluster.ok(1, "ssi fs drain 1:0");
        assert!(used_mib(&cluster, 5) >= 201);
        cluster.ok(1, "rm /ssi/f && ssi fs drain --cancel 1:0");
        wait_until("its space is free", PATIENCE, || used_mib(&cluster, 1) + used_mib(&cluster, 5) < 4);
    }
}

#[test]
fn copies_go_to_different_racks() {
    let cluster = cluster!(4);
    cluster.ok(
        1,
        "cd /ssi; ssi fs status --wait; for i in $(seq 20); do stdbuf -o1M head -c 4M /dev/zero > old$i; done; sync old*",
    );
    cluster.ok(1, "for node in 1 2 3 4; do ssi node describe $node rack=r$(((node + 1) / 2)); done");
    let shared =
        |name| format!("ssi fs getstripe /ssi/{name}* | grep -cE 'copies of.*: (1 2|2 1|3 4|4 3)$' || true");
    assert_ne!(cluster.ok(2, &shared("old")), "0");
    wait_until("the old files are spread", PATIENCE, || {
        cluster.ok(2, &format!("ssi fs rebalance >&2; {}", shared("old"))) == "0"
    });
    assert_eq!(
        cluster
            .ok(2, &format!("stdbuf -o1M head -c 4M /dev/zero > /ssi/new; sync /ssi/new; {}", shared("new"))),
        "0"
    );
}

#[test]
fn a_store_without_inodes_counts_as_full() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [64, 64, 64]);
    on_host(&cluster, "mount -o remount,nr_inodes=$(df --output=iused m1 | tail -1 | xargs) m1");
    wait_until("the operator is told", PATIENCE, || {
        cluster.sh(2, "ssi fs status").out.contains("node 1 has only 0 MiB")
    });
    cluster.ok(
        2,
        "cd /ssi; for i in 1 2 3 4; do stdbuf -o1M head -c 3M /dev/zero > f$i && sync f$i || exit; done",
    );
}

#[test]
fn a_write_to_a_volume_fails_if_only_its_first_stripe_has_room() {
    if !crate::volumes::is_possible() {
        return println!("skipped: needs root and loop devices");
    }
    let cluster = cluster!(3);
    use_small_disks(&cluster, [32; 3]);
    let device = cluster.ok(1, "ssi volume create v 16M --fs none && ssi volume attach v");
    let write = format!("dd if=/dev/urandom of={device} count=1 oflag=direct,seek_bytes conv=fsync");
    cluster.ok(1, &format!("{write} bs=3M"));
    on_host(&cluster, "for disk in m1 m2 m3; do head -c 32M /dev/zero > $disk/filler 2>&1 || true; done");
    cluster.ok(1, &format!("{write} bs=64K seek=3008K"));
    let ran = cluster.sh(1, &format!("{write} bs=128K seek=3008K"));
    assert!(ran.code == 1 && ran.err.contains("error writing"), "{ran:?}");
    // That must not depend on the loop driver noticing a short write.
    let direct = "print(os.pwrite(os.open('/ssi/.volumes/v', os.O_WRONLY | os.O_DIRECT), bytes(128 << 10), 3008 << 10))";
    let ran = cluster.on(1, &["python3", "-c", &format!("import os; {direct}")]);
    assert!(ran.err.contains("No space left"), "{ran:?}");
}

#[test]
#[ignore = "long"]
fn writers_of_a_shared_file_all_wait_for_it_to_leave_a_full_store() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [200, 32, 200]);
    cluster.ok(1, "cd /ssi; ssi fs setstripe -i 1 .; head -c 9M /dev/zero | tee f > g; sync f g");
    let mut writers = [1, 2, 3].map(|node| Python::on(&cluster, node, "f"));
    on_host(&cluster, "head -c 32M /dev/zero > m2/filler 2>&1 || true");
    for (rank, writer) in writers.iter_mut().enumerate() {
        writer.start(&format!("os.pwrite(f, b'x' * 999, (9 << 20) + 8192 * {rank})"));
    }
    assert_eq!(writers.each_mut().map(Python::result), ["999"; 3]);
    // Only the second stripe of this write needs space.
    assert_eq!(
        writers[0].eval("os.pwrite(os.open('/ssi/g', os.O_WRONLY), b'x' * 999, (9 << 20) - 9)"),
        "999"
    );
    assert_eq!(cluster.ok(2, "cat /ssi/f /ssi/g | tr -cd x | wc -c"), "3996");
}

#[test]
fn a_write_of_part_of_a_page_between_cached_ones_waits_for_its_file_to_leave_a_full_store() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [200, 32, 200]);
    cluster.ok(1, "cd /ssi; ssi fs setstripe -c 1 -i 2 f; truncate -s 19M f; seq 20000 >> f; sync f");
    let mut writer = Python::on(&cluster, 1, "f");
    writer.eval("os.pread(f, 1, 0), os.pread(f, 1, 19 << 20)");
    on_host(&cluster, "head -c 32M /dev/zero > m2/filler 2>&1 || true");
    assert_eq!(writer.eval("os.pwrite(f, b'x' * 99, (9 << 20) + 5) and os.fsync(f)"), "ok");
    assert_eq!(writer.eval("os.pread(f, 200, 9 << 20).count(b'x')"), "99");
    assert_eq!(cluster.ok(3, "tr -cd x < /ssi/f | wc -c"), "99");
}

#[test]
fn a_mapped_store_on_a_full_disk_kills_its_program() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [16, 16, 16]);
    assert_eq!(fill_mapping(&cluster, "/ssi/fits", 4 << 20, 4096), (0, 1024));
    let fill = r#"import mmap, os
f = os.open("/ssi/large", os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 64 << 20)
m = mmap.mmap(f, 0)
for offset in range(0, len(m), 4096): m[offset] = 120; os.write(1, b"x")"#;
    let ran = cluster.on(1, &["python3", "-c", fill]);
    assert_eq!(ran.code, 128 + libc::SIGBUS);
    assert_eq!(cluster.ok(2, "tr -dc x < /ssi/large | wc -c"), ran.out.len().to_string());
    assert_eq!(cluster.ok(1, "cat /ssi/large | wc -c"), (64 << 20).to_string());

    let populate = |statement: &str| {
        let program = format!(
            "import ctypes, mmap, os, signal; signal.alarm(60); f = os.open('/ssi/large', os.O_RDWR); \
             POPULATED = mmap.MAP_SHARED | mmap.MAP_POPULATE; {statement}"
        );
        cluster.on(1, &["python3", "-c", &program]).code
    };
    assert_eq!(populate("mmap.mmap(f, 0, POPULATED)"), 128 + libc::SIGKILL);
    let lock = "m = mmap.mmap(f, 0); ctypes.CDLL(None).mlock(ctypes.byref(ctypes.c_char.from_buffer(m, 60 << 20)), 4096)";
    assert_eq!(populate(lock), 128 + libc::SIGKILL);
    assert_eq!(populate("mmap.mmap(f, 0, POPULATED, mmap.PROT_READ)"), 0);
    // Only the read-ahead of this mapping reaches the holes.
    let data = "os.lseek(f, 0, os.SEEK_HOLE)";
    assert_eq!(populate(&format!("mmap.mmap(f, {data}, POPULATED)")), 0);
}

#[test]
fn mapped_stores_without_a_reservation_fail_the_close_and_never_read_back_as_zeros() {
    let cluster = cluster!(3);
    use_small_disks(&cluster, [16, 16, 16]);
    cluster.ok(1, "truncate -s 8M /ssi/f && sync /ssi/f");
    cluster.ok(1, "! stdbuf -o1M head -c 50M /dev/zero > /ssi/filler");
    let mut python = Python::on(&cluster, 2, "f");
    python.eval("(r := os.open('/ssi/f', os.O_RDONLY), m := mmap.mmap(f, 0))");
    // A page that the kernel reclaims before the store would get SIGBUS instead. Root can lock the pages as they come.
    let flags = libc::MCL_CURRENT | libc::MCL_ONFAULT;
    python.eval("(held := mmap.mmap(r, 0, prot=mmap.PROT_READ))");
    python.eval(&format!("__import__('ctypes').CDLL(None).mlockall({flags})"));
    python.eval("held[:].count(0)");
    assert_eq!(python.eval("m.write(b'x' * len(m)) >> 20"), "8");
    cluster.ok(1, "cat /ssi/f > /dev/null");
    let reader = "os.waitstatus_to_exitcode(os.waitpid(os.fork() or os._exit(m[:].count(0) > 0), 0)[1])";
    assert_eq!(python.eval(reader), format!("-{}", libc::SIGBUS));
    // The kernel may report the failed write first, with its own error code.
    assert!(["ENOSPC", "EIO"].contains(&&*python.eval("os.close(os.dup(f))")));
    assert_eq!(python.eval("os.close(f)"), "ENOSPC");

    // A later program has stored nothing that could be lost, although no fsync has reported the loss yet.
    drop(python);
    cluster.ok(1, "rm /ssi/filler");
    let store = "import mmap, os; mmap.mmap(os.open(\"/ssi/f\", os.O_RDWR), 0)[-1] = 121; os._exit(0)";
    wait_until("there is room again", PATIENCE, || cluster.sh(2, &format!("python3 -c '{store}'")).code == 0);
    assert_eq!(cluster.ok(1, "tail -c 1 /ssi/f"), "y");
}

#[test]
fn zeroing_a_range_on_a_full_store_keeps_its_space_or_else_its_data() {
    let cluster = cluster!(1, "--ost-mib", "32");
    cluster.ok(1, "ssi fs status --wait && seq 400000 > /ssi/f && sync /ssi/f");
    // Another program takes even a part of the store's reserve.
    on_host(&cluster, "cd node1/ost; fallocate -l $(($(df -k --output=avail . | tail -1) - 256))K filler");
    assert_fails(&cluster, 1, "fallocate -z -l 8M /ssi/f", "No space left");
    let read = "dd if=/ssi/f bs=1M iflag=direct status=none";
    assert_eq!(cluster.ok(1, &format!("{read} | md5sum")), cluster.ok(1, "seq 400000 | md5sum"));

    cluster.ok(1, "fallocate -z -o 1M -l 1M /ssi/f");
    cluster.ok(1, &format!("{read} skip=1 | cmp -n 1M - /dev/zero"));
    cluster.ok(1, "dd if=/dev/urandom of=/ssi/f bs=1M seek=1 count=1 conv=notrunc,fsync");
}

/// A node that has the directory in its cache creates and places a file without asking the leader.
#[test]
fn the_first_file_after_a_change_of_racks_is_placed_by_the_new_ones() {
    let cluster = cluster!(4);
    cluster.ok(2, "ssi fs status --wait; mkdir /ssi/own");
    let write =
        |name: &str| format!("stdbuf -o1M head -c 4M /dev/zero > /ssi/own/{name}; sync /ssi/own/{name}");
    for round in 0..ssi_tests::scaled(3, 30) {
        cluster.ok(2, &write(&format!("before{round}")));
        let partner = 2 + round % 3;
        let rack = |node| usize::from(node == 1 || node == partner);
        for node in 1..=4 {
            cluster.ok(2, &format!("ssi node describe {node} rack=round{round}-{}", rack(node)));
        }
        let name = format!("after{round}");
        let stripes = cluster.ok(2, &format!("{}; ssi fs getstripe /ssi/own/{name}", write(&name)));
        let copies = stripes
            .lines()
            .filter(|line| line.contains("copies of"))
            .filter_map(|line| line.rsplit_once(':'));
        let racks =
            |nodes: &str| Vec::from_iter(nodes.split_whitespace().map(|node| rack(node.parse().unwrap())));
        let racks = Vec::from_iter(copies.map(|(_, nodes)| racks(nodes)));
        assert!(
            !racks.is_empty() && racks.iter().all(|racks| racks[0] != racks[1]),
            "1 is with {partner}: {stripes}"
        );
    }
}
