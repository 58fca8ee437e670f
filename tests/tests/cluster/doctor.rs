//! `ssi doctor`, and the same diagnoses when a node joins or starts.

use serde_json::Value;
use ssi_tests::{cluster, quoted, ssi_binary, wait_until};
use std::time::Duration;

#[test]
fn wrong_addresses_and_blocked_ports_are_named_with_their_remedy() {
    let cluster = cluster!(1, "--failure-timeout", "15s");
    let second = cluster.plug_in(2);
    let ssi = format!("{} --dir {}", quoted(ssi_binary()), cluster.node_dir(2).display());
    let on_second = |words: &str| cluster.inside_sh(Some(&second), &format!("{ssi} {words}"));
    let firewall = |rule: &str| cluster.inside_ok(Some(&second), &format!("ip rule {rule} blackhole"));
    let token: Value = serde_json::from_str(&cluster.ok(1, "ssi addnode --json")).unwrap();
    let join = format!("node join --name two --token {} --address", token["token"].as_str().unwrap());
    for (words, cause) in [
        ("cluster init --address 0.0.0.0", "0.0.0.0 is not the address of one machine"),
        (&format!("{join} 10.77.0.20"), "does not have the address 10.77.0.20"),
        ("node start", "first run `ssi cluster init`"),
    ] {
        let ran = on_second(words);
        assert!(ran.code == 1 && ran.err.contains(cause), "{words}: {ran:?}");
    }

    firewall("add ipproto udp");
    let blocked = "node1 (10.77.0.1) does not respond on UDP port 7100";
    let joined = on_second(&format!("{join} 10.77.0.2"));
    assert!(joined.code == 0 && joined.err.contains(blocked), "{joined:?}");
    cluster.start_node(&second);
    let log = || std::fs::read_to_string(cluster.node_dir(2).join("keeper.log")).unwrap_or_default();
    wait_until("the starting node names the port", Duration::from_secs(60), || log().contains(blocked));
    let ran = on_second("doctor");
    assert!(ran.code == 1 && ran.out.contains(blocked) && ran.out.contains("remedy: allow UDP"), "{ran:?}");

    firewall("del ipproto udp");
    cluster.wait_state(1, 2, "UP", Duration::from_secs(60));
    let mut findings = Vec::<Value>::new();
    wait_until("no check fails", Duration::from_secs(60), || {
        let ran = cluster.sh(2, "ssi doctor --json");
        findings = serde_json::from_str(&ran.out).unwrap_or_default();
        ran.code == 0
    });
    for check in ["namespaces", "fuse", "node", "address", "network", "clock"] {
        assert!(
            findings.iter().any(|found| found["check"] == check && found["status"] == "ok"),
            "{findings:?}"
        );
    }
    firewall("add ipproto tcp dport 7101");
    firewall("add ipproto tcp dport 7102");
    let out = on_second("doctor").out;
    assert!(out.contains("allow TCP port 7101") && out.contains("allow TCP port 7102"), "{out}");
}

#[test]
fn a_lost_replica_of_the_queue_is_named_on_other_nodes() {
    let cluster = cluster!(3);
    cluster.ok(1, "echo true | ssi pbs qsub -h");
    let noted = cluster.node_dir(3).join("queue.committed");
    wait_until("node 3 has a replica", Duration::from_secs(60), || {
        noted.metadata().is_ok_and(|file| file.len() > 0)
    });
    std::fs::remove_dir_all(noted.with_extension("")).unwrap();
    wait_until("the check fails", Duration::from_secs(60), || {
        let ran = cluster.sh(1, "ssi doctor");
        ran.code == 1 && ran.out.contains("queue on node 3 does not run") && ran.out.contains("is missing")
    });
}

#[test]
fn another_users_rights_are_not_taken_for_the_nodes() {
    let has_setpriv = std::process::Command::new("setpriv").arg("--version").output().is_ok();
    if !rustix::process::geteuid().is_root() || !has_setpriv {
        println!("skipped: another user is needed");
        return;
    }
    let cluster = cluster!(1);
    let checks = |prefix: &str| {
        let findings: Vec<Value> =
            serde_json::from_str(&cluster.sh(1, &format!("{prefix} ssi doctor --json")).out).unwrap();
        ["kernel", "rights", "namespaces", "fuse", "cgroups", "jobs", "memlock"]
            .map(|check| findings.iter().any(|found| found["check"] == check))
    };
    assert_eq!(checks(""), [true, false, true, true, true, true, true]);
    let as_nobody = checks("setpriv --reuid 65534 --regid 65534 --clear-groups");
    assert_eq!(as_nobody, [true, true, false, false, false, false, false]);
}

#[test]
fn the_doctor_and_a_batch_jobs_ranks_have_the_nodes_memlock_limit_and_not_the_shells() {
    let cluster = cluster!(1);
    let shown = |prefix: &str| cluster.ok(1, &format!("{prefix} ssi doctor | grep ' memlock '"));
    assert_eq!(shown("ulimit -l 16;"), shown(""));
    let job = "ulimit -l 16; cd /ssi; echo \"ulimit -l; ssirun sh -c 'ulimit -l'\" |
        ssi pbs qsub -W block=true -o out > /dev/null; cat out";
    assert_eq!(cluster.ok(1, job), cluster.ok(1, "ulimit -Hl; ulimit -Hl"));
}

#[test]
fn a_report_covers_nodes_paths_and_files_and_leaves_nothing_behind() {
    let cluster = cluster!(2, "--no-shm", "--failure-timeout", "15s");
    cluster.ok(1, "ssi fs status --wait; mkdir \"/ssi/it's here\"");
    let command =
        "TOKEN=hush-hush ssi doctor --report /ssi/report --size-mib 3 --work-dir \"/ssi/it's here\"";
    let printed = cluster.ok(1, command);
    assert!(printed.contains("2 paths over tcp") && printed.contains("every node's increments"), "{printed}");
    assert_eq!(cluster.ok(2, "ls -A \"/ssi/it's here\""), "");
    let again = cluster.sh(1, command);
    assert!(again.code == 1 && again.err.contains("/ssi/report: File exists"), "{again:?}");

    let text = cluster.ok(2, "cat /ssi/report");
    let key = std::fs::read_to_string(cluster.node_dir(1).join("key")).unwrap();
    assert!(!text.contains(key.trim()) && !text.contains("hush-hush"));
    let report: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(report["passed"], true);
    for node in ["node1", "node2"] {
        assert_eq!(report["nodes"][node][0]["check"], "kernel");
        assert!(report["filesystem"]["steps"][1]["nodes"][node]["bytes_per_s"].as_u64() > Some(0), "{text}");
        assert_eq!(report["filesystem"]["rdma_after"][node]["work_requests"], 0);
    }
}

#[test]
fn a_report_on_another_filesystem_fails() {
    let cluster = cluster!(1);
    let ran = cluster.sh(1, "ssi doctor --report /ssi/report --work-dir /dev/shm");
    assert!(ran.code == 1 && ran.out.contains("not in the cluster's filesystem"), "{ran:?}");
    let report: Value = serde_json::from_str(&cluster.ok(1, "cat /ssi/report")).unwrap();
    assert!(report["passed"] == false && report["filesystem"].is_null(), "{report}");
}
