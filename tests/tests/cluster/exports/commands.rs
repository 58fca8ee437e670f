//! `ssi export` and `ssi mounts`.

use super::{Disk, LIMIT, Program, export_directory, refused};
use ssi_tests::wait_until;

#[test]
fn bad_input_changes_nothing() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    let (disk, before) = (Disk::new(&cluster), cluster.ok(1, "ssi mounts --json; ls /"));
    let device = format!("ssi export add --device {} --nodes 1,2 /new", disk.path);
    cluster.ok(2, "mkdir /dev/shm/other /exported/sub");
    for (script, message) in [
        ("ssi export add node2:/dev/shm/missing /new", "node2: /dev/shm/missing: No such file"),
        ("ssi export add node2:/etc/passwd /new", "Not a directory"),
        ("ssi export add /dev/shm/other /new", "expected NODE:DIR"),
        ("ssi export add node2:/dev/shm/other new", "not an absolute path"),
        ("ssi export add node2:/dev/shm/other /etc", "it is not empty"),
        ("ssi export add node2:/dev/shm/other /ssi/new", "belongs to the system"),
        ("ssi export add node2:/dev/shm/other /exported/sub", "overlaps"),
        ("ssi export add node2:/dev/shm/own/sub /new", "overlaps"),
        ("ssi export add node1:/exported/sub /new", "overlaps"),
        ("ssi export add node2:/ssi /new", "only local filesystems"),
        ("ssi export add --volume absent /new", "absent"),
        ("ssi export move /exported node1", "cannot move"),
        ("ssi export remove /new", "there is no export"),
        ("ssi export remove /exported 3> /exported/open", "open files on node1"),
        ("setpriv --reuid 1234 ssi export remove /exported", "only root"),
        ("ssi mounts add /exported/sub /new -t bind", "overlaps"),
        ("ssi mounts add none /new -t absent", "unknown filesystem type"),
        (&device, "mkfs"),
        (&format!("/sbin/mkfs.ext4 -q {0}; ssi mounts add {0} /new -t ext4", disk.path), "--device"),
        (&format!("mount -m {} /dev/shm/disk; {device}", disk.path), "is mounted"),
    ] {
        refused(&cluster, script, message);
    }
    assert_eq!(cluster.ok(1, "ssi mounts --json; ls /"), before);
}

#[test]
fn every_node_has_the_same_tree() {
    let cluster = root_cluster!(3);
    cluster.ok(1, "df /cluster; find /cluster; mkdir /ssi/part; echo shared > /ssi/part/file");
    let network = cluster.network(3);
    cluster.ok(1, "ssi view sh -c 'ssi mounts add /ssi/part \"/a part\" -t bind && cat \"/a part/file\"'");
    assert_eq!(cluster.process(1, "ssi-forward"), [0; 0], "nothing needs it yet");
    cluster.kill_node(3);
    cluster.wait_state(1, 3, "DOWN", LIMIT);
    export_directory(&cluster);
    assert!(cluster.ok(1, "ssi export list").contains("down on node3; mounted on node1,node2"));
    cluster.start_node(&network);
    let mut first = String::new();
    wait_until("node 3 runs a command", LIMIT, || {
        first =
            cluster.sh(3, "grep -v ^ssi-not-mounted /proc/mounts | grep -cE ' /(exported|a.040part) '").out;
        !first.is_empty()
    });
    assert_eq!(first, "2\n");
    wait_until("node 3 has both", LIMIT, || {
        cluster.sh(1, "ssi mounts | grep -c 'mounted on node1,node2,node3'").out == "2\n"
    });
    assert_eq!(
        cluster.ok(3, "cp '/a part/file' /exported; findmnt -no SOURCE /exported"),
        "node2:/dev/shm/own"
    );
    assert_eq!(cluster.ok(3, "df --output=size /exported"), cluster.ok(2, "df --output=size /dev/shm"));
    let mut program = Program::on(&cluster, 3);
    program.run("f := open('/exported/file', O_RDONLY)");
    cluster.ok(1, "ssi export remove /exported/ --force && ssi mounts remove '/a part'");
    program.expect("read(f, 9)", "EIO");
    program.expect("path.exists('/exported'), path.exists('/a part')", "(False, False)");
    assert_eq!(cluster.ok(2, "cat /dev/shm/own/file"), "shared");
}

