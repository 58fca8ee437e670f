//! What fsync, sync and syncfs promise: no success after a loss, and nothing lost after a success.

use super::python::Python;
use super::stores::{halt, on_host, reboot};
use super::{PATIENCE, counter, keep_one_copy, restart_daemon};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, wait_until};

/// Writes once to the file `f` on node 2, and crashes node 3, which has its only copy. Node 2 hears nothing of that yet.
pub fn lose_a_write(cluster: &Cluster) -> Python {
    keep_one_copy(cluster);
    cluster.ok(2, "cd /ssi; mkdir safe; ssi fs setstripe -c 1 -i 1 safe; ssi fs setstripe -c 1 -i 3 .");
    // An idle store would sync its writes and record a clean state, so another node keeps it busy.
    let mut busy = Python::on(cluster, 1, "busy");
    busy.start("[os.pwrite(f, b'C' * 4096, 0) + len(os.pread(f, 1, 0)) for _ in iter(lambda: os.path.exists('/ssi/stop'), True)] and None");
    let object = cluster.ok(1, "printf 'node3/ost/objects/*/%016x.0' $(stat -c %i /ssi/busy)");
    wait_until("it writes", PATIENCE, || on_host(cluster, &format!("head -c 1 {object} || true")) == "C");
    let mut writer = Python::on(cluster, 2, "f");
    writer.ok("os.write(f, b'A' * 50000) and os.close(os.dup(f))");
    reboot(cluster, &[3], "true");
    cluster.ok(1, "touch /ssi/stop");
    assert_eq!(busy.result(), "ok");
    writer
}

#[test]
fn with_minimum_bounds_appends_happen_once_and_a_loss_is_reported_after_other_writes() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    let cluster = Cluster::with_minimum_bounds(3);
    cluster.ok(1, "ssi fs status --wait");
    let append = |node| {
        let script = format!("for i in $(seq 40); do echo {node}.$i >> /ssi/log && echo {node}.$i; done");
        cluster.sh(node, &script).out
    };
    let confirmed = std::thread::scope(|scope| {
        [1, 2, 3]
            .map(|node| scope.spawn(move || append(node)))
            .map(|thread| thread.join().unwrap())
            .join("\n")
    });
    let log = cluster.ok(1, "cat /ssi/log");
    assert!(confirmed.split_whitespace().count() > 100 && !log.contains('\0'), "{confirmed}");
    for line in confirmed.split_whitespace() {
        assert_eq!(log.lines().filter(|other| *other == line).count(), 1, "{line}");
    }

    let mut writer = lose_a_write(&cluster);
    cluster.ok(2, "cd /ssi/safe; for i in $(seq 20); do seq 9000 > $i; done; rm 1?");
    restart_daemon(&cluster, 2, "ssid-data");
    cluster.ok(2, "cd /ssi/safe; for i in $(seq 20); do seq 9000 > $i; done; sync *");
    assert_eq!(["os.fsync(f)", "os.fsync(f)"].map(|call| writer.eval(call)), ["EIO", "ok"]);
    assert_eq!(cluster.ok(1, "cat /ssi/safe/* | wc -l"), "180000");
}

#[test]
fn what_sync_and_syncfs_have_confirmed_survives_the_writers_node() {
    let cluster = cluster!(3);
    for (round, call) in ["os.sync()", "syncfs(f) or None"].into_iter().enumerate() {
        cluster.ok(1, "ssi fs status --wait");
        let mut writer = Python::on(&cluster, 3, &format!("written{round}"));
        writer.eval("(syncfs := __import__('ctypes').CDLL(None).syncfs)");
        writer.eval(&format!(
            "(g := opened('mapped{round}')), os.write(g, bytes(50000)), (m := mmap.mmap(g, 0))"
        ));
        writer.eval("os.write(f, b'x' * 50000), os.fsync(f)");
        // Nothing but the sync sends the stores into the mapping.
        writer.ok(&format!(
            "(m.write(b'y' * 50000), os.write(f, b'x' * 1000), os.mkdir('/ssi/d{round}'), {call})[-1]"
        ));
        signal(&cluster.pids(3), Signal::STOP);
        let networks = halt(&cluster, &[3]);
        let count = format!(
            "cd /ssi/d{round}; tr -dc x < ../written{round} | wc -c; tr -dc y < ../mapped{round} | wc -c"
        );
        assert_eq!(cluster.ok(1, &count), "51000\n50000", "{call}");
        if round == 0 {
            cluster.start_node(&networks[0]);
            super::stores::await_up(&cluster);
        }
    }
}

