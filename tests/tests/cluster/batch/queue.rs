//! `ssi job submit`, with and without Maui.

use super::{show, submit, wait_for};
use crate::launch::{OTHER_USER, TIMEOUT, fails, file};
use ssi_tests::running::{wait_count, wait_state};
use ssi_tests::wiki::Wikid;
use ssi_tests::{cluster, kill, wait_until};

#[test]
fn jobs_run_in_order_as_their_submitters() {
    let cluster = cluster!(3, "--cpus", "2");
    let is_root = rustix::process::geteuid().is_root();
    let user = if is_root { OTHER_USER } else { "" };
    let first = submit(&cluster, "-l nodes=2:ppn=2", "ssirun sleep 1220");
    let script = "#!/bin/bash\r\n#PBS -N sea -l nodes=2:ppn=2\r\n#PBS -V\r\nid; nice\r\nsleep 1221 &\r\n\
                  echo $PBS_JOBID $PBS_O_WORKDIR $TINT $(ssirun hostname | sort)\r\necho oops >&2; exit 3\r\n";
    let second = cluster.ok(
        3,
        &format!(
            "mkdir -m 777 /ssi/w; cd /ssi/w; TINT=red {user} ssi job submit {}",
            file(&cluster, "job", script)
        ),
    );
    let third = submit(&cluster, "-l walltime=1", "sleep 100");
    wait_count(&cluster, "sleep 1220", 4);
    assert_eq!(show(&cluster, &third)["state"], "queued", "it fits, but must not overtake");
    if is_root {
        for command in ["show", "kill"] {
            fails(&cluster, &format!("{user} ssi job {command} {first}"), 1, &["no job"]);
        }
        fails(&cluster, &format!("{user} cat /run/ssi/admin/spool/1/script"), 1, &["Permission denied"]);
        fails(&cluster, &format!("{user} ssi wikid --release"), 1, &["only root"]);
    }
    cluster.ok(3, &format!("ssi job kill {first}"));
    assert_eq!(wait_for(&cluster, &second, "completed")["exit_code"], 3);
    let id = cluster.ok(1, &format!("{user} id; nice"));
    // sed removes the supplementary group that marks the job's processes.
    assert_eq!(
        cluster.ok(1, "sed -E 's/,20[0-9]{8}//' /ssi/w/sea.o2 /ssi/w/sea.e2"),
        format!("{id}\n2.ssi /ssi/w red node1 node1 node2 node2\noops")
    );
    assert_eq!(show(&cluster, &first)["state"], "cancelled");
    assert_eq!(wait_for(&cluster, &third, "completed")["exit_code"], 124);
    assert_eq!(cluster.sh(1, "pgrep sleep").out, "");
    let unwritable = wait_for(&cluster, &submit(&cluster, "-o /missing/out", "true"), "completed");
    assert!(unwritable["message"].as_str().unwrap().contains("/missing/out"), "{unwritable}");
    fails(&cluster, "echo true | ssi job submit -l nodes=4 -", 1, &["can never run"]);
    fails(&cluster, "echo '#PBS -l ppn=x' | ssi job submit -", 1, &["line 1"]);
}

#[test]
fn the_queue_survives_failures_and_starts_no_job_twice() {
    let cluster = cluster!(3, "--cpus", "1");
    let networks = [1, 2, 3].map(|k| cluster.network(k));
    let script = "echo $PBS_JOBID >> $PBS_O_WORKDIR/starts; sleep 1222";
    let ids = [(); 5].map(|()| submit(&cluster, "", script));
    wait_count(&cluster, "sleep 1222", 3);
    cluster.process(2, "ssid").into_iter().for_each(kill);
    wait_for(&cluster, &ids[1], "running");
    cluster.kill_node(1);
    wait_for(&cluster, &ids[0], "failed");
    cluster.ok(3, &format!("ssi job kill {}", ids[1]));
    assert_eq!(wait_for(&cluster, &ids[1], "cancelled")["exit_code"], 143);
    let starts = || std::fs::read_to_string(cluster.dir.join("starts")).unwrap();
    wait_until("the fourth job starts", TIMEOUT, || starts().contains(&ids[3]));

    [2, 3].into_iter().for_each(|k| cluster.kill_node(k));
    networks.iter().for_each(|network| cluster.start_node(network));
    wait_until("the fifth job starts", TIMEOUT, || starts().contains(&ids[4]));
    wait_for(&cluster, &ids[2], "failed");
    wait_for(&cluster, &ids[3], "failed");
    assert_eq!(starts().lines().count(), 5, "{}", starts());
}

