//! The manual's nightly backup, and its restores.

use super::stores::{halt, on_host};
use super::{DESCRIBE, PATIENCE, POPULATE, assert_fails, is_root};
use ssi_tests::{cluster, quoted, ssi_binary, wait_until};

const MANUAL: &str = include_str!("../../../../docs/backup.md");

/// The manual's example that begins with these words.
fn example(start: &str) -> &'static str {
    MANUAL
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"))
        .find(|block| block.starts_with(start))
        .unwrap()
}

#[test]
fn the_nightly_backup_follows_every_kind_of_change_and_is_restored() {
    let cluster = cluster!(2);
    if !is_root() || cluster.sh(1, "rsync --version").code != 0 {
        return println!("skipped: needs root and rsync");
    }
    let (script, target) = (cluster.dir.join("ssi-backup"), cluster.dir.join("backup").display().to_string());
    std::fs::write(&script, example("#!/bin/bash")).unwrap();
    let describe = |path: &str| cluster.ok(1, &format!("cd {path} && {DESCRIBE}"));
    let nights = [
        POPULATE,
        "touch -r a/twin time; echo X 1<> a/twin; touch -r time a/twin; rm a/*line*; mv a/b moved; mkdir -p new/deep; \
            echo n > new/deep/$'\\xff\\\\'; chmod 700 empty",
        "rm -r new moved/c; echo file > new; rm a/small; mkdir a/small; : > a/small/f; ln moved/large third; \
            ln -sfn /etc a/soft; rmdir empty",
        "mv a was; mv moved a; mv was moved; rm -r moved/small; ln -s /nowhere moved/small; python3 -c 'import os; \
            os.removexattr(\"a\", \"user.kind\")'",
        "mv a renamed",
        "chmod 751 .",
        ":",
    ];
    for night in nights {
        cluster.ok(2, &format!("set -e; cd /ssi; {night}"));
        cluster.ok(1, &format!("bash {} /ssi {target}", script.display()));
        assert_eq!(describe(&format!("{target}/files")), describe("/ssi"), "after {night}");
    }
    assert_eq!(
        cluster.ok(1, &format!("stat -c %a {target}/files; stat -c %h {target}/files/third")),
        "751\n3"
    );
    // One run fails in its copy, and the next completes it.
    let failing = format!("rsync() {{ false; }}; export -f rsync; bash {} /ssi {target}", script.display());
    cluster.ok(2, "echo late > /ssi/late");
    assert_eq!(cluster.sh(1, &format!("bash -c '{failing}'")).code, 1);
    for _ in 0..2 {
        cluster.ok(1, &format!("bash {} /ssi {target}", script.display()));
        assert_eq!(describe(&format!("{target}/files")), describe("/ssi"));
    }
    assert_eq!(cluster.ok(1, &format!("ls /ssi/.snapshots | wc -l; cat {target}/changed")), "1");
    let before = describe("/ssi");
    cluster.ok(2, "rm -r /ssi/*");
    cluster.ok(
        1,
        &example("rsync -aHAXS --numeric-ids /backup")
            .replace("/backup/ssi", &target)
            .replace("/mnt/ssi", "/ssi"),
    );
    assert_eq!(describe("/ssi"), before);
}

#[test]
fn the_changed_paths_are_exact_and_fit_tar() {
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "cd /ssi; mkdir d same dated; seq 99999 | tee d/written d/gone same/f > d/read; \
        ssi fs snapshot create . mon",
    );
    cluster.ok(
        2,
        "cd /ssi; echo 1<> d/written; rm d/gone; cat d/read; echo > ./-C; : > d/brief; rm d/brief; \
        touch -d 2021-01-01 dated; ssi fs snapshot create . tue; : > $'d/two\\nlines'",
    );
    assert_eq!(
        cluster.ok(1, "ssi fs changed /ssi --since mon --to tue"),
        "./-C\n./d/gone\n./d/written\n./dated"
    );
    let archive = example("ssi fs changed");
    assert_eq!(
        cluster.ok(1, &format!("cd /dev/shm; {archive} tar tf tue.tar; tr '\\0' . < tue.removed")),
        "./-C\n./d/written\n./dated/\n./d/gone."
    );
    assert_fails(&cluster, 1, "ssi fs changed /ssi --since tue", "pass -0");
    assert_eq!(cluster.ok(1, "ssi fs changed /ssi --since tue -0"), "./d/two\nlines\0");
    assert_fails(&cluster, 1, "ssi fs changed /ssi --since tue --to mon", "swap");
    assert_fails(&cluster, 1, "ssi fs changed /ssi --since wed", "no snapshot");
}

