//! The trash: removed files come back whole, to those who may have them, and never take the room of others.

use super::stores::reboot;
use super::{DESCRIBE, PATIENCE, POPULATE, as_user, assert_fails, is_root, leader, restart_daemon};
use ssi_tests::{Cluster, cluster, wait_until};

fn paths(cluster: &Cluster, command: &str) -> Vec<String> {
    let rows: Vec<serde_json::Value> = serde_json::from_str(&cluster.ok(2, command)).unwrap();
    rows.iter().map(|row| row["path"].as_str().unwrap().to_owned()).collect()
}

const LIST: &str = "ssi fs trash list --json";

#[test]
fn a_removed_tree_and_a_replaced_file_come_back_until_they_expire() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3);
    assert_fails(&cluster, 1, "cd /ssi; : > gone; rm gone; ssi fs trash restore gone", "the trash is off");
    cluster.ok(
        1,
        &format!(
            "set -e; ssi fs config --trash 1d; mkdir /ssi/t; ssi fs quota set --dir /ssi/t; cd /ssi/t; \
        {POPULATE}"
        ),
    );
    let (describe, usage) = (format!("cd /ssi/t; {DESCRIBE}"), "ssi fs du /ssi/t --json");
    let before = [cluster.ok(1, &describe), cluster.ok(1, usage)];
    cluster.ok(2, "rm -r /ssi/t/*");
    assert_eq!(serde_json::from_str::<serde_json::Value>(&cluster.ok(1, usage)).unwrap()[0]["bytes"], 0);
    assert_eq!(paths(&cluster, &format!("{LIST} /ssi/t/a/b/c")), ["/ssi/t/a/b/c/sparse", "/ssi/t/a/b/c"]);
    cluster.ok(
        3,
        "ssi fs trash restore /ssi/t/a/b/large && seq 400000 | cmp - /ssi/t/a/b/large && \
        ssi fs trash restore /ssi/t",
    );
    assert_eq!([cluster.ok(1, &describe), cluster.ok(1, usage)], before);
    assert_eq!(paths(&cluster, LIST), [""; 0]);

    assert_fails(
        &cluster,
        1,
        "cd /ssi; rm t/a/twin; ssi fs trash restore t/a/twin --to twin",
        "cross-device",
    );
    cluster.ok(1, "cd /ssi; for version in 1 2 3; do echo $version > new; mv new f; done");
    assert_fails(&cluster, 2, "ssi fs trash restore /ssi/f", "--to NEW-PATH");
    assert_fails(&cluster, 2, "ssi fs trash restore /ssi/f --to /ssi/.snapshots", "Read-only");
    let by_id = "ssi fs trash restore f --to first --id $(ssi fs trash list f | awk 'NR == 2 { print $1 }')";
    assert_eq!(
        cluster.ok(
            2,
            &format!(
                "cd /ssi; {{ {by_id}; ssi fs trash restore f --to second; }} >&2; cat first second f | xargs"
            )
        ),
        "1 2 3"
    );

    let into_newer = "cd /ssi; mkdir d; : > d/old; touch -d 2001-01-01 d; rm -r d; mkdir d; : > d/new; \
        ssi fs trash restore d >&2; ls d | xargs; find d -maxdepth 0 -newermt 2002-01-01";
    assert_eq!(cluster.ok(1, into_newer), "new old\nd");

    cluster.ok(1, "rm /ssi/f; ssi fs config --trash 1s");
    wait_until("the entry expires", PATIENCE, || paths(&cluster, LIST).is_empty());
    assert_fails(&cluster, 2, "ssi fs trash restore /ssi/f", "the trash has nothing there");
}

#[test]
fn a_user_sees_restores_and_discards_only_its_own_files() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    cluster.ok(
        1,
        "ssi fs config --trash 1d; cd /ssi; chmod 1777 .; mkdir closed; \
        install -o 4001 /dev/null closed/mine; rm closed/mine",
    );
    cluster.ok(
        1,
        &as_user(
            4001,
            "cd /ssi; mkdir -m 700 private; echo secret > private/f; echo own > g; rm -r private g",
        ),
    );
    assert_eq!(paths(&cluster, &as_user(4002, LIST)), [""; 0]);
    for restore in ["private", "private/f", "private/f --to stolen", "g --to stolen", "."] {
        assert_ne!(
            cluster.sh(2, &as_user(4002, &format!("cd /ssi; ssi fs trash restore {restore}"))).code,
            0,
            "{restore}"
        );
    }
    assert_ne!(cluster.sh(2, &as_user(4002, "ssi fs config --trash 0")).code, 0);
    assert_fails(&cluster, 2, &as_user(4001, "ssi fs trash restore /ssi/closed/mine"), "ask root");
    cluster.ok(1, "cd /ssi; install -d -o 4002 shared; install -o 4001 /dev/null shared/f; rm -r shared");
    // A directory that another user has made in its place does not get the files.
    cluster.ok(2, &as_user(4002, "ssi fs trash empty; mkdir -m 777 /ssi/private"));
    for uid in [4001, 0] {
        cluster.sh(2, &as_user(uid, "ssi fs trash restore /ssi/private"));
    }
    assert_eq!(
        cluster.ok(2, &as_user(4002, "cd /ssi; find . -type f; rmdir private; ssi fs trash empty >&2")),
        ""
    );
    assert_eq!(
        cluster.ok(
            2,
            &as_user(
                4001,
                "cd /ssi; ssi fs trash restore private >&2; ssi fs trash restore g >&2; cat private/f g"
            )
        ),
        "secret\nown"
    );
    assert_eq!(cluster.ok(1, "ssi fs trash restore /ssi/shared >&2; ls /ssi/shared"), "f");
}

