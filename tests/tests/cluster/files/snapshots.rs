//! Snapshots: one instant of all nodes, which never changes, costs only what has changed, and keeps its permissions.

use super::python::Python;
use super::stores::{on_host, reboot};
use super::{
    DESCRIBE, PATIENCE, POPULATE, StopOnDrop, as_user, assert_fails, is_root, leader, restart_daemon,
};
use crate::services::programs::{libraries, postgres_bin};
use ssi_tests::{Cluster, cluster, scaled, wait_until};

fn snapshots(cluster: &Cluster) -> Vec<serde_json::Value> {
    let listed: serde_json::Value =
        serde_json::from_str(&cluster.ok(1, "ssi fs snapshot list --json")).unwrap();
    listed["snapshots"].as_array().unwrap().clone()
}

fn stored_kib(cluster: &Cluster) -> u64 {
    on_host(
        cluster,
        "find node*/ost*/objects -type f -printf '%k\\n' | awk '{ sum += $1 } END { print sum + 0 }'",
    )
    .trim()
    .parse()
    .unwrap()
}

#[test]
fn a_snapshot_keeps_its_tree_through_all_changes_and_frees_its_space() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3);
    cluster.ok(
        1,
        &format!("set -e; ssi fs status --wait; cd /ssi; {POPULATE}; seq 900000 > cut; seq 500000 > holes"),
    );
    let describe = |node, path: &str| cluster.ok(node, &format!("cd /ssi/{path} && {DESCRIBE}"));
    let changes = [
        "echo X | dd of=a/twin bs=1 seek=1500000 conv=notrunc; echo more >> a/small; truncate -s 1000000 cut; \
            mv a/b/c .; chmod 600 a/twin; : > new",
        "seq 9 700000 > cut; fallocate -p -o 300000 -l 1M holes; echo Y 1<> a/twin; mv a/small new; seq 9 >> c/sparse",
        "rm -r ./*",
    ];
    let mut states = Vec::new();
    for (node, change) in (1..).zip(changes) {
        states.push(describe(node, ""));
        cluster.ok(node % 3 + 1, &format!("ssi fs snapshot create /ssi s{node}"));
        cluster.ok(node, &format!("set -e; cd /ssi; {change}"));
    }
    assert_eq!(cluster.ok(2, "cd /ssi; ls -A; ls .snapshots | xargs"), "s1 s2 s3");
    assert_fails(&cluster, 1, "ssi fs snapshot create /ssi s1", "already");
    cluster.ok(1, "cd /ssi; mkdir d; ! mv -T d .snapshots && rmdir d");
    for change in [
        "echo >> cut",
        "touch new",
        "rm cut",
        "mkdir d",
        "chmod 777 cut",
        "mv cut other",
        "truncate -s 0 cut",
        "mkdir ../d",
        "ln -s a b",
    ] {
        assert_fails(&cluster, 1, &format!("cd /ssi/.snapshots/s1; {change}"), "Read-only file system");
    }
    restart_daemon(&cluster, leader(&cluster, 1), "ssid-data");
    // Each node reads each snapshot for the first time.
    let mut left = vec![1, 2, 3];
    for (node, removed) in [(1, 2), (2, 1), (3, 3)] {
        for number in &left {
            assert_eq!(
                describe(node, &format!(".snapshots/s{number}")),
                states[number - 1],
                "s{number} of {left:?}"
            );
        }
        if let [last] = &snapshots(&cluster)[..] {
            assert!((9_000_000..17_000_000).contains(&last["frees_bytes"].as_u64().unwrap()), "{last}");
        }
        cluster.ok(node, &format!("ssi fs snapshot remove /ssi s{removed}"));
        left.retain(|number| *number != removed);
    }
    assert_fails(&cluster, 1, "ls /ssi/.snapshots", "No such file");
    wait_until("all data is freed", PATIENCE, || stored_kib(&cluster) == 0);
}

#[test]
fn a_snapshot_has_what_programs_have_not_yet_flushed() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/.snapshots; echo real > /ssi/.snapshots/f; head -c 1M /dev/zero > /ssi/mapped");
    let (mut writer, mut mapper) = (Python::on(&cluster, 2, "buffered"), Python::on(&cluster, 2, "mapped"));
    mapper.eval("len(m := mmap.mmap(f, 1 << 20))");
    for letter in ["A", "B"] {
        writer.eval(&format!("os.pwrite(f, b'{letter}' * 200000, 0)"));
        mapper.ok(&format!("m.__setitem__(slice(500000, 500001), b'{letter}')"));
        cluster.ok(1, &format!("ssi fs snapshot create /ssi {letter}"));
    }
    writer.eval("os.pwrite(f, b'C' * 300000, 0)");
    let read = "cd /ssi/.ssi-snapshots; for s in A B; do wc -c < $s/buffered; \
        cat $s/buffered $s/mapped | tr -d '\\0' | cut -c 199999-; done | xargs";
    assert_eq!(cluster.ok(1, read), "200000 AAA 200000 BBB");
    assert_eq!(cluster.ok(2, "cd /ssi; ls .snapshots; cat .ssi-snapshots/A/.snapshots/f"), "f\nreal");
}

