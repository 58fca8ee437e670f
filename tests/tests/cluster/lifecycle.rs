//! Creating, stopping, starting and shrinking a cluster loses no data.

use ssi_tests::{Cluster, CommandOutput, cluster, quoted, run, ssi_binary};
use std::process::Command;
use std::time::Duration;

fn ssi(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut ssi = cluster.ssi();
    ssi.args(line.split(' '));
    run(ssi)
}

fn ok(cluster: &Cluster, line: &str) -> String {
    let ran = ssi(cluster, line);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran.out
}

fn assert_refused(ran: CommandOutput, reason: &str) {
    assert!(ran.code == 1 && ran.err.contains(reason), "{reason}: {ran:?}");
}

/// Runs `ssi cluster down` on drop, since a restarted cluster is no longer tied to the test's pipe.
pub struct DownOnDrop<'a>(pub &'a Cluster);

impl Drop for DownOnDrop<'_> {
    fn drop(&mut self) {
        ssi(self.0, "cluster down");
    }
}

#[test]
fn stop_and_start_keep_the_files_and_down_reports_their_size() {
    let cluster = cluster!(4, "--failure-timeout", "20s");
    let _down = DownOnDrop(&cluster);
    ok(&cluster, "rmnode --force 4");
    let sum = cluster.ok(2, "head -c 9M /dev/urandom | tee /ssi/data | md5sum");
    assert_refused(ssi(&cluster, "cluster start"), "already running");
    ok(&cluster, "cluster stop");
    assert_eq!(cluster.processes(1), []);
    assert_refused(ssi(&cluster, "cluster up"), "ssi cluster start");

    let config = cluster.node_dir(2).join("node.toml");
    let good = std::fs::read(&config).unwrap();
    std::fs::write(&config, "broken").unwrap();
    assert_refused(ssi(&cluster, "cluster start"), "node2 cannot start");
    std::fs::write(&config, good).unwrap();

    assert!(ok(&cluster, "cluster start").starts_with("3 nodes are UP"));
    assert_eq!(cluster.ok(3, "md5sum < /ssi/data"), sum);
    assert!(ok(&cluster, "cluster timeouts").contains("failure timeout 20s"));
    // The copies of a file that was just written may be rebuilt after the restart.
    cluster.ok(3, "ssi fs status --wait");
    let down = ok(&cluster, "cluster down");
    let mib: f64 = down.split_once("removed ").unwrap().1.split_once('M').unwrap().0.parse().unwrap();
    assert!((18.0..27.0).contains(&mib) && !cluster.dir.exists(), "{down}");
    assert_refused(ssi(&cluster, "cluster start"), "ssi cluster up");
}

#[test]
fn a_cluster_with_stores_in_memory_is_not_stopped() {
    let cluster = cluster!(1, "--ost-mib", "64");
    assert_refused(ssi(&cluster, "cluster stop"), "--ost-mib");
    cluster.ok(1, "true");
}

#[test]
fn stop_and_reload_of_a_whole_local_cluster_say_how_to_name_a_node() {
    let cluster = cluster!(1);
    assert_refused(ssi(&cluster, "node reload --dir /no/such/node"), "`ssi cluster init`");
    for command in ["node reload", "node stop"] {
        let remedy = format!("{command} --dir {}", cluster.node_dir(1).display());
        assert_refused(ssi(&cluster, command), &format!("`ssi {remedy}`"));
        ok(&cluster, &remedy);
    }
}

#[test]
fn inside_a_view_stop_and_reload_concern_that_node() {
    let cluster = cluster!(3);
    assert_refused(cluster.sh(3, "env -u SSI_DIR ssi node reload"), "on the node's host");
    // The command ends with its node, so its exit code says nothing.
    cluster.sh(3, "env -u SSI_DIR ssi node stop --force");
    cluster.wait_state(1, 3, "DOWN", Duration::from_secs(30));
}

