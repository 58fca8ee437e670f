//! System V shared memory.

use super::{Program, has_other_users, restart_daemons};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster};

const FILES: &str = "len(os.listdir('.ssi-segments'))";

/// Programs on nodes 2 and 1 that have node 2's segment `m` attached at `a`.
fn attached(cluster: &Cluster) -> [Program; 2] {
    let id = cluster.ok(2, "ssi view --ipc ipcmk -M 9000 -p 604 | grep -o '[0-9]*$'");
    [2, 1].map(|node| {
        let mut program = Program::on(cluster, node);
        program.run(&format!("m = {id}; a = c('shmat', m, 0, 0)"));
        program
    })
}

#[test]
fn a_segment_is_coherent_and_lasts_until_its_last_user_is_gone() {
    let cluster = cluster!(2);
    let [mut host, mut remote] = attached(&cluster);
    for value in 1..4 {
        host.run(&format!("word(a + 12280).value = {value}"));
        remote.run("word(a).value += word(a + 12280).value");
    }
    host.expect("word(a).value, segment_status(m)[2:]", &format!("(6, ({}, 2))", remote.pid));
    assert!(cluster.sh(1, &format!("migrate {} 2", remote.pid)).err.contains("shared memory"));
    remote.run("child = os.fork() or signal.pause(); c('shmctl', m, IPC_RMID, 0); c('shmdt', a)");
    host.expect("c('shmdt', a), segment_status(m)[3]", "(0, 1)");
    host.expect("word(a := c('shmat', m, 0, 0)).value, c('shmdt', a)", "(6, 0)");
    remote.run("os.kill(child, 9); os.wait()");
    host.expect("c('shmat', m, 0, 0)", "EINVAL");
    host.expect(FILES, "0");
}

#[test]
fn calls_give_the_results_of_a_native_segment() {
    let cluster = cluster!(2);
    let [_host, mut program] = attached(&cluster);
    program.run("descriptors = os.listdir('/proc/self/fd')");
    for _ in ["cluster-wide", "native"] {
        for (call, result) in [
            ("segment_status(m)[0]", "9000"),
            ("c('shmat', m, a, 0)", "EINVAL"),
            ("c('shmat', m, a + 1, SHM_REMAP)", "EINVAL"),
            ("c('shmat', m, 0, SHM_REMAP)", "EINVAL"),
            ("c('shmat', m, a + 1, SHM_REMAP | SHM_RND) - a", "0"),
            ("c('shmdt', a + 4096)", "EINVAL"),
            ("c('mprotect', a + 4096, 4096, 1), c('munmap', a, 4096), c('shmdt', a)", "(0, 0, 0)"),
            ("c('shmdt', a)", "EINVAL"),
            ("c('shmat', m, a, SHM_RDONLY) - a", "0"),
            ("c('mprotect', a, 4096, 3)", "EACCES"),
            ("c('shmctl', m, IPC_STAT, 8)", "EFAULT"),
            ("c('shmctl', m, 99, buffer)", "EINVAL"),
            ("c('shmat', m + 1, 0, 0)", "EINVAL"),
            ("descriptors == os.listdir('/proc/self/fd')", "True"),
        ] {
            program.expect(call, result);
        }
        program.run("m = c('shmget', 0, 9000, 0o600); a = c('shmat', m, 0, 0)");
    }
    program.expect(FILES, "1");
}

#[test]
fn keys_and_listings_cover_the_cluster_when_asked_for() {
    let cluster = cluster!(2);
    let [mut first, mut second] = [1, 2].map(|node| Program::on(&cluster, node));
    first.run("c('shmget', 7, 1, 0o1600)");
    cluster.ok(1, "ssi cluster ipc-keys cluster");
    second.expect("c('shmget', 7, 99, 0o1600)", "EREMOTE");
    second.expect("c('shmget', 7, 99, 0o3600)", "EEXIST");
    for program in [&mut first, &mut second] {
        program.python.start("[c('shmget', key, 99, 0o1600) for key in range(1, 6)]");
    }
    first.ends_with(&second.python.result());
    second.expect("c('shmget', 1, 100, 0)", "EINVAL");
    second.expect("c('shmget', 1, 100, 0o3600)", "EEXIST");
    second.expect("c('shmget', 9, 0, 0o1600)", "EINVAL");
    second.expect(&format!("c('shmget', 0, 1, 0o600) >> 23, {FILES}"), "(0, 5)");
    assert_eq!(cluster.ok(2, "ipcs -m | grep -c ^0x; ipcrm -a; onnode 1 ipcs -m | grep -c ^0x"), "6\n1");
    first.expect(FILES, "0");
}

#[test]
fn a_segment_can_replace_another_mapping() {
    let cluster = cluster!(1);
    cluster.ok(1, "ssi cluster ipc-keys cluster");
    let mut program = Program::on(&cluster, 1);
    program.run("a = c('shmat', c('shmget', 0, 1, 0o600), 0, 0); m = c('shmget', 1, 1, 0o1600)");
    program.expect("c('shmat', m, a, SHM_REMAP) - a, c('shmdt', a), segment_status(m)[3]", "(0, 0, 0)");
}

