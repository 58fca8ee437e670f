//! `ssi accounts`.

use super::{LIMIT, as_root, host, refused, unpacked, view};
use ssi_tests::{Cluster, wait_until};
use std::path::Path;

/// Gives a view nss-systemd, which the host may lack, and runs a script there.
fn with_module(cluster: &Cluster, module: &Path, node: u32, script: &str) -> String {
    let prepare = r"printf '%s systemd\n' 'passwd: files' 'shadow: files' 'group: files [SUCCESS=merge]' > /run/nsswitch; mount --bind /run/nsswitch /etc/nsswitch.conf";
    let libraries = format!("{}/usr/lib/{}-linux-gnu", module.display(), std::env::consts::ARCH);
    view(cluster, node, &format!("{prepare}; export LD_LIBRARY_PATH='{libraries}'; {script}"))
}

/// Adds a user to one view's /etc/passwd.
fn add_local(cluster: &Cluster, node: u32, name: &str, uid: u32) {
    let line = format!("{name}:x:{uid}:100::/ssi/{name}:/bin/sh");
    view(
        cluster,
        node,
        &format!("echo {line} | cat /etc/passwd - > /run/passwd; mount --bind /run/passwd /etc/passwd"),
    );
}

#[test]
fn the_standard_tools_change_the_accounts_of_all_nodes() {
    let Some(module) = unpacked("nss-systemd") else { return };
    let cluster = &as_root!(2);
    let other = |script| with_module(cluster, &module, 2, script);
    refused(cluster, "ssi accounts useradd -l ada", "ssi accounts enable");
    host(
        cluster,
        "ssi accounts enable; ssi accounts groupadd -g 30000 lab; ssi accounts useradd -l -m -u 20000 -c 'Ada \"L\"' -G lab,video -s /bin/sh ada",
    );
    assert_eq!(other("getent passwd 20000"), "ada:x:20000:20000:Ada \"L\":/ssi/home/ada:/bin/sh");
    assert_eq!(
        other("id -Gn ada | xargs -n1 | sort | xargs; stat -c %U /ssi/home/ada"),
        "ada lab video\nada"
    );
    host(
        cluster,
        "echo ada:secret | ssi accounts chpasswd; ssi accounts usermod -l eve -G '' -e 2001-01-01 ada; ! getent passwd eve",
    );
    assert_eq!(
        other(
            "getent shadow eve | cut -c-7; getent shadow eve | cut -d: -f8; id -Gn eve; id ada || echo gone"
        ),
        "eve:$6$\n11323\nada\ngone"
    );
    let user = "setpriv --reuid 20000 --regid 20000 --clear-groups sh -c 'getent shadow eve; ssi accounts list; ssi accounts disable' 2>&1 || :";
    let seen = other(user);
    assert!(!seen.contains("$6$") && seen.matches("only root").count() == 2, "{seen}");
    assert_eq!(
        other(
            "ssi accounts disable; id eve || ssi accounts enable; id -u eve; ssi accounts userdel -r eve; id eve || ls /ssi/home"
        ),
        "20000"
    );
}

#[test]
fn the_doctor_names_a_shadow_line_that_keeps_the_accounts_from_logging_in() {
    let script = r"printf 'passwd: files systemd\ngroup: files systemd\ngshadow: systemd\nshadow: files\n' > /etc/nsswitch.conf
        warnings() { ssi doctor | grep -c 'lacks systemd for shadow' || :; }
        warnings; sed -i '/^shadow/s/$/ systemd/' /etc/nsswitch.conf; warnings";
    assert_eq!(with_own_etc(&as_root!(1), script), "1 0");
}

#[test]
fn the_machines_own_accounts_are_respected_and_compared() {
    let cluster = &as_root!(2);
    add_local(cluster, 1, "bob", 1234);
    add_local(cluster, 2, "bob", 1235);
    assert!(host(cluster, "ssi doctor || :").contains("user bob is 1234 (node1) or 1235 (node2)"));
    view(cluster, 1, "ssi accounts enable; install -d -o bob /ssi/bob");
    refused(cluster, "ssi accounts useradd -l bob", "already exists");
    refused(cluster, "ssi accounts userdel -r bob", "belongs to a machine");
    refused(cluster, "ssi accounts useradd -l -o -u 0 toor", "cannot be an account");
    let script = "[ -d /ssi/bob ]; ssi accounts import bob; for n in 1 2; do onnode $n ssi accounts useradd -l u$n & done; wait";
    view(cluster, 1, script);
    assert_eq!(host(cluster, "ssi accounts list | awk 'NR > 1 { print $2 }' | sort -u | wc -l"), "3");
}

/// Runs a script on node 1 with an /etc of its own, in which `A` is `ssi accounts`, and `code` prints a command's exit code.
fn with_own_etc(cluster: &Cluster, script: &str) -> String {
    let prepare = r#"mkdir /run/etc; cp -L /etc/passwd /etc/group /etc/login.defs /run/etc; mount --bind /run/etc /etc
        A() { ssi accounts "$@"; }; code() { "$@" >&2 && echo 0 || echo $?; }; A enable"#;
    view(cluster, 1, &format!("{prepare}; {script}")).replace('\n', " ")
}

