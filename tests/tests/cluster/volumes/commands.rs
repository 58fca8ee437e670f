//! The life of a volume, and what is refused.

use super::{LIMIT, check_filesystem, listed, on_host, with_volume};
use crate::services::refused;
use serde_json::json;
use ssi_tests::wait_until;

const AS_USER: &str = "setpriv --reuid 4321 --regid 4321 --clear-groups";

#[test]
fn a_volume_keeps_its_files_through_moves_and_resizes_and_trimming_frees_space() {
    let (cluster, point) = with_volume!(2);
    let point = format!("{point}/with space");
    on_host(&cluster, 1, &["volume", "mount", "v", &point, "--node", "2"]);
    cluster.ok(2, &format!("cd '{point}' && echo kept > small && head -c 8M /dev/urandom > large"));
    let volume = listed(&cluster);
    let shown = ["state", "node", "path", "copies", "filesystem", "size_bytes"].map(|key| &volume[key]);
    assert_eq!(json!(shown), json!(["in-use", "node2", point, 2, "ext4", 64 << 20]));
    refused(&cluster, &format!("ssi volume mount v '{point}'"), &format!("in use on node2 at {point}"));
    refused(&cluster, "ssi volume resize v 32M --force", "in use on node2");
    cluster
        .ok(1, &format!("ssi volume unmount v && ssi volume resize v 128M && ssi volume mount v '{point}'"));
    let blocks: u64 = cluster.ok(1, &format!("stat -f -c %b '{point}'")).parse().unwrap();
    let allocated = || listed(&cluster)["allocated_bytes"].as_u64().unwrap();
    let before = allocated();
    assert!(blocks * 4096 > 100 << 20 && before > 8 << 20, "{blocks} blocks, {before} bytes");
    wait_until("trimming has freed the file's space", LIMIT, || {
        cluster.ok(1, &format!("cd '{point}' && rm -f large && sync -f . && /sbin/fstrim ."));
        allocated() < before - (6 << 20)
    });
    cluster.ok(2, "ssi volume unmount v");
    refused(&cluster, "ssi volume resize v 48M", "--force to shrink");
    refused(&cluster, "ssi volume remove v", "--force to remove");
    refused(&cluster, "ssi volume create v 64M", "volume v exists");
    cluster.ok(2, "ssi volume resize v 48M --force");
    check_filesystem(&cluster, 2);
    assert_eq!(listed(&cluster)["size_bytes"], 48 << 20);
    assert_eq!(
        cluster.ok(1, &format!("ssi volume mount v '{point}' > /dev/null && cat '{point}/small'")),
        "kept"
    );
    assert_eq!(
        cluster.ok(1, "ssi volume unmount v && ssi volume remove v --force && ls -A /ssi/.volumes"),
        ""
    );
}

#[test]
fn bad_input_and_ordinary_users_change_nothing() {
    let (cluster, point) = with_volume!(1);
    cluster.ok(1, &format!("mkdir {point} && touch {point}/file && ssi volume create w 16M --fs none"));
    for (arguments, message) in [
        ("create ../x 64M", "letters, digits"),
        ("create x 1M", "between 16M and 15T"),
        ("create x 16T", "between 16M and 15T"),
        ("create x 64M --fs xfs", "between 300M"),
        ("resize v +1G", "the whole size"),
        ("attach x", "there is no volume x"),
        ("mount v /ssi/new", "on the cluster's filesystem"),
        (&format!("mount v {point}"), "would hide its files"),
        (&format!("mount v {point}/file"), "not a directory"),
        (&format!("mount w {point}/new"), "neither ext4 nor XFS"),
    ] {
        refused(&cluster, &format!("ssi volume {arguments}"), message);
    }
    refused(&cluster, &format!("{AS_USER} ssi volume remove v"), "only root");
    refused(&cluster, &format!("{AS_USER} cat /ssi/.volumes/v"), "Permission denied");
    // Neither has been used, so this needs no --force.
    cluster.ok(1, "ssi volume remove v && ssi volume remove w && rmdir /ssi/.volumes");
    cluster.ok(1, &format!("{AS_USER} mkdir -m 700 /ssi/.volumes"));
    refused(&cluster, "ssi volume create v 64M", "not a directory of root's");
}

