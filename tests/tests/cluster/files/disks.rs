//! Disks that roll back, rot, lose unsynced writes, hang or die, and what programs and the operator see of it.

use super::python::Python;
use super::stores::{await_up, halt, is_confirmed, on_host, reboot};
use super::{PATIENCE, counter, data_log, is_root, keep_one_copy};
use serde_json::Value;
use ssi_tests::terminal::Terminal;
use ssi_tests::{Cluster, cluster, wait_until};

pub fn status(cluster: &Cluster, node: u32) -> Value {
    serde_json::from_str(&cluster.sh(node, "ssi fs status --json").out).unwrap()
}

fn has_cause(status: &Value, cause: &str) -> bool {
    status["causes"].as_array().unwrap().iter().any(|found| found["cause"] == cause)
}

/// A glob pattern, relative to the cluster's directory, for the file in which `node` stores object 0 of the file `name`.
pub fn object(cluster: &Cluster, node: u32, name: &str) -> String {
    cluster.ok(1, &format!("printf 'node{node}/ost/objects/*/%016x.0' $(stat -c %i /ssi/{name})"))
}

/// Creates `/ssi/f` with one object, whose copies are on these nodes. Only the first can be asked for.
pub fn create_on(cluster: &Cluster, [first, second]: [u32; 2]) {
    let attempt = format!(
        "rm -f f; ssi fs setstripe -c 1 -i {first} f; seq 10000 > f; ssi fs getstripe f | grep -qx 'copies of object 0: {first} {second}'"
    );
    cluster.ok(
        1,
        &format!("cd /ssi; ssi fs status --wait; for i in $(seq 100); do {attempt} && exit; done; exit 1"),
    );
}

#[test]
fn a_store_that_returns_with_older_contents_serves_none_of_them() {
    let cluster = cluster!(3);
    let fill = |letter: char, names: &str| {
        let each = format!(
            "head -c 300K /dev/zero | tr '\\0' {letter} | dd of=$f bs=1M iflag=fullblock conv=notrunc,fsync status=none"
        );
        cluster.ok(2, &format!("cd /ssi; for f in {names}; do {each}; done"));
        wait_until("the objects are confirmed", PATIENCE, || is_confirmed(&cluster, 3));
    };
    let create = "cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 -i 3 .; for f in sole same; do ssi fs setstripe -c 1 -i 3 --copies 1 $f; done";
    cluster.ok(2, create);
    fill('A', "shared sole same");
    reboot(&cluster, &[3], "cp -a node3/ost earlier");
    cluster.ok(2, "ssi fs status --wait");
    fill('B', "shared sole");
    reboot(&cluster, &[3], "mv node3/ost later; mv earlier node3/ost");

    let letters = |name: &str| format!("tr -s AB < /ssi/{name}");
    assert_eq!([cluster.ok(3, &letters("shared")), cluster.ok(3, &letters("same"))], ["B", "A"]);
    assert!(cluster.sh(1, &letters("sole")).err.contains("Input/output error"));
    wait_until("only that file is left damaged", PATIENCE, || {
        let status = status(&cluster, 1);
        status["damaged"] == 1 && status["degraded"] == 0 && !has_cause(&status, "rolled_back")
    });
    assert_eq!(on_host(&cluster, &format!("tr -s AB < $(echo {})", object(&cluster, 3, "shared"))), "B");

    reboot(&cluster, &[3], "rm -r node3/ost; mv later node3/ost");
    assert_eq!(cluster.ok(1, &format!("ssi fs status --wait >&2; {}", letters("sole"))), "B");
}

#[test]
#[ignore = "long"]
fn a_store_that_is_put_back_after_a_mistaken_rollback_serves_when_no_other_copy_can() {
    let cluster = cluster!(3);
    let fill = |count: u32| {
        cluster.ok(1, &format!("seq {count} | dd of=/ssi/f conv=notrunc,fsync status=none"));
        wait_until("the objects are confirmed", PATIENCE, || {
            [2, 3].iter().all(|node| is_confirmed(&cluster, *node))
        });
        cluster.ok(1, "ssi fs sync; ssi fs status --wait");
    };
    create_on(&cluster, [2, 3]);
    fill(50_000);
    reboot(&cluster, &[2], "cp -a node2/ost earlier");
    fill(60_000);
    reboot(&cluster, &[2, 3], "mv node3/ost dead; mv node2/ost later; mv earlier node2/ost");
    wait_until("the old copy is stale", PATIENCE, || status(&cluster, 1)["nodes"][1]["stale_copies"] == 1);
    assert!(cluster.sh(1, "cat /ssi/f").err.contains("Input/output error"));

    reboot(&cluster, &[2], "rm -r node2/ost; mv later node2/ost");
    wait_until("the file is read", PATIENCE, || cluster.sh(1, "seq 60000 | cmp - /ssi/f").code == 0);
}

