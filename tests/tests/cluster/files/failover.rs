//! Losing nodes and disks: programs on the other nodes see no error, and the copies are rebuilt.

use super::stores::{await_up, halt, on_host};
use super::{PATIENCE, leader};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, is_long, scaled, ssi_binary, wait_until};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Part of the warning of a drain that leaves only the leader able to serve the metadata.
const NO_SUCCESSOR: &str = "no node can take over the metadata";

const WORKLOADS: &str = include_str!("failover.py");

/// Runs an MPI-IO job, a build and a database on two nodes. `faults` gets a function that waits until all three have made
/// progress.
fn under_load(cluster: &Cluster, [one, other]: [u32; 2], faults: impl FnOnce(&dyn Fn())) {
    let dir = cluster.ok(one, "mktemp -d -p /ssi");
    let program = cluster.dir.join("failover.py");
    std::fs::write(&program, WORKLOADS).unwrap();
    let launcher = format!("ssirun -H {one},{other} --mca mpi_yield_when_idle 1");
    let workloads = [(one, "", "database"), (other, "", "build"), (one, &*launcher, "mpi_io")];
    let rounds = [0; 3].map(AtomicUsize::new);
    std::thread::scope(|scope| {
        let start = |((node, launcher, name), rounds): ((u32, &str, &'static str), _)| {
            let script = format!("exec {launcher} /usr/bin/python3 {} {name} {dir}", program.display());
            let mut child =
                cluster.command(node, &["sh", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
            scope.spawn(move || {
                BufReader::new(child.stdout.take().unwrap())
                    .lines()
                    .for_each(|_| _ = AtomicUsize::fetch_add(rounds, 1, Relaxed));
                assert!(child.wait().unwrap().success(), "the workload {name} failed");
            })
        };
        let running: Vec<_> = workloads.into_iter().zip(&rounds).map(start).collect();
        let _stop = super::StopOnDrop(cluster, one, &dir);
        let progress = || {
            let goals = rounds.each_ref().map(|rounds| rounds.load(Relaxed) + 3);
            wait_until("all workloads go on", 2 * PATIENCE, || {
                assert!(!running.iter().any(|workload| workload.is_finished()), "a workload has ended");
                rounds.iter().zip(goals).all(|(rounds, goal)| rounds.load(Relaxed) >= goal)
            });
        };
        progress();
        faults(&progress);
    });
}

/// Loses each node and its disk in turn; without `SSI_TEST_LONG`, only the metadata leader.
#[test]
fn programs_on_other_nodes_survive_the_loss_of_a_node_and_its_disk() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=4s");
    let sums = "cd /ssi; sha256sum large small";
    let before = cluster.ok(2, &format!("ssi fs status --wait >&2; cd /ssi; seq 500000 > large; echo small > small; sync large small; {sums}"));
    let first = leader(&cluster, 2);
    for victim in (0..scaled(1, 3)).map(|turn| (first + turn - 1) % 3 + 1) {
        let others = [victim % 3 + 1, (victim + 1) % 3 + 1];
        under_load(&cluster, others, |progress| {
            let networks = halt(&cluster, &[victim]);
            cluster.wait_state(others[0], victim, "DOWN", PATIENCE);
            progress();
            assert_eq!(cluster.ok(others[1], sums), before);
            let status = cluster.sh(others[0], "ssi fs status");
            assert!(status.code == 1 && status.out.contains(" 0 are unavailable"), "{status:?}");

            on_host(&cluster, &format!("rm -r node{victim}/ost node{victim}/mdt"));
            cluster.start_node(&networks[0]);
            cluster.wait_state(others[0], victim, "UP", PATIENCE);
            cluster.ok(others[0], &format!("ssi fs replace {victim}"));
        });
        assert_eq!(cluster.ok(victim, sums), before);
        assert!(cluster.ok(victim, "ssi fs check").ends_with("0 damaged, 0 repaired"));
    }
}

#[test]
fn damaged_copies_are_named_and_repaired() {
    let cluster = cluster!(2);
    cluster.ok(1, "cd /ssi; ssi fs status --wait; ssi fs setstripe -c 1 -i 1 .; for f in read flipped gone both; do seq 50000 > $f; done; ssi fs sync");
    let object = |node: u32, name: &str| {
        cluster.ok(1, &format!("printf 'node{node}/ost/objects/*/%016x.0' $(stat -c %i /ssi/{name})"))
    };
    let flip = |node, name| {
        format!(
            "f=$(echo {}); touch -r $f time; printf X | dd of=$f bs=1 seek=9000 conv=notrunc; touch -r time $f; ",
            object(node, name)
        )
    };
    let damage = [flip(1, "read"), flip(2, "flipped"), flip(1, "both"), flip(2, "both")].concat();
    let (time, gone) = (cluster.ok(1, "stat -c %y /ssi/*"), object(2, "gone"));
    // Wait until the objects are recorded as being on disk, since only then are their checksums trusted.
    wait_until("the objects are confirmed", PATIENCE, || {
        on_host(&cluster, "for f in node?/ost/checksums/*/*; do od -An -tu8 -N8 $f; done | sort -u | xargs")
            == "288894\n"
    });
    // A running server that saw the new mtime of a damaged file would take the damage for a write.
    let servers = [1, 2].map(|node| cluster.process(node, "ssid-data")).concat();
    signal(&servers, Signal::STOP);
    on_host(&cluster, &format!("{damage} rm {gone}"));
    signal(&servers, Signal::CONT);

    cluster.ok(1, "seq 50000 | cmp - /ssi/read");
    let problems = |flags: &str| {
        let ran = cluster.sh(2, &format!("ssi fs check --json {flags}"));
        let report: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
        let name = |problem: &serde_json::Value| {
            format!("{} {}", problem["path"].as_str().unwrap(), problem["repaired"])
        };
        let names: std::collections::BTreeSet<String> =
            report["problems"].as_array().unwrap().iter().map(name).collect();
        assert_eq!(ran.code, 1);
        // The server itself may be the first to find the missing copy, and to rebuild it.
        Vec::from_iter(names.into_iter().filter(|name| !name.contains("gone"))).join(", ")
    };
    assert_eq!(problems(""), "/ssi/both false, /ssi/flipped false");
    assert_eq!(problems("--repair"), "/ssi/both false, /ssi/flipped true");
    assert!(cluster.sh(2, "cat /ssi/both").err.contains("Input/output error"));
    assert_eq!(cluster.ok(2, "stat -c %y /ssi/*"), time);
    cluster.ok(2, "rm /ssi/both; ssi fs status --wait; ssi fs check");
    on_host(&cluster, &format!("seq 50000 | cmp - {gone}"));
}

#[test]
fn files_are_restriped_and_the_first_node_is_drained_while_one_is_open() {
    let cluster = cluster!(4);
    let fill = "cd /ssi; ssi fs status --wait; mkdir d; cd d; seq 400000 > large; echo small > small; truncate -s 1T sparse; \
        echo end >> sparse; echo x > linked; ln linked link; chmod 640 large; touch -d 2001-02-03 large; \
        python3 -c 'import os; os.setxattr(\"large\", \"user.a\", b\"b\")'";
    let look = "cd /ssi/d; stat -c '%n %s %a %y' *; md5sum large small; tail -c 5 sparse; python3 -c 'import os; print(os.getxattr(\"large\", \"user.a\"))'";
    cluster.ok(2, fill);
    let before = cluster.ok(3, look);
    let restriped = cluster.sh(2, "ssi fs migrate -c 2 -S 64K --copies 3 /ssi/d");
    assert!(restriped.code == 1 && restriped.out.ends_with("3 files migrated, 2 skipped\n"), "{restriped:?}");
    let layout: serde_json::Value =
        serde_json::from_str(&cluster.ok(3, "ssi fs getstripe --json /ssi/d/large")).unwrap();
    let copies: Vec<usize> = layout[0]["current_copies"]
        .as_array()
        .unwrap()
        .iter()
        .map(|nodes| nodes.as_array().unwrap().len())
        .collect();
    assert_eq!((layout[0]["stripe_size"].as_u64(), copies), (Some(65_536), vec![3, 3]));
    assert_eq!(cluster.ok(4, look), before);

    cluster.ok(2, "ssi fs setstripe -c 1 -i 1 --copies 1 /ssi/log");
    let writer = "exec 3>> /ssi/log; n=0; until test -e /ssi/stop; do echo $((++n)) >&3; sleep 0.02; done; seq $n | cmp - /ssi/log";
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.ok(3, writer));
        let _stop = super::StopOnDrop(&cluster, 2, "/ssi");
        wait_until("it writes", PATIENCE, || cluster.sh(2, "test -s /ssi/log").code == 0);
        assert!(cluster.sh(2, "ssi rmnode --force 1").err.contains("only copy of data of 1 file"));
        assert!(!cluster.ok(2, "ssi fs drain 1 2>&1").contains(NO_SUCCESSOR));
        assert_eq!(on_host(&cluster, "find node1/ost/objects -type f"), "");
        cluster.ok(2, "ssi rmnode --force 1; ssi fs status --wait");
    });
    assert_eq!(cluster.ok(4, look), before);
    if super::is_root() {
        let user = "setpriv --reuid 1000 --regid 1000 --clear-groups ssi fs";
        let refused = [
            "drain 2",
            "check",
            "config --copies 1",
            "setstripe --copies 1 /ssi/log",
            "migrate --copies 1 /ssi/log",
        ];
        assert_eq!(refused.map(|line| cluster.sh(2, &format!("{user} {line}")).code), [1; 5]);
        cluster.ok(2, &format!("{user} status"));
    }
}