#[test]
fn the_segments_mode_applies() {
    if !has_other_users() {
        return;
    }
    let cluster = cluster!(2);
    cluster.ok(1, "install -d -o 800 /ssi/.ssi-segments");
    for mut program in attached(&cluster) {
        program.run("word(a).value = 5; become(800, 801, [])");
        program.expect("word(c('shmat', m, 0, SHM_RDONLY)).value", "5");
        program.expect("c('shmat', m, 0, 0)", "EACCES");
        program.expect("c('shmctl', m, IPC_RMID, 0)", "EPERM");
        program.expect("open(f'.ssi-segments/{m}')", "EACCES");
    }
}

#[test]
fn a_segment_beyond_the_quota_is_refused() {
    if !has_other_users() {
        return;
    }
    let cluster = cluster!(1);
    cluster.ok(1, "ssi cluster ipc-keys cluster; ssi fs quota set --user 800 --bytes 1M");
    let mut program = Program::on(&cluster, 1);
    program.run("become(800, 801, [])");
    program.expect("c('shmget', 1, 8 << 20, 0o1600)", "ENOSPC");
    program.run("c('shmget', 1, 4096, 0o3600)");
    cluster.ok(1, "ssi fs quota set --user 800 --inodes 2");
    program.run("c('shmget', 2, 4096, 0o3600)");
    program.expect("c('shmget', 3, 4096, 0o3600)", "ENOSPC");
    cluster.ok(1, "ssi fs quota remove --user 800; ssi fs quota set --group 801 --inodes 2");
    program.expect("c('shmget', 3, 4096, 0o3600)", "ENOSPC");
}

#[test]
fn a_read_from_a_remote_fifo_reaches_a_segment_that_has_moved_meanwhile() {
    let cluster = cluster!(2);
    let [mut host, mut remote] = attached(&cluster);
    host.run("os.mkfifo('p'); p = os.open('p', O_RDWR)");
    remote.run("p = os.open('p', O_RDONLY); word(a).value = 0");
    remote.block(&cluster, "c('readv', p, struct.pack('4q', a, 1, a + 2, 2), 2)");
    host.run("word(a + 8).value = 1; os.write(p, b'abc')");
    remote.ends_with("3");
    host.expect("ctypes.string_at(a, 4)", r"b'a\x00bc'");
}

#[test]
fn owners_are_translated_for_a_user_namespace() {
    let cluster = cluster!(2);
    let [mut host, _] = attached(&cluster);
    let id = host.python.eval("m");
    let script = format!(
        "from ctypes import *; c = CDLL(None).shmctl; s = (c_int * 28)(); print(c({id}, 2, s), s[1:5], c({id}, 1, s))"
    );
    let seen = cluster.ok(1, &format!("unshare --map-user 5 --map-group 6 python3 -c '{script}'"));
    assert_eq!(seen, "0 [5, 6, 5, 6] 0");
    host.expect("segment_status(m) and struct.unpack_from('2i', buffer, 4)", "(0, 0)");
}

#[test]
fn attaching_survives_signals_and_the_daemons() {
    let cluster = cluster!(2);
    let [mut host, mut remote] = attached(&cluster);
    host.run("c('shmctl', m, IPC_RMID, 0)");
    remote.run(
        "signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.003, 0.003); rounds = 0
def round():
    global rounds
    b = patiently(c, 'shmat', m, 0, 0)
    word(b).value += 1; rounds += 1
    return patiently(c, 'shmdt', b) or os.path.exists('stop')",
    );
    remote.python.start("any(iter(round, None)) and rounds");
    host.await_value("word(a).value > 0", "True");
    remote.stop_and_continue(&cluster);
    restart_daemons(&cluster);
    host.run("os.mkdir('stop')");
    host.expect("word(a).value, segment_status(m)[3]", &format!("({}, 2)", remote.python.result()));
}

#[test]
#[ignore = "long"]
fn a_lost_host_gives_eidrm_and_a_lost_user_is_detached() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let [mut lost, mut survivor] = attached(&cluster);
    let own = cluster.ok(1, "ssi view --ipc ipcmk -M 1 | grep -o '[0-9]*$'");
    lost.run(&format!("word(a).value = 5; c('shmat', {own}, 0, 0); c('shmctl', {own}, IPC_RMID, 0)"));
    survivor.expect(&format!("word(a).value, {FILES}"), "(5, 2)");
    survivor.python.start("all(iter(lambda: segment_status(m), None))");
    let network = cluster.network(2);
    cluster.kill_node(2);
    survivor.ends_with("EIDRM");
    survivor.expect("c('shmdt', a)", "0");
    cluster.start_node(&network);
    survivor.await_value(FILES, "0");
}
