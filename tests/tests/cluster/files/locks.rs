//! flock, fcntl and OFD locks across nodes.

use super::python::Python;
use super::{PATIENCE, counter, keep_one_copy, leader, restart_daemon};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{cluster, wait_until};

#[test]
fn locks_follow_the_posix_rules_across_nodes() {
    let cluster = cluster!(3);
    let [mut a, mut b] = [2, 3].map(|node| Python::on(&cluster, node, "file"));
    a.ok("lock(f, F_SETLK, F_WRLCK, 0, 100)");
    a.ok("lock(f, F_SETLK, F_UNLCK, 40, 20)");
    assert_eq!(b.eval("holder(f, 70)"), format!("[60, 40, {}]", a.eval("os.getpid()")));
    assert_eq!(b.eval("lock(f, F_SETLK, F_RDLCK, 39, 2)"), "EAGAIN");
    b.ok("lock(f, F_SETLK, F_WRLCK, 40, 20)");
    assert_eq!(b.eval("signal.setitimer(0, 0.3) and lock(f, F_SETLKW, F_WRLCK, 0, 1)"), "EINTR");
    a.ok("os.close(opened('file'))");
    assert_eq!(
        [&mut a, &mut b].map(|one| one.eval("holder(f, 0)")),
        ["nobody"; 2],
        "any close releases; the interrupted wait got nothing"
    );

    // The process that closes the cycle gets EDEADLK, and then lets the other go on.
    a.ok("lock(f, F_SETLK, F_WRLCK, 0, 1)");
    for (python, byte) in [(&mut a, 40), (&mut b, 0)] {
        python.start(&format!("lock(f, F_SETLKW, F_WRLCK, {byte}, 1)\nlock(f, F_SETLK, F_UNLCK, 0, 0)"));
    }
    let mut results = [a.result(), b.result(), a.result(), b.result()];
    results.sort();
    assert_eq!(results, ["EDEADLOCK", "ok", "ok", "ok"]);

    b.ok("flock(f, LOCK_EX)");
    a.ok("lock(g := opened('file'), F_OFD_SETLK, F_WRLCK, 0, 0)");
    a.ok("os.close(os.dup(g))");
    assert_eq!([&mut a, &mut b].map(|one| one.eval("lock(f, F_OFD_SETLK, F_RDLCK, 5, 1)")), ["EAGAIN"; 2]);
    a.ok("os.close(g)");
    b.ok("lock(f, F_OFD_SETLKW, F_RDLCK, 5, 1)");
    assert_eq!(a.eval("flock(f, LOCK_SH | LOCK_NB)"), "EAGAIN");
    b.start("os._exit(0)");
    a.ok("flock(f, LOCK_EX)");

    let count = "for i in $(seq 8); do flock /ssi/n sh -c 'n=$(cat /ssi/n); echo $((n + 1)) > /ssi/n'; done";
    std::thread::scope(|scope| {
        [1, 2, 3]
            .map(|node| {
                scope.spawn({
                    let cluster = &cluster;
                    move || cluster.ok(node, count)
                })
            })
            .map(drop)
    });
    assert_eq!(cluster.ok(1, "cat /ssi/n"), "24");
}

#[test]
fn locks_survive_daemon_restarts_and_end_with_their_node() {
    let cluster = cluster!(3);
    let [mut tester, mut waiter, mut holder] = [1, 2, 3].map(|node| Python::on(&cluster, node, "file"));
    holder.ok("flock(f, LOCK_EX)");
    holder.ok("lock(f, F_SETLK, F_WRLCK, 0, 0)");
    waiter.start("flock(f, LOCK_EX)");
    for (node, daemon) in [(3, "ssid-data"), (1, "ssid-data"), (2, "ssid-data"), (3, "ssid")] {
        restart_daemon(&cluster, node, daemon);
        assert_eq!(tester.eval("flock(f, LOCK_SH | LOCK_NB)"), "EAGAIN");
        assert_eq!(tester.eval("lock(f, F_SETLK, F_RDLCK, 0, 1)"), "EAGAIN");
    }
    holder.ok("flock(f, LOCK_EX | LOCK_NB)");
    holder.ok("os.close(os.dup(f))");
    wait_until("a new daemon releases an old lock", PATIENCE, || tester.eval("holder(f, 0)") == "nobody");
    cluster.kill_node(3);
    assert_eq!(waiter.result(), "ok");
}