#[test]
fn unmounting_names_the_users_and_reaches_other_mount_namespaces() {
    let (cluster, point) = with_volume!(1);
    let start = |prefix: &str| {
        let pid = cluster.ok(1, &format!("{prefix} sleep 999 < /dev/null > /dev/null 2>&1 & echo $!"));
        wait_until("it sleeps", LIMIT, || cluster.ok(1, &format!("cat /proc/{pid}/comm")) == "sleep");
        pid
    };
    cluster.ok(1, &format!("localview ssi volume mount v {point}"));
    let (bystander, user) = (start("unshare -m"), start(&format!("cd {point};")));
    refused(&cluster, "ssi volume unmount v", &format!("busy with sleep (pid {user})"));
    if cluster.sh(1, "unshare -Urm true").code == 0 {
        let container = start("unshare -Urm");
        refused(&cluster, "ssi volume unmount v", &format!("sleep (pid {container})"));
    }
    cluster.ok(1, &format!("ssi volume unmount v --force && kill -0 {bystander}"));
    wait_until("it is free", LIMIT, || listed(&cluster)["state"] == "free");
}

#[test]
#[ignore = "long"]
fn xfs_grows_mounted_or_not_and_never_shrinks() {
    let (cluster, point) = with_volume!(2);
    let mebibytes = || cluster.ok(2, &format!("stat -f -c %b {point}")).parse::<u64>().unwrap() / 256;
    cluster.ok(2, &format!("ssi volume create v 320M --fs xfs --force && ssi volume mount v {point}"));
    let before = mebibytes();
    cluster.ok(1, "ssi volume resize v 400M");
    assert_eq!(mebibytes(), before + 80);
    refused(&cluster, "ssi volume remove v --force", "in use on node2");
    refused(&cluster, "ssi volume create v 64M --force", "in use on node2");
    refused(&cluster, "ssi volume unmount v && ssi volume resize v 320M --force", "cannot shrink");
    cluster.ok(2, &format!("ssi volume resize v 480M && ssi volume mount v {point}"));
    assert_eq!(mebibytes(), before + 160);
}

#[test]
#[ignore = "long"]
fn an_exported_volume_is_left_to_its_export() {
    let (cluster, point) = with_volume!(1);
    cluster.ok(1, "ssi export add --volume v /exported");
    let service = format!("service add s --volume v:{point} -- true");
    for arguments in ["volume unmount v --force", "volume remove v --force", &service] {
        refused(&cluster, &format!("ssi {arguments}"), "export /exported needs volume v");
    }
}

#[test]
fn a_restored_volume_is_not_taken_for_an_empty_one() {
    let (cluster, _) = with_volume!(2);
    cluster.ok(
        2,
        "ssi volume create w 32M --fs none && echo data | dd of=/ssi/.volumes/w bs=1M seek=30 conv=notrunc",
    );
    refused(&cluster, "ssi volume resize w 16M", "--force to shrink");
    refused(&cluster, "ssi volume resize w 48M && ssi volume remove w", "--force to remove");
    cluster.ok(2, "ssi volume resize v 48M");
    cluster.ok(1, "ssi volume remove v");
}

#[test]
fn a_small_ext4_grows_more_than_a_thousandfold() {
    let (cluster, point) = with_volume!(1);
    let mount = format!("ssi volume mount v {point} > /dev/null");
    cluster.ok(1, &format!("ssi volume create v 16M --force && {mount} && seq 99999 > {point}/file"));
    cluster.ok(1, "ssi volume unmount v && ssi volume resize v 20G");
    check_filesystem(&cluster, 1);
    let blocks =
        cluster.ok(1, &format!("{mount} && seq 99999 | cmp - {point}/file && stat -f -c %b {point}"));
    assert!(blocks.parse::<u64>().unwrap() * 4096 > 19 << 30, "{blocks}");
}