#[test]
fn the_voters_can_be_removed_one_right_after_the_other() {
    let cluster = cluster!(5);
    cluster.ok(
        4,
        "ssi fs status --wait; echo kept > /ssi/file; ssi fs sync; echo true | ssi pbs qsub -h -N kept",
    );
    cluster.ok(4, "for node in 1 2 3; do ssi rmnode --force $node || exit; done");
    assert_eq!(cluster.ok(5, "cat /ssi/file; ssi jobs | grep -c kept"), "kept\n1");
}

#[test]
fn a_refused_rmnode_stops_nothing() {
    let cluster = cluster!(3, "--lease", "2s", "--failure-timeout", "5s");
    cluster.ok(1, "ssi fs config --metadata-copies 1; ssi fs status --wait");
    assert_refused(cluster.sh(2, "ssi rmnode --force 1"), "metadata");
    cluster.ok(1, "ssi fs setstripe -c 1 -i 3 --copies 1 /ssi/precious; echo data >> /ssi/precious");
    assert_refused(ssi(&cluster, "rmnode --force 3"), "only copy of data of 1 file");
    assert_eq!(cluster.ok(3, "cat /ssi/precious"), "data");
    ok(&cluster, &format!("node stop --dir {}", cluster.node_dir(3).display()));
    cluster.wait_state(1, 3, "DOWN", Duration::from_secs(30));
    assert_refused(ssi(&cluster, "rmnode --force 2"), "no quorum");
    assert_refused(ssi(&cluster, "rmnode 3"), "--discard-data");
    ok(&cluster, "rmnode --discard-data 3");
    assert_refused(cluster.sh(2, "cat /ssi/precious"), "/ssi/precious");
    cluster.ok(2, "rm /ssi/precious; head -c 8M /dev/zero > /ssi/new");
}

#[test]
fn cluster_init_syncs_each_file_and_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (top, state) = (dir.path().display(), dir.path().join("new/state"));
    let mut init = Command::new("strace");
    init.args(["-y", "-e", "trace=fsync,/^rename"]).arg(ssi_binary()).arg("--dir").arg(&state);
    init.args(["cluster", "init", "--address", "127.0.0.1"]);
    let trace = run(init).err;
    let calls: Vec<&str> = trace.lines().collect();
    for name in ["node.toml", "key", "table"] {
        let renamed = calls.iter().position(|call| call.contains(&format!("/state/{name}\""))).expect(&trace);
        assert!(calls[renamed - 1].contains(".new>)") && calls[renamed + 1].contains("/state>)"), "{trace}");
    }
    assert!(trace.contains(&format!("<{top}>)")) && trace.contains(&format!("<{top}/new>)")), "{trace}");
}

#[test]
fn later_mounts_of_the_host_reach_the_view_and_none_leaves_it() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    let script = r#"
        mount --make-rshared /
        mkdir early late inner; mount -t tmpfs none early; touch early/gone
        "$0" cluster up -n 1 >&2; trap '"$0" cluster down >&2' EXIT
        umount early; mount -t tmpfs none late; touch late/new
        "$0" shell -- sh -ec 'find early late -type f; mount -t tmpfs none inner; touch inner/private'
        ls inner"#;
    let dir = tempfile::tempdir().unwrap();
    let mut host = Command::new("unshare");
    host.arg(if rustix::process::geteuid().is_root() { "-m" } else { "-Urm" });
    host.args(["sh", "-ec", script]).arg(ssi_binary()).current_dir(&dir).env("SSI_DIR", dir.path().join("c"));
    let ran = run(host);
    assert_eq!((ran.code, ran.out.as_str()), (0, "late/new\n"), "{}", ran.err);
}