#[test]
fn uncontended_locks_need_no_server_and_a_conflict_recalls_them() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    keep_one_copy(&cluster);
    let [mut a, mut b] = [2, 3].map(|node| Python::on(&cluster, node, "file"));
    let cycles = |kind: &str| {
        format!("[lock(f, F_SETLK, kind, 0, 9) for _ in range(50) for kind in [{kind}, F_UNLCK]][0]")
    };
    let without_server = |work: &mut dyn FnMut()| {
        let server = cluster.process(1, "ssid-data");
        signal(&server, Signal::STOP);
        work();
        signal(&server, Signal::CONT);
    };
    a.ok(&cycles("F_WRLCK"));
    without_server(&mut || {
        a.ok(&cycles("F_WRLCK"));
        a.ok("flock(f, LOCK_EX)");
        a.ok("lock(f, F_OFD_SETLK, F_WRLCK, 20, 5)");
        assert_eq!(a.eval("lock(f, F_SETLK, F_RDLCK, 24, 1)"), "EAGAIN");
    });
    assert_eq!(b.eval("flock(f, LOCK_SH | LOCK_NB)"), "EAGAIN");
    assert_eq!(b.eval("holder(f, 22)[:2]"), "[20, 5]");
    a.ok("flock(f, LOCK_UN) or lock(f, F_OFD_SETLK, F_UNLCK, 0, 0)");

    [&mut a, &mut b].into_iter().for_each(|reader| reader.ok(&cycles("F_RDLCK")));
    without_server(&mut || {
        [&mut a, &mut b].into_iter().for_each(|reader| reader.ok(&cycles("F_RDLCK")));
        b.ok("lock(f, F_SETLK, F_RDLCK, 3, 1)");
        a.ok("lock(f, F_SETLK, F_RDLCK, 3, 2)");
    });
    assert_eq!(a.eval("lock(f, F_SETLK, F_WRLCK, 0, 9)"), "EAGAIN");
    assert_eq!(b.eval("holder(f, 4)"), format!("[3, 2, {}]", a.eval("os.getpid()")));

    // More locks than a client caches.
    a.ok("[lock(g, F_SETLK, F_WRLCK, 2 * n, 1) for g in [opened('many')] for n in range(100)][0]");
    assert_eq!(b.eval("sum(holder(g, n) != 'nobody' for g in [opened('many')] for n in range(200))"), "100");
}

#[test]
fn cached_locks_survive_a_new_leader_and_end_with_their_close_or_node() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=4s");
    cluster.ok(1, "ssi fs status --wait");
    let old_leader = leader(&cluster, 1);
    let [holding, testing] = [old_leader % 3 + 1, (old_leader + 1) % 3 + 1];
    let [mut holder, mut tester] = [holding, testing].map(|node| Python::on(&cluster, node, "file"));
    let take = |holder: &mut Python, name: &str| {
        holder.ok(&format!("flock(g := opened('{name}'), LOCK_EX) or flock(g, LOCK_UN)"));
        let misses = counter(&cluster, holding, "cache_misses");
        holder.ok("flock(g, LOCK_EX)");
        assert_eq!(counter(&cluster, holding, "cache_misses"), misses, "{name} is not cached");
    };
    tester.eval("(h := opened('closed'))");
    take(&mut holder, "closed");
    holder.ok("os.close(g)");
    tester.ok("flock(h, LOCK_EX | LOCK_NB)");

    take(&mut holder, "failover");
    restart_daemon(&cluster, old_leader, "ssid-data");
    assert_eq!(tester.eval("flock(opened('failover'), LOCK_SH | LOCK_NB)"), "EAGAIN");
    take(&mut holder, "death");
    cluster.kill_node(holding);
    tester.ok("flock(opened('death'), LOCK_EX)");
}