#[test]
fn a_rebuild_sends_only_what_differs_and_mends_its_source() {
    let cluster = cluster!(3);
    create_on(&cluster, [1, 2]);
    cluster.ok(3, "cd /ssi; seq 1000000 1<> f; sync f");
    wait_until("the objects are confirmed", PATIENCE, || is_confirmed(&cluster, 1));
    let rot =
        format!("printf rot | dd of=$(echo {}) bs=1 seek=1500000 conv=notrunc", object(&cluster, 1, "f"));
    let networks = halt(&cluster, &[2]);
    on_host(&cluster, &rot);
    cluster.ok(3, "echo 1000001 >> /ssi/f; sync /ssi/f");
    assert!(
        has_cause(&status(&cluster, 3), "degraded")
            && cluster.sh(3, "ssi doctor").out.contains("1 file(s) lack a copy")
    );

    assert_eq!(cluster.sh(3, "ssi node ok-to-stop 1").code, 1);
    let stop = format!("ssi node stop --dir {}", cluster.node_dir(1).display());
    let (said, code) = Terminal::bash(&cluster, 1).run(&stop);
    assert!(code == 1 && said.contains("only current copy of data of 1 file"), "{said}");

    cluster.start_node(&networks[0]);
    await_up(&cluster);
    cluster.ok(3, "ssi fs status --wait; ssi node ok-to-stop 1");
    // The repair moves only the appended block and the block that node 1 had lost.
    assert!(counter(&cluster, 2, "inline_bytes") + counter(&cluster, 2, "one_sided_bytes") <= 3 * 4_096);
    for node in [1, 2] {
        on_host(&cluster, &format!("seq 1000001 | cmp - {}", object(&cluster, node, "f")));
    }
}

#[test]
fn the_scrub_repairs_rot_and_keeps_copies_that_differ() {
    let cluster = cluster!(2);
    cluster.ok(1, "cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 -i 1 .; seq 50000 | tee rotten > split; seq 50000 | tr 1 X > other");
    wait_until("the objects are confirmed", PATIENCE, || is_confirmed(&cluster, 2));
    let [rotten, split, other] = ["rotten", "split", "other"].map(|name| object(&cluster, 2, name));
    let [split_sums, other_sums] = [&split, &other].map(|data| data.replace("objects", "checksums"));
    let damage = format!(
        "printf X | dd of=$(echo {rotten}) bs=1 seek=9000 conv=notrunc; dd if=$(echo {other}) of=$(echo {split}) bs=4096 count=1 conv=notrunc; \
         dd if=$(echo {other_sums}) of=$(echo {split_sums}) bs=4 skip=16 seek=16 count=1 conv=notrunc; cksum {split}"
    );
    let before = on_host(&cluster, &damage);
    assert!(cluster.ok(2, "ssi fs config").contains("scrub interval   7days"));
    cluster.ok(2, "ssi fs config --scrub-interval 1s");
    wait_until("the scrub has been there", PATIENCE, || {
        status(&cluster, 2)["damaged"] == 1
            && on_host(&cluster, &format!("seq 50000 | cmp -s - {rotten} && echo same || true")) == "same\n"
    });
    assert!(cluster.sh(2, "ssi fs check --repair").out.contains("nothing tells which is newer"));
    assert_eq!(on_host(&cluster, &format!("cksum {split}")), before);
    for node in [1, 2] {
        cluster.ok(node, "seq 50000 | cmp - /ssi/split");
    }
    cluster.ok(2, "seq 9 > /ssi/split; ssi fs status --wait");
}

#[test]
fn every_descriptor_hears_that_a_write_was_lost_but_not_after_an_orderly_stop() {
    let cluster = cluster!(3);
    keep_one_copy(&cluster);
    cluster.ok(2, "ssi fs setstripe -c 1 -i 3 /ssi");
    let mut writer = Python::on(&cluster, 2, "f");
    writer.eval("os.write(f, b'A' * 50000), os.fsync(f), (g := opened('f')), (h := opened('f')), os.write(f, b'B' * 50000), os.close(os.dup(f))");
    let network = cluster.network(3);
    cluster.sh(3, &format!("ssi node stop --dir {}", cluster.node_dir(3).display()));
    writer.start("os.fsync(f)");
    cluster.wait_state(1, 3, "DOWN", PATIENCE);
    cluster.start_node(&network);
    assert_eq!(writer.result(), "ok", "it waits for the node, and nothing is lost");

    // Keep writing until the crash: an idle store would sync the writes and record a clean state.
    writer.start("[os.pwrite(f, b'C' * 4096, 0) + os.fstat(f).st_size + len(os.pread(f, 1, 0)) for _ in iter(lambda: os.path.exists('/ssi/stop'), True)] and None");
    wait_until("it writes", PATIENCE, || {
        on_host(&cluster, &format!("head -c 1 {}", object(&cluster, 3, "f"))) == "C"
    });
    reboot(&cluster, &[3], "true");
    cluster.ok(1, "touch /ssi/stop");
    assert_eq!(writer.result(), "ok");
    super::restart_daemon(&cluster, 2, "ssid-data");
    let results = ["os.fsync(g)", "os.fsync(f)", "os.fsync(f)", "os.close(h)", "os.fsync(opened('f'))"]
        .map(|call| writer.eval(call));
    assert_eq!(results, ["EIO", "EIO", "ok", "EIO", "ok"]);
}