#[test]
fn a_refused_change_leaves_the_account_and_its_home_alone() {
    let script = r"mkdir /etc/skel2; touch /etc/skel2/work; ln -s /etc /ssi/link; cd /etc; A useradd -l -u 20000 -m -k skel2 ada
        for home in /etc/ada /ssi/link/ada /ssi /no/such /ssi/home/../ada; do code A usermod -m -d $home ada; done
        code A usermod -u 20001 -s /bin/../bin/sh ada; code A useradd -l -m -d /etc/svc svc; code A useradd -l -m -k none eve
        code A useradd -l -o -u 20000 twin; code A usermod -v 1-2 ada; A list | wc -l; stat -c %u /ssi/home/ada/work
        A usermod -u 20002 -md /ssi/ada ada; stat -c %u /ssi/ada/work; A list | grep -c '20002.* /ssi/ada'";
    assert_eq!(with_own_etc(&as_root!(1), script), "12 12 12 12 1 1 12 1 4 2 2 20000 20002 1");
}

#[test]
fn a_machines_user_cannot_be_changed_and_passes_groups_on_only_by_import() {
    let script = r"for name in loc old; do useradd -l -G video $name; done; A groupadd lab; A usermod -aG lab old
        code A usermod -L loc; code A passwd -l loc; code A usermod -G '' loc; code A usermod -rG video loc
        A import loc; A usermod -L loc 2>&1 | grep -c 'own user loc comes first'; userdel loc
        sed -i /^old:/d /etc/passwd /etc/group; code A useradd -l old; sed -i '/^video/s/old//' /etc/group; A useradd -l old
        A list | tail -n 2 | while read name uid gid groups rest; do echo $name:$groups; done";
    assert_eq!(with_own_etc(&as_root!(1), script), "1 1 1 1 1 1 loc:video old:-");
}

#[test]
fn a_user_with_a_process_on_another_node_stays() {
    let script = "A useradd -l -m -u 20000 ada; onnode 2 setpriv --reuid 20000 sh -c 'sleep 60 > /dev/null 2>&1 &'
        code A userdel -r ada; code A usermod -md /ssi/eve ada; code A usermod -L ada; ls /ssi/home; code A userdel -f ada";
    assert_eq!(with_own_etc(&as_root!(2), script), "8 8 0 ada 0");
}

#[test]
fn a_password_prompt_delays_and_undoes_no_other_change() {
    let Some(module) = unpacked("nss-systemd") else { return };
    let cluster = &as_root!(1);
    let script = "A useradd -l -G video ada 2>&1 | grep -c SUCCESS=merge; A useradd -l bob; touch /etc/nsswitch.conf; mkfifo /run/prompt
        for other in bob ada; do
            (head -c 1 > /dev/null; A passwd -e $other >&2; echo secret; echo secret; cat > /dev/null) < /run/prompt |
                code A passwd ada 2> /run/prompt
        done";
    assert_eq!(with_own_etc(cluster, script), "1 0 1");
    let script =
        "getent shadow ada | cut -c-7; getent shadow ada bob | cut -d: -f3; getent group video | grep -o ada";
    assert_eq!(with_module(cluster, &module, 1, script), "ada:$6$\n0\n0\nada");
}

#[test]
#[ignore = "long"]
fn the_ids_of_a_shared_root_and_of_its_hosts_are_taken() {
    let cluster = &as_root!(2);
    super::root::use_on_node_2(cluster, "echo tree:x:4444:0::/: >> etc/passwd", "");
    let added = host(cluster, "ssi accounts enable; ssi --dir node2 accounts useradd -l -u 4445 ada 2>&1");
    assert!(added.contains("node2 may lack"), "{added}");
    refused(cluster, "ssi accounts useradd -l -u 4444 eve", "not unique");
    view(cluster, 1, "head -n 1 /etc/passwd > /run/passwd; mount --bind /run/passwd /etc/passwd");
    refused(cluster, "ssi shell -- ssi accounts useradd -l -o -u 1 eve", "(node2's host)");
    view(cluster, 2, "echo late:x:4445:0::/: >> /etc/passwd");
    assert!(host(cluster, "ssi doctor || :").contains("uid 4445 is ada (the cluster) or late (node2)"));
}

#[test]
#[ignore = "long"]
fn a_node_that_starts_without_a_quorum_knows_the_accounts() {
    let Some(module) = unpacked("nss-systemd") else { return };
    let cluster = &as_root!(2);
    host(cluster, "ssi accounts enable; ssi accounts useradd -l -u 20007 ada");
    wait_until("it has saved a view in which it is UP", LIMIT, || {
        membership::saved_table(&cluster.node_dir(2)).is_ok_and(|table| table.view().lives().count() == 2)
    });
    let network = cluster.network(2);
    [1, 2].into_iter().for_each(|node| cluster.kill_node(node));
    cluster.start_node(&network);
    wait_until("it runs commands", LIMIT, || cluster.sh(2, "true").code == 0);
    assert_eq!(with_module(cluster, &module, 2, "id -u ada"), "20007");
}