#[test]
fn maui_schedules_over_wiki() {
    let cluster = cluster!(3, "--cpus", "2");
    let wikid = Wikid::start(&cluster, &[]);
    let id = submit(
        &cluster,
        "-N 'a;b#c:d' -l procs=3,walltime=10:00",
        "onnode 1 tail -f /dev/null & ssirun sleep 1223",
    );
    let expect = |request: &str, parts: &[&str]| {
        let reply = wikid.call(&format!("CMD={request}"));
        assert!(parts.iter().all(|part| reply.contains(part)), "{request}: {reply}");
    };
    expect("GETJOBS ARG=0:ALL", &["SC=0 ARG=1#1:STATE=Idle;", "WCLIMIT=600;TASKS=3;", "=a%3Bb%23c%3Ad;"]);
    expect("STARTJOB ARG=1 TASKLIST=node3:node3:far", &["SC=-1", "far"]);
    expect("STARTJOB ARG=1 TASKLIST=node3:node3:node1", &["SC=0"]);
    expect("STARTJOB ARG=1 TASKLIST=node3:node3:node1", &["SC=-1", "is running"]);
    wait_count(&cluster, "sleep 1223", 3);
    wait_count(&cluster, "tail -f /dev/null", 1);
    assert_eq!(cluster.ok(1, "for p in $(pgrep -x sleep); do where_pid $p; done | xargs"), "1 3 3");
    expect(
        "GETNODES ARG=0:ALL",
        &["ARG=3#node1:STATE=Running;", "#node2:STATE=Idle;", "#node3:STATE=Busy;", "CPROC=2;"],
    );
    for (command, state) in [("SUSPENDJOB", "T"), ("RESUMEJOB", "S"), ("SUSPENDJOB", "T")] {
        expect(&format!("{command} ARG=1"), &["SC=0"]);
        wait_state(&cluster, "sleep 1223", state);
        wait_state(&cluster, "ssirun sleep 1223", state);
        wait_state(&cluster, "tail -f /dev/null", state);
    }
    expect("CANCELJOB ARG=1 TYPE=WALLCLOCK", &["SC=0"]);
    wait_for(&cluster, &id, "cancelled");
    wait_count(&cluster, "sleep 1223", 0);
    expect("GETJOBS ARG=0:1", &["STATE=Removed;", "TASKLIST=node3:node3:node1;"]);
    assert!(wikid.send("99999999\n").contains("exceeds the limit"));

    let with_key = Wikid::start(&cluster, &["--key", "42", "--user", "12345"]);
    let recorded = "CK=17eae2a6a0abe474 TS=1798196730 AUTH=root DT=CMD=GETNODES ARG=0:ALL";
    assert!(with_key.call(recorded).contains("DT=SC=0 ARG=3#"));
    assert!(with_key.call("CMD=GETNODES ARG=0:ALL").contains("DT=SC=-1"));
    if rustix::process::geteuid().is_root() {
        for (server, wanted) in [(&wikid, "permission denied"), (&with_key, "SC=0")] {
            let client = format!(
                "exec 3<>/dev/tcp/127.0.0.1/{}; cat >&3 <<< $'00000069\\n{recorded}'; cat <&3",
                server.address.port()
            );
            let mut command = std::process::Command::new("env");
            command.args(OTHER_USER.split(' ')).args(["bash", "-c", &client]);
            let ran = ssi_tests::run(command);
            assert!(ran.out.contains(wanted), "{ran:?}");
        }
    }
    let waiting = submit(&cluster, "", "true");
    cluster.ok(1, "ssi wikid --release");
    wait_for(&cluster, &waiting, "completed");
}
