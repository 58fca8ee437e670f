//! Where and how programs reach the filesystem: host mounts, nodes without storage, transports, hung servers.

use super::{PATIENCE, counter, is_root, restart_daemon};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{cluster, quoted, ssi_binary, wait_until};
use std::os::unix::fs::MetadataExt;

#[test]
fn a_host_mount_shares_files_and_locks_and_survives_a_restart() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    let (dir, binary) = (cluster.dir.display(), ssi_binary());
    let line = |script: &str| {
        format!(
            "set -e; cd {dir}; PATH={}:$PATH; export SSI_DIR={dir}; {script}",
            quoted(binary.parent().unwrap())
        )
    };
    let host = |script: &str| cluster.inside_ok(None, &line(script));
    host("mkdir m; ssi mount --node 2 m; ssi mount --node 2 m; echo host > m/f; ssi fs getstripe m/f");
    assert_eq!(cluster.ok(1, "cat /ssi/f; echo view > /ssi/f"), "host");
    let renamed =
        "mkdir m/d; touch m/d/a; ssi shell -- mv /ssi/d/a /ssi/d/b; ln -sfT x m/d/b; readlink m/d/b";
    assert_eq!(host(renamed), "x\n");
    restart_daemon(&cluster, 2, "ssid-data");
    assert_eq!(
        host("cat m/f; flock m/f ssi shell -- flock -n /ssi/f true || echo held; umount m; ls m"),
        "view\nheld\n"
    );

    // mount(8) looks for its helper in /sbin, so bind a directory with the helper over /sbin in the cluster's mount namespace.
    host("mkdir sbin; ln -s \"$(command -v ssi)\" sbin/mount.ssi; mount --bind sbin /sbin");
    let fstab = format!(
        "echo 'local {dir}/m ssi ro,_netdev,nofail,dir={dir},node=2 0 0' > fstab; unset SSI_DIR; mount -a -T fstab"
    );
    assert_eq!(
        host(&format!("{fstab}; cat m/f; touch m/g || echo read-only; umount m")),
        "view\nread-only\n"
    );
    for (script, message) in [
        ("mount -t ssi other m", "belongs to the cluster \"local\""),
        ("mount -t ssi -o colour=red local m", "unknown mount option \"colour=red\""),
        ("ssi mount --node 7 m", "node 7 does not run"),
        ("ssi mount none", "cannot mount on none: No such file"),
    ] {
        let ran = cluster.inside_sh(None, &line(script));
        assert!(ran.code != 0 && ran.err.contains(message), "{script}: {}", ran.err);
    }
}

#[test]
fn a_host_mount_comes_back_after_its_node_unless_it_was_unmounted() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(1);
    cluster.ok(1, "echo kept > /ssi/f; sync /ssi/f");
    let line = |script: &str| format!("cd {}; {script}", cluster.dir.display());
    let mount = format!("{} --dir . mount", quoted(ssi_binary()));
    cluster
        .inside_ok(None, &line(&format!("mkdir 'm 1' gone; {mount} -o ro 'm 1'; {mount} gone; umount gone")));
    let path = format!("/proc/{}/root{}/m 1/f", cluster.local_pid(), cluster.dir.display());
    for _ in 0..2 {
        let old = std::fs::File::open(&path).unwrap();
        let (device, is_new) = (old.metadata().unwrap().dev(), |device| {
            std::fs::metadata(&path).is_ok_and(|now| now.dev() != device)
        });
        signal(&cluster.process(1, "ssi-init"), Signal::KILL);
        wait_until("the mount is back", PATIENCE, || is_new(device));
        assert_eq!(std::io::read_to_string(old).unwrap_err().kind(), std::io::ErrorKind::NotConnected);
    }
    let script = "cat m*1/f; touch m*1/f || echo read-only; umount m*1";
    assert_eq!(cluster.inside_ok(None, &line(script)), "kept\nread-only\n");
    wait_until("no process is left", PATIENCE, || cluster.inside_sh(None, "pgrep -x ssi-mount").code == 1);
    assert_eq!(cluster.inside_ok(None, &line("find m*1 gone -mindepth 1")), "");
}

#[test]
fn a_node_may_store_nothing_and_large_payloads_move_one_sided() {
    let cluster = cluster!(1);
    let key = cluster.node_dir(1).join("key");
    let disk = format!("sed -i '1i ost_dir = \"{0}/disk\"' {0}/node3/node.toml", cluster.dir.display());
    let tcp =
        format!("sed -i 's/^providers.*/providers = [\"tcp\"]/' {}/node3/node.toml", cluster.dir.display());
    for (node, rest) in [(2, "--no-storage".to_owned()), (3, format!("&& {disk} && {tcp}"))] {
        let (network, dir) = (cluster.plug_in(node), cluster.node_dir(node));
        let join = format!(
            "node join 10.77.0.1:7100 --cluster local --key {} --address 10.77.0.{node} --name node{node}",
            key.display()
        );
        cluster.inside_ok(
            Some(&network),
            &format!("{} --dir {} {join} {rest}", quoted(ssi_binary()), dir.display()),
        );
        cluster.start_node(&network);
        wait_until("the node serves", PATIENCE, || {
            cluster.state(1, node) == "UP" && cluster.sh(node, "ssi fs stats").code == 0
        });
    }
    wait_until("both stores serve", PATIENCE, || cluster.ok(2, "ssi fs status | grep -cw up || true") == "2");
    let copy = "yes | head -c 4M | dd of=/ssi/f bs=1M iflag=fullblock; dd if=/ssi/f bs=1M | cmp - <(yes | head -c 4M)";
    cluster.ok(2, "ssi fs setstripe -c 2 -S 1M /ssi/f");
    cluster.ok(2, copy);
    // Each object server receives all 4 MiB, as primary or copy, and serves half of the read. Read-ahead or retries may add to that.
    let moved = [1, 2, 3].map(|node| counter(&cluster, node, "one_sided_bytes"));
    assert_eq!(moved.map(|bytes| bytes.min(6 << 20)), [6 << 20, 0, 6 << 20]);
    assert_eq!(cluster.ok(2, "ssi fs df | cut -c1"), "N\n1\n3");
    assert_eq!(
        ["node2/ost", "node3/ost", "disk/objects"].map(|path| cluster.dir.join(path).exists()),
        [false, false, true]
    );
}

#[test]
fn a_process_that_waits_for_a_server_can_be_killed_and_is_not_disturbed_otherwise() {
    let cluster = cluster!(2);
    cluster.ok(1, "echo data > /ssi/f; ssi fs sync");
    let server = cluster.process(1, "ssid-data");
    signal(&server, Signal::STOP);
    let mut patient = cluster
        .command(2, &["bash", "-c", "trap : USR1; (sleep 0.2; kill -USR1 $$) & test -e /ssi/f"])
        .spawn()
        .unwrap();
    let killed = cluster.ok(
        2,
        "for s in KILL TERM; do timeout --foreground --preserve-status -s $s 0.3 cat /ssi/f; echo $?; done",
    );
    assert_eq!(killed, "137\n143");
    signal(&server, Signal::CONT);
    assert!(patient.wait().unwrap().success());
}