#[test]
fn nothing_is_written_below_a_mount_that_has_failed() {
    let cluster = root_cluster!(2);
    let point = cluster.dir.join("point");
    let (write, state) = (format!("echo data > {}/file", point.display()), "ssi mounts | sed -n 2p");
    // Only node 1 has the source.
    cluster.ok(
        1,
        &format!(
            "mkdir /dev/shm/source; ssi mounts add /dev/shm/source {} -t bind; {write}",
            point.display()
        ),
    );
    assert!(cluster.ok(1, state).contains("failed on node2"));
    assert!(cluster.sh(2, &write).err.contains("not connected"));
    assert_eq!(point.read_dir().unwrap().count(), 0);
    // Not even root may take the directory for empty, and mirror that.
    for list in ["ls", "cd", "find", "python3 -c 'import os, sys; os.listdir(sys.argv[1])'"] {
        let listed = cluster.sh(2, &format!("{list} {}", point.display()));
        assert!(listed.code != 0 && listed.err.contains("not connected"), "{listed:?}");
    }
    assert_eq!(cluster.ok(2, &format!("stat -c %F {}", point.display())), "directory");

    // The cover does not hide from the check that the mount would hide a file.
    std::fs::write(point.join("own"), "").unwrap();
    wait_until("it is refused", LIMIT, || cluster.sh(1, "ssi mounts 2>&1").out.contains("it is not empty"));
    assert!(cluster.sh(2, &write).err.contains("not connected"));
    std::fs::remove_file(point.join("own")).unwrap();
    cluster.ok(2, "mkdir /dev/shm/source");
    wait_until("node 2 has it", LIMIT, || cluster.sh(2, &write).code == 0);
    assert_eq!(cluster.ok(2, "cat /dev/shm/source/file"), "data");

    cluster.sh(2, &format!("umount {}; {write}", point.display()));
    assert_eq!(point.read_dir().unwrap().count(), 0);
    let left = format!("ssi mounts remove {0}; onall grep -c {0} /proc/mounts", point.display());
    assert_eq!(cluster.sh(1, &left).out.lines().filter(|line| line.ends_with('0')).count(), 2);
}

#[test]
fn nothing_starts_in_a_mount_that_has_failed() {
    let cluster = root_cluster!(2);
    let point = cluster.dir.join("point").display().to_string();
    // Only node 1 has the source.
    cluster.ok(1, "mkdir /dev/shm/source; echo input > /dev/shm/source/file");
    cluster.ok(1, &format!("ssi mounts add /dev/shm/source {point} -t bind; true"));
    let message = format!("{point}, where a cluster mount has failed");
    for start in ["onnode 2", "ssirun -H node2 -n 1"] {
        refused(&cluster, &format!("cd {point}; {start} true"), &message);
    }
    let add = |name: &str, nodes: &str| {
        let command = "sh -c 'cat file; exec sleep 999'";
        format!("ssi service add {name} --nodes {nodes} --directory {point} -- {command}")
    };
    refused(&cluster, &add("stays", "node2"), &message);
    cluster.sh(1, &add("moves", "node2,node1"));
    let has_read = |name: &str| {
        cluster.sh(1, &format!("ssi service logs {name}")).out.lines().any(|line| line == "input")
    };
    wait_until("it runs on the node that has the mount", LIMIT, || has_read("moves"));
    cluster.ok(2, "mkdir /dev/shm/new; echo input > /dev/shm/new/file; mv /dev/shm/new /dev/shm/source");
    wait_until("it runs once the mount is back", LIMIT, || has_read("stays"));
    assert_eq!(cluster.ok(1, &format!("cd {point}; onnode 2 cat file")), "input");
}

#[test]
fn no_job_starts_in_a_mount_that_has_failed() {
    let cluster = root_cluster!(2);
    let point = cluster.dir.join("point").display().to_string();
    cluster.ok(1, &format!("mkdir /dev/shm/source; ssi mounts add /dev/shm/source {point} -t bind; true"));
    let options = format!("-l nodes=node2 -d {point} -o /ssi/log -e /ssi/log");
    cluster.ok(1, &format!("cd /ssi; echo 'echo started' | ssi job submit {options} -"));
    wait_until("the job has written", LIMIT, || cluster.sh(1, "cat /ssi/log").out.ends_with('\n'));
    assert_eq!(
        cluster.ok(1, "cat /ssi/log"),
        format!("ssi: the job cannot start in {point}, where a cluster mount has failed (see `ssi mounts`)")
    );
}

#[test]
fn a_mount_whose_source_was_removed_does_not_stay_empty() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    cluster.ok(1, "mkdir /ssi/apps; ssi mounts add /ssi/apps /apps -t bind");
    cluster.ok(2, "rm -r /dev/shm/own /ssi/apps");
    refused(&cluster, "ls /exported", "Stale file handle");
    for node in [1, 2] {
        wait_until("the bind mount has failed", LIMIT, || {
            cluster.sh(node, "ls /apps").err.contains("not connected")
        });
    }
    cluster.ok(2, "mkdir /ssi/apps; touch /ssi/apps/new");
    wait_until("it has the new directory", LIMIT, || cluster.sh(1, "ls /apps").out == "new\n");
}