#[test]
fn a_cluster_is_recovered_from_one_node_and_at_new_addresses() {
    let cluster = cluster!(3);
    cluster.ok(2, "cd /ssi; ssi fs status --wait; ssi fs config --copies 3; seq 500000 > large; echo small > small; ssi fs sync");
    cluster.ok(2, "cd /ssi; echo true | ssi pbs qsub -N waiting -a 209901010000");
    let job = cluster.ok(2, "cd /ssi; echo true | ssi pbs qsub -h -N last-job");
    wait_until("all hold the queue", PATIENCE, || {
        let holds = |node| {
            cluster.inside_sh(None, &format!("grep -rq last-job {}/queue", cluster.node_dir(node).display()))
        };
        (1..=3).all(|node| holds(node).code == 0)
    });
    // The latest metadata change is on at least two of the three replicas, and a replica that has heard of it has all earlier changes.
    let survivor = leader(&cluster, 2);
    let ssi =
        |node: u32| format!("{} --dir {}", ssi_tests::quoted(ssi_binary()), cluster.node_dir(node).display());
    let running = cluster.inside_sh(None, &format!("{} cluster recover", ssi(1)));
    assert!(running.err.contains("stop every node"), "{running:?}");
    let networks = halt(&cluster, &[1, 2, 3]);
    for (node, network) in (1..).zip(&networks) {
        let config = cluster.node_dir(node).join("node.toml").display().to_string();
        let moved = format!(
            "ip addr flush dev eth0; ip addr add 10.78.0.{node}/24 dev eth0; sed -i s/10.77.0/10.78.0/ {config}"
        );
        cluster.inside_ok(Some(network), &moved);
    }
    let recover = |node: u32, flags: &str| {
        let network = &networks[node as usize - 1];
        wait_until("the node is recovered", PATIENCE, || {
            cluster.inside_sh(Some(network), &format!("{} cluster recover {flags}", ssi(node))).code == 0
        });
        cluster.start_node(network);
    };
    let read = "cd /ssi; seq 500000 | cmp - large; cat small";
    recover(survivor, "--metadata");
    wait_until("it serves alone", PATIENCE, || cluster.sh(survivor, read).out == "small\n");
    cluster.ok(survivor, "seq 9 > /ssi/new");
    assert_eq!(cluster.ok(survivor, &format!("ssi pbs qstat {job} | grep -c ' H '")), "1");
    assert_eq!(cluster.ok(survivor, "ssi jobs | grep -c 'held by the operator'"), "1");
    assert_eq!(cluster.ok(survivor, "cd /ssi; echo true | ssi pbs qsub -h | cut -d. -f1"), "1000003");
    // The other nodes were not really lost. Restarting them shows that their old logs do no harm.
    (1..=3)
        .filter(|node| *node != survivor)
        .for_each(|node| recover(node, &format!("--from 10.78.0.{survivor}:7100")));
    await_up(&cluster);
    let other = survivor % 3 + 1;
    cluster.ok(other, &format!("ssi fs status --wait; ssi pbs qdel {job}"));
    if is_long() {
        wait_until("all vote", PATIENCE, || cluster.ok(other, "ssi nodes | grep -c voter") == "3");
        halt(&cluster, &[survivor]);
    }
    assert_eq!(cluster.ok(other, &format!("{read}; wc -l < new")), "small\n9");
}