/// Writes ever higher numbers to three files in turn, whose order is thus a chain of causes across the nodes. Each node
/// also counts by itself, in files that it keeps open and in a name.
const WRITER: &str = r#"
import os, sys, time
k = int(sys.argv[1]); os.chdir("/ssi/w")
own = [os.open(f"own{k}{part}", os.O_RDWR | os.O_CREAT) for part in "ab"]
before, mine = os.open(f"ring{(k + 1) % 3 + 1}", os.O_RDONLY), os.open(f"ring{k}", os.O_RDWR)
os.mkdir(f"name{k}-0"); count = last = 0
while not os.path.exists("stop"):
    count += 1
    os.pwrite(own[0], b"%16d" % count, 1 << 20); os.write(own[1], b"x" * 1000)
    os.rename(f"name{k}-{count - 1}", f"name{k}-{count}")
    seen = int(os.pread(before, 16, 1 << 20)) + (k == 1)
    if seen > last: os.pwrite(mine, b"%16d" % seen, 1 << 20); last = seen
    time.sleep(0.001)
"#;
const CHECKER: &str = r#"
import glob, os
number = lambda name: int(open(name, "rb").read()[1 << 20:] or 0)
ring = [number(f"ring{k}") for k in (1, 2, 3)]
assert ring[0] >= ring[1] >= ring[2] >= ring[0] - 1, ring
for k in 1, 2, 3:
    [name] = glob.glob(f"name{k}-*")
    own = [number(f"own{k}a") * 1000, os.path.getsize(f"own{k}b"), int(name[6:]) * 1000]
    assert own[0] >= own[1] >= own[2] >= own[0] - 1000 and open(f"own{k}b").read() == "x" * own[1], own
print(ring[0])
"#;

#[test]
fn snapshots_under_writers_on_three_nodes_each_show_one_instant() {
    let cluster = cluster!(3);
    cluster.ok(
        1,
        "ssi fs status --wait; mkdir /ssi/w; cd /ssi/w; for k in 1 2 3; do truncate -s 1M ring$k; \
        printf %16d 0 >> ring$k; done",
    );
    let (count, mut floors) = (scaled(3, 20), vec![0]);
    let ring = || cluster.ok(1, "tail -c 16 /ssi/w/ring3").trim().parse::<u64>().unwrap();
    std::thread::scope(|scope| {
        let (cluster, _stop) = (&cluster, StopOnDrop(&cluster, 1, "/ssi/w"));
        for node in 1..=3 {
            scope.spawn(move || {
                assert!(
                    cluster
                        .command(node, &["python3", "-c", WRITER, &node.to_string()])
                        .status()
                        .unwrap()
                        .success()
                )
            });
        }
        for number in 1..=count {
            wait_until("the writers go on", PATIENCE, || ring() > floors[floors.len() - 1] + 2);
            floors.push(ring());
            cluster.ok(number % 3 + 1, &format!("ssi fs snapshot create /ssi {number}"));
        }
    });
    for number in 1..=count {
        let seen =
            cluster.ok(number % 3 + 1, &format!("cd /ssi/.snapshots/{number}/w && python3 -c '{CHECKER}'"));
        assert!(seen.parse::<u64>().unwrap() >= floors[number as usize], "{number}: {seen} {floors:?}");
    }
}

