//! System V queues and semaphores.

use super::{LIMIT, Program, has_other_users, restart_daemons};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, QUICK_DETECTION, cluster, wait_until};

/// A program on node 2 with the queue `q` and the two semaphores `s`.
fn host(cluster: &Cluster) -> Program {
    let mut host = Program::on(cluster, 2);
    host.run("q = c('msgget', 0, 0o600); s = c('semget', 0, 2, 0o600)");
    host
}

fn user(cluster: &Cluster, node: u32, host: &mut Program) -> Program {
    let mut user = Program::on(cluster, node);
    user.run(&format!("q, s = {}", host.python.eval("q, s")));
    user
}

#[test]
fn calls_give_the_same_results_on_every_node() {
    let cluster = cluster!(2);
    for node in [2, 1] {
        let mut program = user(&cluster, node, &mut host(&cluster));
        for (call, result) in [
            ("send(q, 5, b'five'), send(q, 7, b'seven'), send(q, 1, b'')", "(0, 0, 0)"),
            ("receive(q, 7), receive(q, -4)", "((7, b'seven'), (1, b''))"),
            ("receive(q, room=2)", "E2BIG"),
            ("receive(q, room=2, flags=MSG_NOERROR)", "(5, b'fi')"),
            ("receive(q, flags=IPC_NOWAIT)", "ENOMSG"),
            ("send(q, 0, b'x')", "EINVAL"),
            ("c('msgsnd', q, 8, 1, 0)", "EFAULT"),
            ("c('msgctl', q, IPC_STAT, 8)", "EFAULT"),
            ("c('semctl', s, 0, SETALL, struct.pack('2h', 3, 4)), semop(s, -2), values(s)", "(0, 0, (1, 4))"),
            ("c('semctl', s, 1, SETVAL, 9), values(s)", "(0, (1, 9))"),
            ("c('semtimedop', s, struct.pack('3h', 0, -2, 0), 1, struct.pack('2q', 0, 50000000))", "EAGAIN"),
            (
                "b'nsems = 2' in subprocess.check_output(f'ssi view --ipc ipcs -s -i {s} </dev/null', shell=True)",
                "True",
            ),
            ("c('semctl', s, 0, IPC_RMID) or semop(s, 1)", "EINVAL"),
            ("semop(99 << 23, 1)", "EINVAL"),
        ] {
            program.expect(call, result);
        }
    }
}

#[test]
fn a_remote_caller_sees_the_last_users_pids() {
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    let mut remote = user(&cluster, 1, &mut host);
    let pids =
        "c('msgctl', q, IPC_STAT, buffer) or (*struct.unpack_from('2i', buffer, 96), c('semctl', s, 0, 11))";
    remote.expect(pids, "(0, 0, 0)");
    remote.run("send(q, 1, b''); semop(s, 1)");
    remote.expect(pids, &format!("({0}, 0, {0})", remote.pid));
    let exited = host.python.eval("os.waitpid(os.fork() or (receive(q), semop(s, 1), os._exit(0)), 0)[0]");
    remote.expect(pids, &format!("({}, {exited}, {exited})", remote.pid));
}

#[test]
fn waits_follow_signals_and_removal_and_survive_the_daemons() {
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    let mut remote = user(&cluster, 1, &mut host);
    remote.block(&cluster, "semop(s, -1)");
    host.await_value("c('semctl', s, 0, GETNCNT)", "1");
    remote.signal(&cluster, "USR2");
    remote.ends_with("EINTR");
    host.expect("c('semctl', s, 0, GETNCNT)", "0");
    remote.block(&cluster, "receive(q)");
    remote.signal(&cluster, "USR1");
    remote.ends_with("EINTR");
    remote.block(&cluster, "semop(s, 1, SEM_UNDO) or receive(q)");
    host.await_value("values(s)", "(1, 0)");
    remote.stop_and_continue(&cluster);
    restart_daemons(&cluster);
    host.expect("send(q, 1, b'late') or values(s)", "(1, 0)");
    remote.ends_with("(1, b'late')");
    remote.block(&cluster, "semop(s, -2)");
    host.await_value("c('semctl', s, 0, GETNCNT)", "1");
    host.run("c('semctl', s, 0, IPC_RMID)");
    remote.ends_with("EIDRM");
}

#[test]
fn messages_arrive_once_and_in_order_through_signals_and_restarts() {
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    let [mut sender, mut receiver] = [1, 1].map(|node| user(&cluster, node, &mut host));
    receiver.run("signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.003, 0.003)");
    receiver.python.start("all(n == m for n, m in enumerate(iter(lambda: patiently(receive, q)[0], 1), 2))");
    sender.python.start("any(send(q, n, bytes(5000)) or values(s)[0] for n in range(2, 1 << 30))");
    for _ in 0..2 {
        crate::files::restart_daemon(&cluster, 1, "ssid");
        cluster.ok(1, "true");
    }
    host.run("semop(s, 1)");
    sender.ends_with("True");
    host.run("send(q, 1, b'')");
    receiver.ends_with("True");
}