#[test]
fn the_view_follows_the_hosts_limits_and_run_directory_and_the_nodes_name() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    let script = r#"
        mount -t tmpfs none /run; mount --make-rshared /; mount -t tmpfs -o size=1234m none /dev/shm
        ip link set lo up; echo 12345 > /proc/sys/kernel/msgmnb
        mkdir /run/again; echo old > /run/again/file
        "$0" cluster init --address 127.0.0.1 --name before >&2
        "$0" node start >&2 & trap '"$0" node stop >&2; wait' EXIT
        inside() { "$0" shell -- sh -ec "$1"; }
        until inside true; do sleep 0.1; done
        inside 'cat /proc/sys/kernel/msgmnb; df --output=size -m /dev/shm | tail -1 | tr -d " "'
        rm -r /run/again; mkdir /run/again /run/later /run/later/inner; echo new > /run/again/file
        "$0" node rename before after >&2
        until inside 'test -d /run/later/inner -a $(hostname) = after; grep new /run/again/file'; do sleep 0.1; done
        inside 'mount -t tmpfs none /run/later/inner; touch /run/later/inner/private'
        ls /run/later/inner"#;
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root may set IPC limits on every kernel");
    }
    let dir = tempfile::tempdir().unwrap();
    let mut host = Command::new("unshare");
    host.args(["-minpf", "--mount-proc", "--kill-child", "sh", "-ec", script]).arg(ssi_binary());
    host.current_dir(&dir).env("SSI_DIR", dir.path().join("node"));
    let ran = run(host);
    assert_eq!((ran.code, ran.out.as_str()), (0, "12345\n1234\nnew\n"), "{}", ran.err);
}

#[test]
fn a_reload_replaces_both_daemons_under_a_running_job() {
    let cluster = ssi_tests::cluster!(2, "--failure-timeout", "15s");
    let script = "touch /ssi/started; until [ -e /ssi/reloaded ]; do sleep 0.05; done; hostname";
    let job = crate::launch::start(&cluster, 1, &format!("ssirun -ppn 1 sh -c '{script}' | sort"));
    cluster.ok(1, "until [ -e /ssi/started ]; do sleep 0.05; done");
    let daemons = || ["ssid", "ssid-data"].map(|name| cluster.process(2, name));
    let before = daemons();
    let dir = cluster.node_dir(2);
    let reload = format!("{} node reload --dir {}", quoted(ssi_binary()), dir.display());
    let config = std::fs::read_to_string(dir.join("node.toml")).unwrap();
    std::fs::write(dir.join("node.toml"), format!("typo = 1\n{config}")).unwrap();
    assert!(cluster.inside_sh(None, &reload).err.contains("typo"));
    assert_eq!(daemons(), before);
    std::fs::write(dir.join("node.toml"), config).unwrap();
    // Reloading also works from outside the local cluster's pid namespace.
    let mut from_host = cluster.ssi();
    from_host.args(["node", "reload", "--dir"]).arg(&dir);
    let reloaded = ssi_tests::run(from_host);
    assert_eq!(reloaded.code, 0, "{reloaded:?}");
    assert!(daemons().iter().zip(&before).all(|(new, old)| new.len() == 1 && new != old));
    cluster.ok(1, "touch /ssi/reloaded");
    assert_eq!(crate::launch::finish(job).out, "node1\nnode2\n");
}

#[test]
fn a_local_node_lists_its_own_interfaces_on_a_host_without_eth0() {
    if ssi_tests::cannot_run().is_some() || !rustix::process::geteuid().is_root() {
        return println!("skipped: only root with /dev/fuse can make such a host");
    }
    let script = r#"
        mount -t sysfs sysfs /sys; test ! -e /sys/class/net/eth0
        "$0" cluster up -n 1 >&2; trap '"$0" cluster down >&2' EXIT
        "$0" shell -- cat /sys/class/net/eth0/type"#;
    let dir = tempfile::tempdir().unwrap();
    let mut host = Command::new("unshare");
    host.args(["-mn", "sh", "-ec", script]).arg(ssi_binary()).env("SSI_DIR", dir.path().join("c"));
    let ran = run(host);
    assert_eq!((ran.code, ran.out.as_str()), (0, "1\n"), "{}", ran.err);
}