#[test]
fn a_node_that_has_not_followed_a_recovery_is_refused_until_it_has() {
    let cluster = cluster!(2);
    let ssi =
        |node: u32| format!("{} --dir {}", ssi_tests::quoted(ssi_binary()), cluster.node_dir(node).display());
    let recover = |network, node: u32, flags: &str| {
        wait_until("the node is recovered", PATIENCE, || {
            cluster.inside_sh(Some(network), &format!("{} cluster recover {flags}", ssi(node))).code == 0
        });
    };
    let networks = halt(&cluster, &[1, 2]);
    recover(&networks[0], 1, "");
    cluster.start_node(&networks[0]);
    wait_until("node 1 goes on alone", PATIENCE, || {
        cluster.sh(1, "ssi nodes").out.contains("the only voter")
    });
    let incarnation = cluster.life(1, 2);
    cluster.start_node(&networks[1]);
    let refusal = format!(
        "test $(grep -c 'recover --from 10.77.0.1:7100' {}/ssid.log) -ge 8",
        cluster.node_dir(2).display()
    );
    wait_until("node 2 has named the remedy at several starts", PATIENCE, || {
        cluster.inside_sh(None, &refusal).code == 0
    });
    assert_eq!(cluster.life(1, 2), incarnation, "node 2 was never admitted");

    let network = halt(&cluster, &[2]).remove(0);
    recover(&network, 2, "--from 10.77.0.1:7100");
    cluster.start_node(&network);
    wait_until("both are up", 2 * PATIENCE, || cluster.sh(2, "ssi nodes | grep -cw UP").out == "2\n");
}

