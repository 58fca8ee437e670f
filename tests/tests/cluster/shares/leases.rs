//! For how long a client keeps its locks.

use super::{SERVICE, await_that, job_can_lock, job_locks, serve};

const FILE: &str = "install -m 666 /dev/null f";

#[test]
fn a_client_that_mounts_again_does_not_end_the_grace_period_of_another() {
    let Some((cluster, mut client)) = serve(FILE, 120) else { return };
    client.run("Session('idle').lock('f', 0); Session('busy').lock('f', 1)");
    cluster.ok(1, &format!("ssi service stop {SERVICE} && ssi service start {SERVICE}"));
    client.run("Session('busy').unmount(); busy = Session('busy', reclaims=True)");
    // It is a new client now, for this server and the next, so it cannot count in the place of the other.
    assert_eq!(client.ask("busy.lock('f', 1, reclaims=True)"), "NO_GRACE");
    assert_eq!(cluster.ok(1, "ls /ssi/.shares/*/reclaiming | grep -o 'idle\\|busy'"), "idle");
    assert_eq!(client.ask("busy.finish_reclaims(); busy.open('f', FOR_READING)"), "GRACE");
    assert!(!job_can_lock(&cluster, 0));
    client.run(
        "idle = Session('idle', reclaims=True); idle.lock('f', 0, reclaims=True); idle.finish_reclaims()",
    );
    await_that("the lock that was not reclaimed ends", || job_can_lock(&cluster, 1));
    assert!(!job_can_lock(&cluster, 0));
}

#[test]
#[ignore = "long"]
fn the_lock_of_a_silent_client_ends_with_its_lease() {
    let Some((cluster, mut client)) = serve(FILE, 10) else { return };
    client.run("live, silent = Session('live'), Session('silent'); live.lock('f', 0); silent.lock('f', 1)");
    assert!(!job_can_lock(&cluster, 1));
    await_that("the lease ends", || {
        client.run("live.get('', MODE)");
        job_can_lock(&cluster, 1)
    });
    assert!(!job_can_lock(&cluster, 0));
}

#[test]
fn a_client_that_tests_for_a_lock_sees_those_of_jobs_but_not_its_own() {
    let Some((cluster, mut client)) = serve(FILE, 120) else { return };
    job_locks(&cluster, 9);
    client.run("s = Session('a'); s.lock('f', 0)");
    for (arguments, expected) in [("9", "DENIED"), ("9, 'new'", "DENIED"), ("8", "None"), ("0", "None")] {
        assert_eq!(client.ask(&format!("s.test_lock('f', {arguments})")), expected, "{arguments}");
    }
}

#[test]
fn a_client_that_waits_gets_its_lock_as_soon_as_it_is_free_and_never_beside_a_job() {
    let Some((cluster, mut client)) = serve(FILE, 120) else { return };
    client.run("first, waiting, odd = map(Session, 'abc'); odd.is_fragmenting = True");
    client.run("first.lock('f', 0); first.lock('f', 1)");
    let polls = ["waiting.poll_lock('f', 0)", "odd.poll_lock('f', 1)"];
    assert_eq!(polls.map(|poll| client.ask(poll)), ["DENIED", "DENIED"]);
    client.run("first.unlock('f', 2)");
    await_that("the locks end", || job_can_lock(&cluster, 0) && job_can_lock(&cluster, 1));
    let [job, _] = [0, 1].map(|byte| job_locks(&cluster, byte));
    assert_eq!(client.ask(polls[0]), "DENIED");
    cluster.ok(1, &format!("kill {job}"));
    await_that("the job ends", || job_can_lock(&cluster, 0));
    client.run(polls[0]);
    assert!(!job_can_lock(&cluster, 0));
    // Version 6.5 has queued this one.
    let answer = client.ask(polls[1]);
    assert!(["DENIED", "no reply"].contains(&&*answer), "{answer}");
}