#[test]
fn a_node_is_not_removed_while_the_other_copy_cannot_be_read() {
    let cluster = cluster!(3);
    create_on(&cluster, [2, 3]);
    cluster.ok(1, "cd /ssi; seq 50000 1<> f; sync f");
    wait_until("the objects are confirmed", PATIENCE, || is_confirmed(&cluster, 3));
    for damage in
        ["mv node3/ost saved".into(), format!("mv saved node3/ost; rm {}", object(&cluster, 3, "f"))]
    {
        reboot(&cluster, &[3], &damage);
        let removal = cluster.sh(1, "ssi rmnode --force 2");
        // Once the store is back, its missing object may be rebuilt first, and then the removal is safe.
        if removal.code == 0 && damage.contains("rm ") {
            println!("the copy was rebuilt first");
            cluster.ok(1, "seq 50000 | cmp - <(dd if=/ssi/f iflag=direct bs=1M)");
        } else {
            assert!(removal.err.contains("only copy of data of 1 file"), "{removal:?}");
        }
    }
}

#[test]
fn programs_that_wait_for_a_store_hold_up_no_others_also_when_the_leader_changes() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi fs status --wait");
    let away = super::leader(&cluster, 1);
    let [one, other] = [away % 3 + 1, (away + 1) % 3 + 1];
    cluster.ok(one, &format!("ssi fs setstripe -c 1 -i {away} --copies 1 /ssi/f"));
    let mut writer = Python::on(&cluster, one, "f");
    let server = cluster.process(away, "ssid-data");
    writer.eval("os.write(f, bytes(50000)), os.fsync(f)");
    ssi_tests::faults::signal(&server, rustix::process::Signal::STOP);
    writer.start("sum(os.write(f, bytes(1 << 19)) for _ in range(64)) >> 20, os.fsync(f)");
    wait_until("a write is under way", PATIENCE, || counter(&cluster, one, "dirty_bytes") >= 1 << 19);
    let networks = halt(&cluster, &[away]);
    for node in [one, other] {
        cluster
            .ok(node, &format!("cd /ssi; timeout -s KILL 60 sh -c 'seq 500000 > new{node}; sync new{node}'"));
    }
    cluster.start_node(&networks[0]);
    assert_eq!(writer.result(), "(32, None)");
}

#[test]
fn killed_readers_of_a_store_that_is_away_hold_up_nothing() {
    let cluster = cluster!(3);
    let files = "for i in $(seq 60); do stdbuf -o1M head -c 600K /dev/urandom > away/f$i; done; seq 100000 > here/f; ssi fs sync";
    let places = "ssi fs setstripe -c 1 -i 3 --copies 1 away; ssi fs setstripe -c 1 -i 1 --copies 1 here";
    cluster.ok(2, &format!("cd /ssi; ssi fs status --wait; mkdir away here; {places}; {files}"));
    wait_until("the leader has recorded the sizes", PATIENCE, || is_confirmed(&cluster, 3));
    halt(&cluster, &[3]);
    cluster
        .ok(1, "cd /ssi; ls -l away; for i in $(seq 60); do timeout -s KILL 0.2 cat away/f$i || true; done");
    cluster.ok(1, "cd /ssi; timeout -s KILL 60 cksum here/f > /dev/null; seq 100000 | cmp - here/f");
    let write = "timeout -s KILL 1 dd if=/dev/zero of=/ssi/away/f1 bs=4k count=1 conv=notrunc,fsync";
    assert_eq!(cluster.sh(1, write).code, 137);
}

/// Thaws the frozen filesystem on drop, even if the test fails.
struct ThawOnDrop<'a>(&'a Cluster);

impl Drop for ThawOnDrop<'_> {
    fn drop(&mut self) {
        self.0.inside_sh(None, &format!("fsfreeze -u {}/m3", self.0.dir.display()));
    }
}

