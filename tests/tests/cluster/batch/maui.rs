//! A job means the same under Maui as under the queue's own scheduler.

use super::{assert_contains, read, show, submit, wait_for};
use crate::launch::TIMEOUT;
use ssi_tests::wiki::Wikid;
use ssi_tests::{cluster, wait_until};
use std::time::{Duration, Instant};

#[test]
fn maui_is_offered_what_the_queue_accepts_and_users_see_why_jobs_wait() {
    let cluster = cluster!(2, "--cpus", "2");
    let reason = |id: &str| {
        let job = show(&cluster, id);
        ["reason", "message"].map(|key| job[key].as_str().unwrap_or("")).concat()
    };
    // One core with most of a node's memory, and three with little.
    let bytes = cluster.ok(1, "ssi nodes --json | grep -o 'memory_bytes[^,]*' | head -n 1 | tr -dc 0-9");
    let uneven = format!("-l select=1:mem={}+3:mem=1mb", bytes.parse::<u64>().unwrap() / 4 * 3);
    let early = submit(&cluster, &format!("-h {uneven}"), "true");
    let wikid = Wikid::start(&cluster, &[]);
    let poll = || wikid.call("CMD=GETJOBS ARG=0:ALL");
    cluster.ok(1, &format!("ssi job release {early}"));
    assert_contains(&reason(&early), &["qalter", "the same memory for each core"]);
    let refused = cluster.sh(1, &format!("ssi job submit {uneven} -- true"));
    assert!(refused.code == 1 && refused.err.contains("the same memory for each core"), "{refused:?}");

    let id = submit(&cluster, "-r y -l nodes=node2+1:ppn=2", "sleep 1000");
    submit(&cluster, "-J 1-2%1", "true");
    assert_contains(&reason(&id), &["Maui has not polled"]);
    assert_contains(
        &poll(),
        &["#1:STATE=Hold", "HOSTLIST=node2:node1:node1;", "#4:STATE=Idle", "#5:STATE=Hold"],
    );
    assert_eq!(
        [reason(&id), reason("'3[2]'")],
        ["waiting for Maui", "at the array's limit of running subjobs"]
    );
    assert_contains(&wikid.call("CMD=STARTJOB ARG=2 TASKLIST=node2:node2:node1"), &["SC=-1"]);
    assert_contains(&reason(&id), &["last start was refused", "do not match"]);
    assert_contains(&poll(), &["#2:STATE=Removed", "#2:STATE=Idle"]);
    assert!(!poll().contains("Removed"));

    assert_contains(&wikid.call("CMD=STARTJOB ARG=2 TASKLIST=node2:node1:node1"), &["SC=0"]);
    cluster.ok(
        1,
        "ssi node drain 1 --requeue; onall sh -c 'until ssi nodes | grep -qi drained; do sleep 0.05; done'",
    );
    assert_contains(&poll(), &["#2:STATE=Removed", "#2:STATE=Hold"]);
    assert_contains(&reason(&id), &["drained"]);

    submit(&cluster, "-J 1-100 -l walltime=600000:00:00", "true");
    let offered =
        poll().split('#').filter(|job| job.contains("=Idle;") && job.contains("WCLIMIT=31536000;")).count();
    assert_eq!(offered, 34, "one subjob fits beside job 4, one waits first, and 32 follow");
}

#[test]
fn the_queue_keeps_the_time_limit_and_does_not_count_a_suspension() {
    let cluster = cluster!(2, "--cpus", "2");
    let wikid = Wikid::start(&cluster, &[]);
    let call = |request: &str| assert_contains(&wikid.call(&format!("CMD={request}")), &["SC=0"]);
    let await_note = |file: &str| {
        let note = "job killed: the job exceeded its time limit of 15 s";
        wait_until("the job is killed", TIMEOUT, || read(&cluster, file).contains(note));
    };
    let spool = cluster.node_dir(1).join("run/spool/1");
    let id = submit(&cluster, "-l walltime=15 -j oe -o out", "sleep 1000");
    let started = Instant::now();
    call("STARTJOB ARG=1 TASKLIST=node1");
    wait_until("its runner has started", TIMEOUT, || spool.join("log").exists());
    call("SUSPENDJOB ARG=1");
    wait_until("it is suspended", TIMEOUT, || spool.join("suspended").exists());
    let suspended = Instant::now();

    let other = submit(&cluster, "-N overdue -e err -l walltime=15", "sleep 1000");
    call("STARTJOB ARG=2 TASKLIST=node1");
    await_note("err");
    assert_eq!(wait_for(&cluster, &other, "completed")["exit_code"], 124);
    // After a restart, Maui does not know of the suspension.
    call("CANCELJOB ARG=1 TYPE=WALLCLOCK");
    let suspension = suspended.elapsed();
    call("RESUMEJOB ARG=1");
    await_note("out");
    let ended = wait_for(&cluster, &id, "completed");
    assert!(started.elapsed() >= suspension + Duration::from_secs(15));
    assert_eq!((&ended["exit_code"], &ended["cause"]), (&124.into(), &"time-limit".into()));
    let usage = cluster.ok(1, "ssi usage --last 1000");
    assert_eq!(usage.lines().filter(|line| line.ends_with(" overdue")).count(), 1, "{usage}");
}