#[test]
fn a_killed_caller_is_undone_and_takes_nothing_with_it() {
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    let [mut killed, mut other] = [1, 1].map(|node| user(&cluster, node, &mut host));
    killed.run("semop(s, 1, SEM_UNDO)");
    other.run("semop(s, 2, SEM_UNDO)");
    assert!(cluster.sh(1, &format!("migrate {} 2", other.pid)).err.contains("SEM_UNDO"));
    killed.block(&cluster, "receive(q)");
    other.expect("values(s)", "(3, 0)");
    let forwarder = cluster.process(1, "ssi-forward");
    signal(&forwarder, Signal::STOP);
    killed.signal(&cluster, "KILL");
    killed.ends_with("");
    host.run("send(q, 1, b'kept')");
    signal(&forwarder, Signal::CONT);
    host.await_value("receive(q, flags=IPC_NOWAIT)", "(1, b'kept')");
    host.await_value("values(s)", "(2, 0)");
}

#[test]
fn a_reaped_child_no_longer_waits() {
    let cluster = cluster!(2);
    let mut remote = user(&cluster, 1, &mut host(&cluster));
    for _ in 0..5 {
        remote.run("child = os.fork() or semop(s, -1)\nwhile not c('semctl', s, 0, GETNCNT): pass");
        remote.expect("os.kill(child, 9) or os.wait() and semop(s, 1) or semop(s, -1, IPC_NOWAIT)", "0");
    }
}

#[test]
fn the_death_of_either_forwarder_ends_a_wait_but_not_the_object() {
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    let mut remote = user(&cluster, 1, &mut host);
    for node in [1, 2] {
        remote.block(&cluster, "semop(s, -1)");
        host.await_value("c('semctl', s, 0, GETNCNT)", "1");
        ssi_tests::kill(cluster.process(node, "ssi-forward")[0]);
        remote.ends_with("EIDRM");
        remote.await_value("c('semctl', s, 0, GETNCNT)", "0");
    }
}

#[test]
fn callers_have_their_own_permissions_and_namespace() {
    if !has_other_users() {
        return;
    }
    let cluster = cluster!(2);
    let mut host = host(&cluster);
    host.run("become(700, 701, []); q = c('msgget', 0, 0o640); send(q, 1, b'x')");
    let mut remote = user(&cluster, 1, &mut host);
    remote.run("c('msgctl', q, IPC_STAT, buffer); become(800, 801, [701])");
    remote.expect("struct.unpack_from('5i', buffer), receive(q)", "((0, 700, 701, 700, 701), (1, b'x'))");
    remote.expect("send(q, 1, b'x')", "EACCES");
    remote.expect("c('msgctl', q, IPC_RMID, 0)", "EPERM");
    let remove = format!("ipcrm -q {}", host.python.eval("q"));
    cluster.ok(1, &format!("! unshare --ipc {remove} && ! ssi cap --drop cluster {remove} && {remove}"));
}

#[test]
fn keys_and_listings_are_per_node_unless_asked_for() {
    let cluster = cluster!(3);
    let mut programs = [1, 2, 3].map(|node| Program::on(&cluster, node));
    let mut distinct = |expression: &str| {
        programs.iter_mut().for_each(|program| program.python.start(expression));
        std::collections::BTreeSet::from_iter(programs.iter_mut().map(|program| program.python.result()))
    };
    assert_eq!(distinct("c('msgget', 42, 0o3600)").len(), 3);
    let count =
        |prefix: &str| cluster.ok(1, &format!("ls -l /proc >/dev/null; {prefix} ipcs -q | grep ^0x | wc -l"));
    assert_eq!([count(""), count("ssi view --ipc"), count("ssi view --ipc onnode 2")], ["1", "3", "3"]);
    let mut outside = cluster.ssi();
    outside.args(["view", "--ipc", "sh", "-c", "ipcs -q | grep -c ^0x"]);
    assert_eq!(ssi_tests::run(outside).out.trim(), "3");
    assert_eq!(count("ipcrm -a; ssi view --ipc"), "2");
    assert_eq!(count("ssi view --ipc ipcrm -a; ssi view --ipc"), "0");
    assert_eq!(cluster.ok(2, "ssi cluster ipc-keys; ssi cluster ipc-keys cluster"), "node\ncluster");
    assert_eq!(distinct("[c('msgget', key, 0o1600) for key in range(1, 21)]").len(), 1);
    assert_eq!(count(""), "20");
    let exclusive = distinct("c('semget', 42, 1, 0o3600)");
    assert!(exclusive.len() == 2 && exclusive.contains("EEXIST"), "{exclusive:?}");
    cluster.ok(3, "ssi cluster ipc-keys node");
    assert_eq!(distinct("c('msgget', 43, 0o1600)").len(), 3);
}