#[test]
fn an_interrupt_does_not_reach_resize2fs() {
    let (cluster, programs) = with_volume!(1);
    let wrapper = r#"#!/bin/bash\nkill -INT -- -$PPID; touch /run/finished\n"#;
    cluster.ok(
        1,
        &format!("mkdir {programs} && cd {programs} && printf '{wrapper}' > resize2fs && chmod +x resize2fs"),
    );
    let ran = cluster
        .sh(1, &format!("PATH={programs}:$PATH setsid -w env --default-signal ssi volume resize v 128M"));
    assert_ne!(ran.code, 0, "{ran:?}");
    wait_until("it has finished", LIMIT, || cluster.sh(1, "test -e /run/finished").code == 0);
}

#[test]
fn only_roots_links_lead_to_a_mount_point() {
    let (cluster, top) = with_volume!(1);
    cluster.ok(1, &format!("mkdir -p {top}/home {top}/system && cd {top}/home && ln -s ../system theirs && chown -h 4321 theirs"));
    cluster.ok(
        1,
        &format!("cd {top}/home && ln -s $PWD/theirs indirect && ln -s ../system own && ln -s cycle cycle"),
    );
    for path in ["theirs", "theirs/new", "indirect"] {
        refused(&cluster, &format!("ssi volume mount v {top}/home/{path}"), "theirs\" is not root's");
    }
    refused(&cluster, &format!("ssi volume mount v {top}/home/cycle"), "Too many levels");
    cluster.ok(1, &format!("ssi volume mount v {top}/home/own"));
    assert_eq!(listed(&cluster)["path"], format!("{top}/system"));
    let options = cluster.ok(1, &format!("findmnt -no OPTIONS {top}/system"));
    assert!(options.contains("nosuid,nodev") && options.contains("errors=remount-ro"), "{options}");
}

#[test]
fn a_frozen_volume_is_released() {
    let (cluster, point) = with_volume!(1);
    cluster
        .ok(1, &format!("ssi volume mount v {point} && /sbin/fsfreeze -f {point} && ssi volume unmount v"));
    check_filesystem(&cluster, 1);
}

#[test]
fn unmounting_finds_a_bound_socket_and_a_threads_directory() {
    let (cluster, point) = with_volume!(1);
    for hold in [
        format!("s = socket.socket(socket.AF_UNIX); s.bind('{point}/socket')"),
        format!("ctypes.CDLL(None).unshare({}); os.chdir('{point}')", libc::CLONE_FS),
    ] {
        let program = format!(
            "import ctypes, os, socket, threading, time\n\
             def hold(): {hold}; print(os.getpid(), flush=True); os.close(1); time.sleep(999)\n\
             threading.Thread(target=hold).start()"
        );
        cluster.ok(1, &format!("ssi volume mount v {point}"));
        let pid = cluster.ok(1, &format!("(python3 -c \"{program}\" < /dev/null 2> /dev/null &) | head -1"));
        refused(&cluster, "ssi volume unmount v", &format!("(pid {pid})"));
        cluster.ok(1, "ssi volume unmount v --force");
    }
}

#[test]
fn the_list_shows_a_filesystem_that_has_turned_read_only() {
    let (cluster, point) = with_volume!(2);
    assert_eq!(listed(&cluster)["read_only"], json!(null));
    on_host(&cluster, 1, &["volume", "mount", "v", &point, "--node", "2"]);
    wait_until("node 2 answers", LIMIT, || listed(&cluster)["read_only"] == false);
    // This aborts the journal, as an I/O error does.
    cluster.sh(2, &format!("mount -o remount,abort,errors=remount-ro {point}"));
    assert!(cluster.sh(2, &format!("touch {point}/file")).err.contains("Read-only file system"));
    wait_until("it is shown", LIMIT, || listed(&cluster)["read_only"] == true);
    assert_eq!(listed(&cluster)["state"], "in-use");
    wait_until("a user sees it", LIMIT, || {
        cluster.ok(1, &format!("{AS_USER} ssi volume list")).contains(" read-only ")
    });
    cluster.ok(1, &format!("ssi volume unmount v; ssi volume mount v {point} && touch {point}/file"));
    wait_until("it is writable again", LIMIT, || listed(&cluster)["read_only"] == false);
}