#[test]
fn changes_in_other_quota_directories_are_left_out() {
    let cluster = cluster!(1);
    let quota = "ssi fs quota set --dir";
    let steps = format!(
        "set -e; cd /ssi; mkdir home; {quota} home; ssi fs snapshot create home mon; \
        mkdir linked; echo > linked/f; ln linked/f linked/g; {quota} linked; rm linked/f; \
        mkdir -p outer/inner; echo > outer/inner/f; {quota} outer; {quota} outer/inner; \
        ssi fs snapshot create outer s; ssi fs quota remove --dir outer/inner; echo > outer/inner/g; \
        echo > home/f; ssi fs snapshot create home tue"
    );
    cluster.ok(1, &steps);
    for to in ["--to tue", ""] {
        assert_eq!(cluster.ok(1, &format!("ssi fs changed /ssi/home --since mon {to}")), "./f");
    }
}

#[test]
fn a_cluster_that_has_lost_all_metadata_is_restored_from_a_dump() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3);
    let (dump, ssi) = (cluster.dir.join("dump").display().to_string(), quoted(ssi_binary()));
    let overwrite = "echo X | dd bs=1 seek=500000 conv=notrunc";
    let fill = format!(
        "for f in kept written removed; do seq 200000 > $f; done; ssi fs snapshot create . s; {overwrite} of=kept"
    );
    cluster
        .ok(1, &format!("set -e; ssi fs status --wait; mkdir /ssi/t; cd /ssi/t; {POPULATE}; cd ..; {fill}"));
    let describe = format!("cd /ssi/t && {DESCRIBE}; md5sum ../kept ../.snapshots/s/kept");
    let before = cluster.ok(2, &describe);
    super::stores::await_confirmations(&cluster);
    cluster.ok(2, &format!("ssi fs dump {dump}"));
    // The copies move, too.
    cluster.ok(
        3,
        &format!(
            "cd /ssi; {overwrite} of=written; rm removed; seq 300000 > later; ssi fs drain 3 && ssi fs sync"
        ),
    );

    let networks = halt(&cluster, &[1, 2, 3]);
    on_host(
        &cluster,
        "rm -rf node?/mdt; head -c -3 dump > short; { head -c 99 dump; printf rot; tail -c +103 dump; } > rotten",
    );
    let restore = |file: &str| {
        cluster.inside_sh(None, &format!("cd {}; {ssi} fs restore --dir node2 {file}", cluster.dir.display()))
    };
    for (file, why) in [("short", "cut short"), ("rotten", "use another dump"), ("node1/node.toml", "dump")] {
        let refused = restore(file);
        assert!(refused.code == 1 && refused.err.contains(why), "{refused:?}");
    }
    let restored = restore("dump");
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(restore("dump").code, 1);
    networks.iter().for_each(|network| cluster.start_node(network));
    wait_until("the files are served", 2 * PATIENCE, || {
        (1..=3).all(|node| cluster.sh(node, "timeout 5 ls /ssi/t").code == 0)
    });
    wait_until("the status names the remedy", PATIENCE, || {
        cluster.sh(1, "ssi fs status").out.contains("`ssi fs replace 1 3`")
    });
    let replaced = cluster.sh(1, "ssi fs replace 1 3");
    assert!(replaced.out.contains("the metadata has its copies"), "{replaced:?}");
    assert_eq!(cluster.ok(3, &describe), before);
    let checked = cluster.sh(1, "ssi fs check");
    assert!(
        checked.code == 1 && checked.out.contains("/ssi/written") && !checked.out.contains("/ssi/kept"),
        "{checked:?}"
    );
    assert_fails(&cluster, 1, "cat /ssi/.snapshots/s/written", "Input/output error");
    assert_ne!(on_host(&cluster, "find node?/ost/orphans -type f 2> /dev/null || true").trim(), "");
    cluster.ok(
        1,
        "set -e; cd /ssi; test ! -e later; ssi fs snapshot remove . s; rm written removed; \
        seq 400000 > new; ssi fs status --wait; seq 400000 | onnode 2 cmp - new",
    );
}