#[test]
fn an_owner_takes_snapshots_at_the_cost_of_its_quota_and_others_read_what_they_could() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(2);
    let (owner, other) = (
        |script: &str| as_user(4001, &format!("cd /ssi/p; {script}")),
        |script: &str| as_user(4002, &format!("cd /ssi/p; {script}")),
    );
    cluster.ok(1, "install -d -o 4001 /ssi/p");
    assert_fails(&cluster, 1, "ssi fs snapshot create /ssi/p s", "ssi fs quota set --dir");
    cluster.ok(1, "ssi fs quota set --dir /ssi/p --bytes 10M");
    cluster.ok(
        2,
        &owner(
            "yes a | head -c 6M > f; echo open > public; umask 77; echo secret > closed; mkdir d; \
        : > d/hidden",
        ),
    );
    assert_fails(&cluster, 2, &owner("ssi fs snapshot create . s"), "ssi fs snapshot allow");
    assert_fails(&cluster, 2, &owner("ssi fs snapshot allow ."), "only root");
    cluster.ok(1, "ssi fs snapshot allow /ssi/p");
    cluster.ok(2, &owner("ssi fs snapshot create . s; chmod 644 closed; echo x > d/hidden; : > d/later"));
    for command in ["create . t", "remove . s", "schedule . --every 1h"] {
        assert_fails(&cluster, 1, &other(&format!("ssi fs snapshot {command}")), "only root");
    }
    for command in ["cat .snapshots/s/closed", "ls .snapshots/s/d", "stat .snapshots/s/d/hidden"] {
        assert_fails(&cluster, 1, &other(command), "Permission denied");
    }
    assert_eq!(
        cluster.ok(1, &other("cat .snapshots/s/public; ssi fs changed . --since s")),
        "open\n./closed"
    );
    assert_ne!(cluster.sh(1, &other("ssi fs dump - > /dev/null")).code, 0);

    for removal in ["truncate -s 0 f", "fallocate -p -l 6M f"] {
        assert_fails(&cluster, 2, &owner(removal), "Disk quota exceeded");
        cluster.ok(1, "yes a | head -c 6M | cmp - /ssi/p/f");
    }
    let overwrite = owner("yes b | dd of=f bs=1M count=6 iflag=fullblock conv=notrunc,fsync");
    assert_fails(&cluster, 2, &overwrite, "Disk quota exceeded");
    assert_fails(
        &cluster,
        2,
        &owner("rm f; yes | dd of=g bs=1M count=6 iflag=fullblock conv=fsync"),
        "Disk quota exceeded",
    );
    cluster.ok(1, "yes a | head -c 6M | cmp - /ssi/p/.snapshots/s/f");
    assert_fails(&cluster, 1, "rm -r /ssi/p/*; rmdir /ssi/p", "busy");
    cluster.ok(2, &owner("ssi fs snapshot remove . s"));
    cluster.ok(2, &overwrite);
}

#[test]
fn an_overwrite_fails_when_the_stores_have_no_room_for_the_old_data() {
    let cluster = cluster!(2, "--ost-mib", "32");
    cluster.ok(
        1,
        "ssi fs status --wait && yes a | stdbuf -o1M head -c 20M > /ssi/f && ssi fs snapshot create /ssi s",
    );
    let overwrite = "yes b | dd of=/ssi/f bs=1M count=20 iflag=fullblock conv=notrunc,fsync";
    assert_fails(&cluster, 1, overwrite, "No space left");
    cluster.ok(2, "yes a | head -c 20M | cmp - /ssi/.snapshots/s/f && ssi fs snapshot remove /ssi s");
    cluster.ok(1, overwrite);
}

#[test]
fn old_data_loses_no_copy_when_one_store_fills_first() {
    let cluster = cluster!(2, "--ost-mib", "32");
    let fill = "set -e; ssi fs status --wait; cd /ssi; mkdir one; ssi fs setstripe -c 1 --copies 1 one; \
        yes a | stdbuf -o1M head -c 8M > one/f; yes a | stdbuf -o1M head -c 14M > f; sync f one/f; ssi fs snapshot create . s";
    cluster.ok(1, fill);
    let overwrite = "yes b | dd of=/ssi/f bs=1M count=14 iflag=fullblock conv=notrunc,fsync";
    assert_fails(&cluster, 1, overwrite, "No space left");
    cluster.ok(2, "yes a | head -c 14M | cmp - /ssi/.snapshots/s/f && ssi fs status --wait");
}

#[test]
#[ignore = "long"]
fn an_owner_cannot_use_up_the_snapshots() {
    let cluster = cluster!(1);
    cluster.ok(1, "mkdir /ssi/p && ssi fs quota set --dir /ssi/p && ssi fs snapshot allow /ssi/p");
    cluster.ok(1, "seq 1024 | xargs -n 1 ssi fs snapshot create /ssi/p");
    assert_fails(&cluster, 1, "ssi fs snapshot create /ssi/p more", "at most 1024");
    cluster.ok(1, "ssi fs snapshot create /ssi more");
}

#[test]
fn a_schedule_keeps_its_latest_snapshots_and_all_others() {
    let cluster = cluster!(1);
    cluster.ok(1, "ssi fs snapshot create /ssi mine && ssi fs snapshot schedule /ssi --every 1s --keep 2");
    let (names, mut seen) = (
        || Vec::from_iter(snapshots(&cluster).iter().map(|row| row["name"].to_string())),
        std::collections::BTreeSet::new(),
    );
    wait_until("four were taken", PATIENCE, || (seen.extend(names()), seen.len() > 4).1);
    cluster.ok(1, "ssi fs snapshot schedule /ssi --every 0");
    wait_until("two are left", PATIENCE, || names().len() == 3);
    assert!(
        names()[0] == "\"mine\"" && !names().contains(seen.first().unwrap()),
        "{:?} of {seen:?}",
        names()
    );
}

