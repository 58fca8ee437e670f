//! `ssi root`.

use super::{LIMIT, as_root, host, refused, restart, unpacked, view};
use ssi_tests::{Cluster, wait_until};

/// Makes a small system in `tree`.
const TREE: &str = r#"
    mkdir -p tree/bin tree/usr/bin tree/etc tree/var/log/app
    programs="$(command -v busybox) /usr/bin/env /usr/bin/id /usr/bin/setpriv"
    cp $programs tree/usr/bin
    cp -L --parents $(ldd $programs "$(command -v ssi)" | grep -v ':$' | grep -o '/[^ :]* ' | sort -u) tree
    for name in sh cat cp echo find grep hostname ln ls mkdir mv rm sleep sort stat touch true xargs; do ln -s /usr/bin/busybox tree/bin/$name; done
    echo root:x:0:0::/:/bin/sh > tree/etc/passwd
    echo one > tree/etc/mark
"#;
const AS_USER: &str = "/usr/bin/setpriv --reuid 4321 --regid 4321 --clear-groups";

#[test]
fn a_node_has_its_chosen_root_from_its_next_start() {
    let cluster = &as_root!(2);
    host(cluster, &format!("{TREE} chmod u+s tree/usr/bin/id; ssi root create a --from tree"));
    assert!(host(cluster, "ssi root use a --nodes 2").ends_with(": node2"));
    view(cluster, 2, "[ ! -e /etc/mark ]");
    restart(cluster, 2);
    assert_eq!(view(cluster, 1, "[ ! -e /etc/mark ]; cd /; onnode 2 cat /etc/mark"), "one");
    let script = format!(
        "pwd; cp -p /usr/bin/id /ssi; {AS_USER} sh -c '/usr/bin/id -u; /ssi/id -u; ls /ssi/.roots || echo closed'"
    );
    assert_eq!(view(cluster, 2, &script), "/run/ssi/empty\n0\n4321\nclosed");
    view(cluster, 2, "touch /tmp/own /var/log/app/own /var/shared; grep node1 /etc/hosts");
    assert_eq!(view(cluster, 1, "cd /ssi/.roots/a; find tmp var -type f"), "var/shared");
    refused(cluster, "ssi root remove a", "chosen for node2");
    refused(cluster, "cd /; ssi shell -- sh -c 'sleep 60 >&- 2>&- & migrate $! 2'", "another root");
    assert!(host(cluster, "ssi root use host 2>&1").contains("/home of the root a stay in that root"));
}

#[test]
fn a_copy_keeps_modes_and_leaves_out_what_belongs_to_one_machine() {
    let cluster = &as_root!(1);
    let files = r"cd tree; mkdir -p etc/ssh 'srv/st\[a]*' srv/sta srv/disk srv/big
        touch etc/ssh/ssh_host_rsa_key etc/ssh/sshd_config var/log/app/old srv/sta/kept srv/big/file
        cp ../node1/key ../node1/node.toml 'srv/st\[a]*'; echo 1 > etc/machine-id
        chown 12:34 etc/mark; chmod 2750 etc/mark; ln etc/mark etc/link; cd ..";
    host(cluster, &format!("{TREE} {files}; tar cf tree.tar -C tree ."));
    host(
        cluster,
        "unshare -m sh -ec 'mount --bind tree/etc tree/srv/disk; ssi root create a --from tree --exclude /srv/big/'",
    );
    host(cluster, "ssi root create b --from tree.tar --exclude /srv/big");
    assert!(host(cluster, "ssi root clone b c 2>&1").contains("c has its own /etc/passwd and /home"));
    for name in ["a", "c"] {
        let script = "find etc/ssh srv var -type f; cat etc/machine-id; stat -c %u:%g,%a,%h etc/mark";
        assert_eq!(
            host(cluster, &format!("ssi root chroot {name} sh -c '{script}'")),
            "etc/ssh/sshd_config\nsrv/sta/kept\n12:34,2750,2"
        );
    }
}