#[test]
fn a_disk_that_hangs_or_dies_goes_out_of_service_and_the_other_copies_serve() {
    if !is_root() || !std::path::Path::new("/dev/loop-control").exists() {
        return println!("skipped: needs root and loop devices");
    }
    let cluster = cluster!(3);
    reboot(
        &cluster,
        &[3],
        "truncate -s 512M disk3; mkfs.ext4 -q disk3; mkdir m3; mount -o loop disk3 m3; mv node3/ost m3; ln -s ../m3/ost node3/ost",
    );
    cluster.ok(2, "cd /ssi; ssi fs status --wait; ssi fs setstripe -c 3 -i 3 f; seq 600000 > f; sync f");
    let rewrite = |first: u32| {
        format!("cd /ssi; seq {first} 600000 | tee new > f; sync f new; seq {first} 600000 | cmp - f")
    };
    let store = || status(&cluster, 1)["nodes"][2]["store"].clone();

    let frozen = ThawOnDrop(&cluster);
    on_host(&cluster, "fsfreeze -f m3");
    cluster.ok(2, &rewrite(2));
    assert!(store() == "failed" && data_log(&cluster, 3).contains("its disk has not completed a request"));
    let reload = format!(
        "{} node reload --dir {}",
        ssi_tests::quoted(ssi_tests::ssi_binary()),
        cluster.node_dir(3).display()
    );
    let refused = cluster.inside_sh(None, &reload);
    assert!(refused.err.contains("the disk of the object store hangs"), "{}", refused.err);
    drop(frozen);
    wait_until("it returns by itself", PATIENCE, || store() == "up");
    cluster.ok(1, "ssi fs status --wait; ssi fs check");

    let shut_down = "import fcntl, os, struct; assert os.path.ismount(\"m3\"); fcntl.ioctl(os.open(\"m3\", 0), 0x8004587d, struct.pack(\"I\", 2))";
    on_host(&cluster, &format!("python3 -c '{shut_down}'"));
    wait_until("an idle disk is found dead", PATIENCE, || store() == "failed");
    cluster.ok(2, &rewrite(3));
    let status = status(&cluster, 1);
    // The other two stores may already have rebuilt the missing copies.
    let verdict = if has_cause(&status, "degraded") { "error" } else { "warning" };
    assert!(status["verdict"] == verdict && has_cause(&status, "store_out"), "{status}");
}

#[test]
#[ignore = "long"]
fn a_request_that_waits_for_30_s_is_logged_and_reported() {
    let cluster = cluster!(3);
    keep_one_copy(&cluster);
    cluster.ok(2, "cd /ssi; ssi fs setstripe -c 1 -i 3 .; seq 50000 > f; sync f");
    let (mut reader, networks) = (Python::on(&cluster, 2, "f"), halt(&cluster, &[3]));
    reader.start("len(os.read(f, 100000))");
    wait_until("it is reported", 2 * PATIENCE, || has_cause(&status(&cluster, 1), "slow_requests"));
    wait_until("it is logged", PATIENCE, || {
        data_log(&cluster, 2)
            .lines()
            .any(|line| line.contains("for the store of node 3") && line.contains("\"/f\""))
    });
    cluster.start_node(&networks[0]);
    assert_eq!(reader.result(), "100000");
}

#[test]
fn objects_that_are_restored_under_a_running_node_are_not_served() {
    let cluster = cluster!(3);
    cluster.ok(3, "ssi fs status --wait; ssi fs setstripe -c 1 -i 3 /ssi/f");
    let daemon = cluster.process(3, "ssid-data")[0];
    let fill = |letter: char| {
        let write = "dd of=/ssi/f bs=1M iflag=fullblock conv=notrunc,fsync status=none";
        cluster.ok(2, &format!("head -c 300K /dev/zero | tr '\\0' {letter} | {write}"));
        wait_until("the object is confirmed and closed", PATIENCE, || {
            let mut open = std::fs::read_dir(format!("/proc/{daemon}/fd")).unwrap().flatten();
            let is_object = |path: std::path::PathBuf| path.to_string_lossy().contains("/objects/");
            is_confirmed(&cluster, 3) && !open.any(|fd| std::fs::read_link(fd.path()).is_ok_and(is_object))
        });
    };
    fill('A');
    on_host(&cluster, "mkdir earlier; cp -a node3/ost/objects node3/ost/checksums earlier");
    fill('B');
    on_host(&cluster, "cp -a --remove-destination earlier/* node3/ost");
    assert_eq!(cluster.ok(3, "tr -s AB < /ssi/f"), "B");
}
