//! flock, fcntl and OFD locks across nodes.

use super::python::Python;
use super::{PATIENCE, restart_daemon};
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