#[test]
fn bad_input_changes_nothing_and_an_interrupted_copy_resumes() {
    let cluster = &as_root!(1, "--ost-mib", "32");
    host(cluster, TREE);
    for (damage, reason) in [
        ("ln -sf /usr/bin/dash bin/sh", "no executable /bin/sh"),
        (r"printf '\050' | dd of=usr/bin/busybox bs=1 seek=18 conv=notrunc", "is for arm"),
        ("fallocate -l 40M big", "has room for"),
        ("find . -name 'libgcc_s*' -delete", "libgcc_s.so.1"),
    ] {
        refused(
            cluster,
            &format!("rm -rf bad; cp -a tree bad; (cd bad; {damage}); ssi root create a --from bad"),
            reason,
        );
    }
    refused(cluster, "ssi root create a --from tree --per-node /bin/sh", "symbolic link");
    refused(cluster, "ssi root create a --from tree --per-node /ssi/x", "overlaps /ssi");
    refused(
        cluster,
        "ln -s usr/bin tree/sbin; ssi root create a --from tree --exclude /sbin/id",
        "symbolic link",
    );
    refused(cluster, "ssi root create a --from tree --exclude '/etc/m*'", "has no /etc/m*");
    refused(cluster, "ssi root use a", "there is no root a");
    assert_eq!(view(cluster, 1, "ls /ssi/.roots"), "");
    refused(cluster, "ulimit -c 0; ulimit -f 1000; ssi root create a --from tree", "repeat that command");
    refused(cluster, "ssi root use a", "unfinished");
    let inode = view(cluster, 1, "stat -c %i /ssi/.roots/a/etc/mark");
    assert_eq!(
        host(cluster, "ssi root create a --from tree >&2; ssi root chroot a sh -c 'stat -c %i /etc/mark'"),
        inode
    );
    refused(cluster, "ssi root create a --from tree", "exists");
    assert_eq!(view(cluster, 1, "ssi root remove a; ls /ssi/.roots"), "");
}

#[test]
fn a_chroot_resolves_names_as_its_caller_does() {
    let cluster = &as_root!(1);
    let links = "ln -s /run/daemon tree/etc/daemon; ln -s ../etc/daemon/resolv.conf tree/etc";
    host(cluster, &format!("{TREE} {links}; ssi root create a --from tree"));
    let show = "cat /etc/hosts /etc/resolv.conf || :";
    assert_eq!(host(cluster, &format!("ssi root chroot a {show}")), host(cluster, show));
}

/// Gives node 2 the small system, after `script` has run in it, as the root `a`.
pub(super) fn use_on_node_2(cluster: &Cluster, script: &str, options: &str) {
    host(
        cluster,
        &format!(
            "{TREE} (cd tree; {script}); ssi root create a --from tree {options}; ssi root use a --nodes 2"
        ),
    );
    restart(cluster, 2);
    view(cluster, 2, "PATH=/usr/local/bin ssi --version");
}

#[test]
#[ignore = "long"]
fn the_mounts_outlast_a_reload() {
    let cluster = &as_root!(2);
    use_on_node_2(
        cluster,
        "cp -L --parents /bin/mv --remove-destination $(ldd /bin/mv | grep -o '/[^ ]* ') .",
        "",
    );
    // A new daemon may refuse the first lookup of a process that renames, or that runs on the host.
    let work = "while [ ! -e /tmp/stop ]; do : > /tmp/a; /bin/mv /tmp/a /var/log/b 2>> /tmp/errors; done";
    let mounts = "grep -e per-node -e roots /proc/self/mountinfo";
    let before = view(cluster, 2, &format!("sh -c '{work}' > /dev/null 2>&1 & {mounts}"));
    for _ in 0..4 {
        host(cluster, "ssi --dir node2 node reload; ssi --dir node2 root chroot a true");
    }
    assert_eq!(
        view(cluster, 2, &format!("touch /tmp/stop; cat /tmp/errors; ls /var/log/b >&2; {mounts}")),
        before
    );
    assert_eq!(view(cluster, 1, "find /ssi/.roots/a/var -type f"), "");
}

#[test]
#[ignore = "long"]
fn what_nodes_have_mounted_stays_in_a_chroot_and_other_changes_reach_them() {
    let cluster = &as_root!(2);
    use_on_node_2(
        cluster,
        "mkdir srv; echo 1 > top; ln -s bin link; ln -s bin gone",
        "--per-node /etc/mark --per-node /opt/app/own",
    );
    for path in ["/etc/mark", "/etc", "/var/log", "/opt/app", "/top", "/srv"] {
        refused(cluster, &format!("ssi root chroot a mv {path} {path}.old"), "busy");
    }
    refused(cluster, "ssi shell --node 2 mv /opt/app /opt/old", "busy");
    host(cluster, "ssi root chroot a sh -ec 'ln -sfn etc /link; rm /gone; echo two > /etc/mark'");
    assert_eq!(view(cluster, 2, "[ ! -L /gone ]; cat /link/mark"), "one");
    let swap = "cd /ssi/.roots/a; rmdir srv; sed -i s/1/2/ top; cp -a etc new; echo 3 > new/file; mv etc old; mv -T new etc";
    view(cluster, 1, swap);
    wait_until("the node follows", LIMIT, || {
        cluster.on(2, &["sh", "-c", "[ ! -e /srv ] && cat /top /etc/file /etc/mark"]).out == "2\n3\none\n"
    });
}