#[test]
fn a_restore_warns_of_files_that_were_removed_earlier() {
    let cluster = cluster!(1);
    cluster.ok(
        1,
        "set -e; ssi fs config --trash 1d; cd /ssi; mkdir d; touch d/data d/journal alone; rm d/journal alone; \
         sleep 1.1; rm -r d",
    );
    let times = cluster
        .ok(1, "ssi fs trash list /ssi/d | awk 'NR == 2 { first = $2 } END { print first, \"and\", $2 }'");
    let said = cluster.ok(1, "ssi fs trash restore /ssi/d 2>&1");
    assert!(said.contains(&format!("removed between {times}")), "{said}");
    assert_eq!(cluster.ok(1, "ssi fs trash restore /ssi/alone 2>&1"), "restored 1 files and directories");
}

#[test]
fn the_oldest_entries_give_way_to_writes() {
    let cluster = cluster!(2, "--ost-mib", "64");
    let fill = "for i in $(seq 8); do yes $i | stdbuf -o1M head -c 10M > f$i; sync f$i; rm f$i; done";
    cluster.ok(1, &format!("set -e; ssi fs status --wait; ssi fs config --trash 1d; cd /ssi; {fill}"));
    let left = paths(&cluster, LIST);
    assert!((1..7).contains(&left.len()), "{left:?}");
    assert_eq!(left, Vec::from_iter((9 - left.len()..9).map(|number| format!("/ssi/f{number}"))));
    cluster.ok(
        2,
        "cd /ssi; ssi fs trash restore f8 && yes 8 | head -c 10M | cmp - f8 && yes | stdbuf -o1M head -c 40M > large && \
        sync large",
    );
    assert_fails(
        &cluster,
        2,
        "yes | dd of=/ssi/more bs=1M count=40 iflag=fullblock conv=fsync",
        "No space left",
    );
    assert_eq!(paths(&cluster, LIST), [""; 0]);
}

#[test]
#[ignore = "long"]
fn ten_thousand_files_come_back_after_the_leader_and_a_disk_are_lost() {
    let cluster = cluster!(3, "--disks", "2");
    let create = "import os\nfor i in range(10000): os.makedirs(f\"{i % 100}\", exist_ok=True); \
        open(f\"{i % 100}/{i}\", \"wb\").write(os.urandom(i * 7 if i % 10 == 0 else i))";
    cluster.ok(
        1,
        &format!(
            "set -e; ssi fs status --wait; ssi fs config --trash 1d; mkdir /ssi/t; cd /ssi/t; \
        python3 -c '{create}'; sync -f ."
        ),
    );
    let describe = format!("cd /ssi/t; {DESCRIBE}");
    let before = cluster.ok(1, &describe);
    cluster.ok(2, "rm -r /ssi/t; sync -f /ssi");
    restart_daemon(&cluster, leader(&cluster, 1), "ssid-data");
    // Each file survives the second loss only if it was rebuilt in the trash after the first.
    for node in [3, 2] {
        reboot(&cluster, &[node], &format!("rm -r node{node}/ost1; mkdir node{node}/ost1"));
        cluster.ok(1, &format!("ssi fs replace {node}:1 && ssi fs status --wait"));
    }
    assert_eq!(cluster.ok(3, "ssi fs trash restore /ssi/t"), "restored 10101 files and directories");
    assert!(cluster.ok(2, &describe) == before);
}

#[test]
fn a_file_that_is_still_being_written_is_restored_only_within_the_quota() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    let set_up =
        "cd /ssi; ssi fs config --trash 1d; mkdir small; ssi fs quota set --dir /ssi/small --bytes 3M";
    cluster.ok(1, set_up);
    for (node, name) in [(1, "own"), (2, "other")] {
        let write = format!("cd /ssi; exec 3>{name}; head -c 4M /dev/urandom >&3; rm {name}");
        let restore = format!("onnode {node} ssi fs trash restore {name} --to small/{name} 3>&-");
        assert_fails(&cluster, 1, &format!("{write}; {restore}"), "quota");
    }
    assert_eq!(
        cluster.ok(1, "cd /ssi; ssi fs trash restore own >/dev/null; ls small; wc -c <own"),
        "4194304"
    );
}