#[test]
fn a_program_or_job_that_loses_its_cluster_wide_keys_is_told() {
    let cluster = cluster!(2);
    let said = |script: &str| {
        let ran = cluster.on(1, &["ssi", "view", "--ipc", "bash", "-ec", script]);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.err
    };
    assert_eq!(said("ipcmk -S 1; onnode 2 ipcmk -Q"), "");
    let reset = said("ulimit -m unlimited; ipcmk -S 1 -Q -M 1");
    assert!(
        reset.contains("ipcmk uses this node's own System V keys") && reset.lines().count() == 1,
        "{reset}"
    );
    assert!(
        said("cd /ssi; ssi job submit -h - <<<true").contains("does not inherit cluster-wide System V keys")
    );
}

#[test]
fn ftok_of_a_shared_file_is_the_same_wherever_keys_are_cluster_wide() {
    let cluster = cluster!(2);
    let key = |node, prefix: &str, path: &str| {
        let script = format!("import ctypes; print(hex(ctypes.CDLL(None).ftok(b'{path}', 7)))");
        cluster.ok(node, &format!("{prefix} python3 -c \"{script}\""))
    };
    assert_eq!([1, 2].map(|node| key(node, "ssi view --ipc", "/ssi")), ["0x7c80001"; 2]);
    assert_eq!(key(1, "ssi view --ipc", "/usr"), key(1, "", "/usr"));
    assert_eq!(key(1, "ssi view --ipc", "/ssi/missing"), "-0x1");
    assert_eq!(cluster.ok(1, "echo $LD_PRELOAD; ssi cluster ipc-keys cluster >/dev/null"), "");
    assert_eq!(key(2, "", "/ssi"), "0x7c80001");
}

#[test]
fn ftok_finds_one_object_with_and_without_the_preloaded_library() {
    let cluster = cluster!(2);
    let [plain_1, plain_2] = [1, 2].map(|node| Program::on(&cluster, node));
    cluster.ok(1, "ssi cluster ipc-keys cluster");
    let mut programs = [plain_1, plain_2, Program::on(&cluster, 1), Program::on(&cluster, 2)];
    let get = |project: usize, flags: &str| {
        format!(
            "c('msgget', k := c('ftok', b'.', {project} + 1), {flags}), c('semget', k, 1, {flags}), c('shmget', k, 1, {flags})"
        )
    };
    for creator in 0..programs.len() {
        let ids = programs[creator].python.eval(&get(creator, "0o3600"));
        assert!(ids.starts_with('('), "{ids}");
        for program in &mut programs {
            program.expect(&get(creator, "0"), &ids);
            program.expect(&get(creator, "0o1600"), &ids);
            program.expect(&get(creator, "0o3600"), "EEXIST");
        }
    }
    // One program's own keys stay apart.
    for (number, program) in (100..).zip(&mut programs) {
        program.run("devices = sorted({0xc8, os.stat('.').st_dev & 255})");
        program.run(&format!("for d in devices: c('msgget', d << 16 | {number}, 0o3600)"));
        program.run(&format!("for d in reversed(devices): c('semget', d << 16 | {number}, 1, 0o3600)"));
    }
    cluster.ok(1, "ssi cluster ipc-keys node");
    for (plain, preloaded) in [(0, 2), (1, 3)] {
        let ids = programs[preloaded].python.eval(&get(preloaded, "0"));
        programs[plain].expect(&get(preloaded, "0o1600"), &ids);
    }
}

#[test]
#[ignore = "long"]
fn an_idle_proxy_goes_and_a_lost_node_is_undone_and_removed() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let mut lost = host(&cluster);
    let mut survivor = user(&cluster, 1, &mut lost);
    lost.run(&format!("semop({}, 1, SEM_UNDO)", survivor.python.eval("(own := c('semget', 0, 2, 0o600))")));
    survivor.run("values(s)");
    let has_proxy = || {
        let threads =
            std::fs::read_dir(format!("/proc/{}/task", cluster.process(2, "ssi-forward")[0])).unwrap();
        threads
            .flatten()
            .any(|thread| std::fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"ssi-ipc\n"))
    };
    assert!(has_proxy());
    wait_until("the proxy ends", LIMIT, || !has_proxy());
    survivor.expect("values(own)", "(1, 0)");
    survivor.block(&cluster, "semop(s, -1)");
    lost.await_value("c('semctl', s, 0, GETNCNT)", "1");
    cluster.kill_node(2);
    survivor.ends_with("EIDRM");
    survivor.await_value("values(own)", "(0, 0)");
}