#[test]
#[ignore = "long"]
fn a_root_that_breaks_in_use_is_reported_and_left_by_a_restart() {
    let cluster = &as_root!(2);
    use_on_node_2(cluster, ":", "");
    view(cluster, 1, "find /ssi/.roots/a -name libc.so.6 -delete");
    refused(cluster, "ssi doctor", "node2 cannot use the root a");
    wait_until("the list tells", LIMIT, || {
        host(cluster, "ssi root list | awk '$1 == \"a\" { print $2, $4 }'") == "failing node2"
    });
    assert!(host(cluster, "ssi root use host").ends_with("the root host: node2"));
}

#[test]
#[ignore = "long"]
fn a_broken_tree_runs_nothing_and_can_be_repaired_or_left() {
    let cluster = &as_root!(2);
    host(cluster, &format!("{TREE} ssi root create a --from tree; ssi root use a"));
    for (remedy, check) in [
        ("chroot a busybox ln -s /usr/bin/busybox /bin/sh", "[ -e /etc/mark ]"),
        ("use host", "[ ! -e /etc/mark ]"),
    ] {
        host(cluster, "ssi root chroot a busybox rm /bin/sh");
        restart(cluster, 2);
        refused(
            cluster,
            "ssi shell --node 2 true",
            "node2 has no root yet: the tree has no executable /bin/sh",
        );
        wait_until("the doctor tells", LIMIT, || {
            host(cluster, "ssi doctor || :").contains("node2 cannot use the root a")
        });
        host(cluster, &format!("ssi --dir node2 root {remedy}"));
        wait_until("it runs commands", LIMIT, || cluster.on(2, &["sh", "-c", check]).code == 0);
    }
}

#[test]
#[ignore = "long"]
fn jobs_services_and_moved_processes_stay_inside_also_after_the_daemons_restart() {
    let cluster = &as_root!(2);
    host(cluster, &format!("{TREE} ssi root create a --from tree; ssi root use a"));
    [2, 1].into_iter().for_each(|node| restart(cluster, node));
    let ids = view(cluster, 1, "onall cat /etc/machine-id | sort");
    host(cluster, "ssi --dir node2 node reload; ssi root chroot a sh -ec 'mkdir /new'");
    assert_eq!(view(cluster, 1, "onall cat /etc/machine-id | sort"), ids);
    assert_ne!(view(cluster, 1, "cat /etc/machine-id"), view(cluster, 2, "cat /etc/machine-id"));
    let script = r#"cd /new; ssirun -n 2 -ppn 1 cat /etc/mark > ranks
        printf '#!/bin/sh\ncat /etc/mark > /new/queued' > job; ssi job submit job
        ssi service add s --everywhere -- sh -c 'cat /etc/mark > /new/$(hostname); exec sleep 600'
        sh -c 'until [ -e go ]; do :; done; read mark < /etc/mark; echo $mark >&3' 3> moved > /dev/null 2>&1 &
        until [ -e moved ]; do :; done; migrate $! 2; touch go; wait"#;
    view(cluster, 1, script);
    wait_until("all have run", LIMIT, || {
        view(cluster, 2, "cd /new; cat ranks queued node1 node2 moved | xargs") == ["one"; 6].join(" ")
    });
}

#[test]
#[ignore = "long"]
fn a_package_and_a_user_of_one_node_work_on_another_and_outlive_the_first() {
    let Some(debian) = unpacked("shared-root") else { return };
    let cluster = &as_root!(3, "--lease", "3s", "--failure-timeout", "6s");
    host(
        cluster,
        &format!(
            "ssi root create debian --from '{}' --exclude /usr/lib/python3 --exclude /usr/lib/python3.11 --exclude /usr/share/man; ssi root use debian",
            debian.display()
        ),
    );
    for node in [3, 2, 1] {
        restart(cluster, node);
        host(cluster, "ssi fs status --wait");
    }
    let install = r"cd /tmp; mkdir -p p/DEBIAN p/usr/bin p/opt/greet; cp /usr/bin/whoami p/usr/bin/greet; cp /bin/cat p/usr/bin/peek
        printf 'Package: greet\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: test\n' > p/DEBIAN/control
        dpkg-deb -b p; apt-get install -y ./p.deb; setcap cap_dac_read_search+ep /usr/bin/peek; cp -a /usr/bin/peek /ssi
        useradd -m ada; echo 'ada ALL=NOPASSWD: ALL' > /etc/sudoers.d/ada; ssi fs sync";
    view(cluster, 1, install);
    let work = "su - ada -c 'ssirun -hosts node2,node3 greet; sudo onnode 2 greet; peek /etc/shadow | grep -c ^ada; /ssi/peek /etc/shadow || echo no'";
    assert_eq!(view(cluster, 3, work), "ada\nada\nroot\n1\nno");
    cluster.kill_node(1);
    cluster.wait_state(3, 1, "DOWN", LIMIT);
    assert_eq!(view(cluster, 3, work), "ada\nada\nroot\n1\nno");
    view(cluster, 2, "dpkg --verify greet; dpkg -r greet; dpkg --audit; onnode 3 test ! -e /usr/bin/greet");
}