#[test]
fn a_recovery_that_is_known_to_lose_nothing_holds_no_job() {
    let cluster = cluster!(2);
    let submit = "cd /; echo true | ssi pbs qsub -a 209901010000 | cut -d. -f1";
    assert_eq!(cluster.ok(1, submit), "1");
    let network = halt(&cluster, &[1, 2]).remove(0);
    let recover = format!(
        "{} --dir {} cluster recover",
        ssi_tests::quoted(ssi_binary()),
        cluster.node_dir(1).display()
    );
    let check = || cluster.inside_sh(Some(&network), &format!("{recover} --check")).out;
    wait_until("the replica is shown", PATIENCE, || check().contains("queue ends at term"));
    assert_eq!(check(), check(), "a check changes nothing");
    cluster.inside_ok(Some(&network), &format!("{recover} --no-hold"));
    cluster.start_node(&network);
    wait_until("the job waits as before", PATIENCE, || {
        cluster.sh(1, "ssi jobs").out.contains("waiting until")
    });
    assert_eq!(cluster.ok(1, submit), "2");
}

#[test]
fn a_drain_warns_if_it_leaves_the_metadata_without_a_successor() {
    let cluster = cluster!(3);
    assert!(cluster.ok(1, "ssi fs status --wait; ssi fs drain 2 2>&1").contains(NO_SUCCESSOR));
}