#[test]
#[ignore = "long"]
fn old_data_is_drained_rebuilt_and_scrubbed() {
    let cluster = cluster!(3);
    let fill = |first: &str| format!("for i in $(seq 20); do seq {first} 300000 1<> f$i; done");
    cluster.ok(
        1,
        &format!(
            "set -e; ssi fs status --wait; cd /ssi; {}; ssi fs snapshot create . s; {}; rm f1*; ssi fs sync",
            fill("$i"),
            fill("0")
        ),
    );
    cluster.ok(2, "ssi fs drain 3 && ssi fs drain --cancel 3");
    assert_eq!(on_host(&cluster, "find node3/ost/objects -type f | wc -l").trim(), "0");
    reboot(&cluster, &[1], "rm -r node1/ost");
    cluster.ok(2, "ssi fs replace 1 && ssi fs status --wait");
    on_host(
        &cluster,
        "for f in node2/ost/objects/*/*; do printf rot | dd of=$f bs=1 seek=100000 conv=notrunc status=none; done",
    );
    cluster.sh(3, "ssi fs check --repair");
    cluster.ok(3, "ssi fs check");
    super::stores::halt(&cluster, &[1]);
    cluster.ok(3, "for i in $(seq 20); do seq $i 300000 | cmp - /ssi/.snapshots/s/f$i || exit; done");
}

#[test]
#[ignore = "long"]
fn twenty_snapshots_under_pgbench_each_start_as_a_sound_database() {
    let Some(bin) = postgres_bin() else { return println!("skipped: needs root and PostgreSQL") };
    let cluster = cluster!(3);
    let run = format!("{} setpriv --reuid nobody --regid nogroup --clear-groups {bin}", libraries(&bin));
    let start = |data: &str| {
        format!(
            "{run}/pg_ctl start -w -D {data} -l /dev/shm/log -o '-k /dev/shm -h \"\" -c checkpoint_timeout=30 -c \
                max_wal_size=32 -c shared_buffers=1MB'"
        )
    };
    let (bench, query) =
        (format!("{run}/pgbench -h /dev/shm postgres"), format!("{run}/psql -h /dev/shm -At postgres -c"));
    cluster.ok(
        1,
        &format!(
            "cd /; ssi fs status --wait; install -d -o nobody -m 700 /ssi/pg && \
        {run}/initdb -k --no-sync -A trust -D /ssi/pg"
        ),
    );
    cluster.ok(1, &format!("cd /; {} && {bench} -i", start("/ssi/pg")));
    let committed = |node| {
        cluster
            .ok(node, &format!("cd /; {query} 'select count(*) from pgbench_history'"))
            .parse::<u64>()
            .unwrap()
    };
    let mut floors = vec![0];
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&cluster, 1, "/ssi");
        let load = format!("cd /; until [ -e /ssi/stop ]; do {bench} -n -c 4 -T 3 > /dev/null || exit; done");
        scope.spawn({
            let mut command = cluster.command(1, &["bash", "-c", &load]);
            move || assert!(command.status().unwrap().success())
        });
        for number in 1..=20 {
            wait_until("pgbench goes on", PATIENCE, || committed(1) > floors[number - 1] + 100);
            floors.push(committed(1));
            cluster.ok(2, &format!("ssi fs snapshot create /ssi {number}"));
        }
    });
    cluster.ok(1, &format!("cd /; {run}/pg_ctl stop -D /ssi/pg"));
    let sums =
        [("abalance", "accounts"), ("bbalance", "branches"), ("tbalance", "tellers"), ("delta", "history")];
    let sums =
        sums.map(|(column, table)| format!("select sum({column}) from pgbench_{table}")).join(" union ");
    for (number, floor) in floors.into_iter().enumerate().skip(1) {
        let copy = format!(
            "rm -rf /dev/shm/pg; cp -a /ssi/.snapshots/{number}/pg /dev/shm && rm /dev/shm/pg/postmaster.pid"
        );
        cluster.ok(
            3,
            &format!(
                "cd /; {copy} && {} && {run}/pg_amcheck -h /dev/shm --install-missing --heapallindexed \
            postgres",
                start("/dev/shm/pg")
            ),
        );
        assert!(
            cluster.ok(3, &format!("cd /; {query} '{sums}'")).lines().count() == 1 && committed(3) >= floor,
            "snapshot {number}"
        );
        cluster
            .ok(3, &format!("cd /; {run}/pg_ctl stop -D /dev/shm/pg && {run}/pg_checksums -D /dev/shm/pg"));
    }
}