#[test]
fn a_sync_writes_back_the_mappings_of_other_nodes() {
    let cluster = cluster!(3);
    for (round, command) in ["sync -f /ssi", "ssi fs sync"].into_iter().enumerate() {
        cluster.ok(1, "ssi fs status --wait");
        let mut writer = Python::on(&cluster, 3, &format!("mapped{round}"));
        writer.eval("os.write(f, bytes(50000)), os.fsync(f), (m := mmap.mmap(f, 0))");
        assert_eq!(writer.eval("m.write(b'y' * 50000)"), "50000");
        cluster.ok(1, command);
        signal(&cluster.pids(3), Signal::STOP);
        let networks = halt(&cluster, &[3]);
        assert_eq!(cluster.ok(1, &format!("tr -dc y < /ssi/mapped{round} | wc -c")), "50000", "{command}");
        if round == 0 {
            cluster.start_node(&networks[0]);
            super::stores::await_up(&cluster);
        }
    }
}

#[test]
fn syncfs_fails_once_after_a_loss_and_leaves_the_error_for_others_and_for_fsync() {
    let cluster = cluster!(3);
    let mut writer = lose_a_write(&cluster);
    writer.eval("(syncfs := __import__('ctypes').CDLL(None).syncfs), (top := os.open('/ssi', 0))");
    cluster.ok(2, "sync -f /dev /cluster");
    let failed = cluster.sh(2, "sync -f /ssi");
    assert!(failed.code == 1 && failed.err.contains("Input/output error"), "{failed:?}");
    // Within one clock tick of the first report, a new process counts as an older one.
    cluster.ok(2, "sleep 0.02; sync -f /ssi");
    if rustix::process::geteuid().is_root() {
        let twice = "setpriv --reuid 4002 sh -c 'for i in 1 2; do sync -f /ssi; echo $?; done'";
        assert_eq!(cluster.ok(2, twice), "1\n0");
    }
    assert_eq!(writer.eval("syncfs(top), syncfs(top), syncfs(f), syncfs(f)"), "(-1, 0, -1, 0)");
    assert_eq!(["os.fsync(f)", "os.fsync(f)"].map(|call| writer.eval(call)), ["EIO", "ok"]);
}

#[test]
fn syncfs_of_an_overlay_syncs_its_upper_layer() {
    let cluster = cluster!(3);
    if !rustix::process::geteuid().is_root() || cluster.sh(3, "grep -qw overlay /proc/filesystems").code != 0
    {
        return println!("skipped: it needs root and overlay mounts");
    }
    cluster.ok(1, "ssi fs status --wait; cd /ssi; mkdir low up work merged");
    cluster.ok(3, "cd /ssi; mount -t overlay -o lowerdir=low,upperdir=up,workdir=work overlay merged");
    let mut writer = Python::on(&cluster, 3, "merged/f");
    writer.eval("os.write(f, bytes(50000)), os.fsync(f), (m := mmap.mmap(f, 0))");
    assert_eq!(writer.eval("m.write(b'y' * 50000), __import__('ctypes').CDLL(None).syncfs(f)"), "(50000, 0)");
    signal(&cluster.pids(3), Signal::STOP);
    halt(&cluster, &[3]);
    assert_eq!(cluster.ok(1, "tr -dc y < /ssi/up/f | wc -c"), "50000");
}

#[test]
fn only_a_syncfs_of_the_cluster_waits_for_the_data_daemon_and_it_survives_restarts() {
    let cluster = cluster!(2);
    let mut writer = Python::on(&cluster, 2, "f");
    writer.eval("(syncfs := __import__('ctypes').CDLL(None).syncfs), (local := os.open('/dev', 0))");
    let mut other = Python::on(&cluster, 2, "g");
    other.eval("(syncfs := __import__('ctypes').CDLL(None).syncfs), (local := os.open('/dev', 0))");
    writer.eval("os.write(f, bytes(50000))");
    let pid = writer.eval("os.getpid()");

    let paused = cluster.unkept(2);
    signal(&cluster.process(2, "ssid-data"), Signal::STOP);
    writer.start("syncfs(f)");
    let waits = format!("open('/proc/{pid}/syscall').read().split()[0] == '{}'", libc::SYS_syncfs);
    wait_until("the call is trapped", PATIENCE, || other.eval(&waits) == "True");
    assert_eq!(other.eval("syncfs(local), syncfs(999)"), "(0, -1)");
    assert_eq!(other.eval(&waits), "True");
    drop(paused);
    restart_daemon(&cluster, 2, "ssid");
    restart_daemon(&cluster, 2, "ssid-data");
    assert_eq!(writer.result(), "0");
    assert_eq!(counter(&cluster, 2, "dirty_bytes"), 0);
}
