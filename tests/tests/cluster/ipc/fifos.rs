//! FIFOs on /ssi.

use super::{Program, has_other_users, restart_daemons};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster};

/// The FIFO `p`, open as `p` for reading and writing on node 2, and for reading on node 1.
fn shared(cluster: &Cluster) -> (Program, Program) {
    let (mut host, mut remote) = (Program::on(cluster, 2), Program::on(cluster, 1));
    host.run("os.mkfifo('p'); p = os.open('p', O_RDWR)");
    remote.expect("is_native(p := os.open('p', O_RDONLY))", "False");
    (host, remote)
}

#[test]
fn use_within_one_node_stays_in_its_kernel() {
    let cluster = cluster!(2);
    let [mut first, mut second] = [1, 2].map(|node| Program::on(&cluster, node));
    first.run("os.mkfifo('p'); l = serve('s'); connect('s')");
    cluster.ok(2, "ls -l /ssi");
    for _ in 0..2 {
        for program in [&mut second, &mut first] {
            program.expect("is_native(p := os.open('p', O_RDWR)), os.close(p)", "(True, None)");
        }
    }
    assert!([1, 2].iter().all(|node| cluster.process(*node, "ssi-forward").is_empty()));
}

#[test]
fn racing_opens_meet_and_small_writes_stay_whole() {
    let cluster = cluster!(3);
    let rounds = "for n in $(seq 15); do";
    let script = format!(
        "cd /ssi; {rounds} mkfifo a$n b$n; done
         onnode 2 sh -c '{rounds} echo $n > a$n; cat b$n; done' &
         onnode 3 sh -c '{rounds} read m < a$n; echo $m > b$n; done'; wait"
    );
    assert_eq!(cluster.ok(1, &script), cluster.ok(1, "seq 15"));
    let mut programs = [1, 2, 3].map(|node| Program::on(&cluster, node));
    programs[0].run("p = os.open('a1', O_RDWR)");
    for writer in &mut programs[1..] {
        writer.run("p = os.open('a1', O_WRONLY)");
        writer.python.start(&format!("sum(os.write(p, b'{}' * 4000) for _ in range(200))", writer.node));
    }
    programs[0].run("file = open(p, 'rb'); records = sorted(file.read(4000) for _ in range(400))");
    programs[0].expect("records == [b'2' * 4000] * 200 + [b'3' * 4000] * 200", "True");
}

#[test]
fn reads_polls_end_of_file_and_sigpipe_are_the_pipes() {
    let cluster = cluster!(2);
    let (mut host, mut remote) = shared(&cluster);
    host.run("os.write(p, b'abc')");
    remote.expect("os.read(p, 1), stat.S_ISFIFO(os.stat('p').st_mode)", "(b'a', True)");
    host.expect("os.read(p, 9)", "b'bc'");
    remote
        .run("os.set_blocking(p, False); e = select.epoll(); e.register(p, select.EPOLLIN | select.EPOLLET)");
    for _ in 0..2 {
        remote.expect("os.read(p, 1)", "EAGAIN");
        remote.block(&cluster, "e.poll() and os.read(p, 9)");
        host.run("os.write(p, b'd')");
        remote.ends_with("b'd'");
    }
    host.run("pin = os.open('p', os.O_PATH); os.close(p)");
    remote.expect("e.poll()[0][1] == select.EPOLLHUP, os.read(p, 1), os.close(p)", "(True, b'', None)");
    remote.await_value("os.close(os.open('p', O_WRONLY | O_NONBLOCK))", "ENXIO");
    remote.block(&cluster, "subprocess.call('exec yes > p', shell=True)");
    host.expect("open('p').readline().strip()", "y");
    remote.ends_with("-13");
}

#[test]
fn programs_that_look_at_the_type_or_use_sendfile_get_the_data() {
    let cluster = cluster!(2);
    let mut host = Program::on(&cluster, 2);
    for (number, reader) in [
        "source $p",
        "echo 'echo ok' > same; cmp -s $p same && echo ok",
        "cp $p copy; sh copy",
        "busybox cat $p | sh",
        "onnode 2 sh < $p",
        "test $(stat -c %F%s - < $p) = fifo0 && echo ok",
    ]
    .into_iter()
    .enumerate()
    {
        host.run(&format!("os.mkfifo(name := '{number}'); os.open(name, os.O_PATH)"));
        host.python.start(r"open(name, 'wb', 0).write(b'echo ok\n')");
        assert_eq!(cluster.ok(1, &format!("cd /ssi; p=./{number}; {reader}")), "ok", "{reader}");
        host.python.result();
    }
}

#[test]
fn a_descriptor_has_the_fifos_attributes() {
    let cluster = cluster!(2);
    let (mut host, mut remote) = shared(&cluster);
    remote.run("os.fchmod(p, 0o640); os.fchown(p, 0, 0); os.utime(p, (5, 6))");
    host.expect("stat.filemode(os.stat('p').st_mode), os.stat('p').st_mtime", "('prw-r-----', 6.0)");
    remote.expect("os.fstat(p) == os.stat('p')", "True");
    remote.expect("os.ftruncate(os.open('p', O_WRONLY), 0)", "EINVAL");
    host.run("os.unlink('p')");
    remote.expect("os.fstat(p).st_nlink", "0");
}

#[test]
fn opens_that_follow_no_link_reach_the_host() {
    let cluster = cluster!(2);
    let (mut host, mut remote) = shared(&cluster);
    cluster.ok(1, "cd /ssi; touch b; unshare -m sh -c 'mount --bind p b; printf a > b'");
    remote.run("path = '/proc/self/fd/%d' % os.open('p', os.O_PATH); open(path, 'wb', 0).write(b'b')");
    remote.run("w = os.open('p', O_WRONLY | os.O_NOFOLLOW); os.write(w, b'c'); os.close(w)");
    host.expect("os.read(p, 9), os.close(p)", "(b'abc', None)");
    remote.expect("os.read(p, 9)", "b''");
    remote.run("signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.1, 0.1)");
    remote.expect("c('open', path.encode(), O_RDONLY)", "EINTR");
    remote.block(&cluster, "signal.alarm(0) * '' or is_native(os.open(path, O_RDONLY))");
    remote.stop_and_continue(&cluster);
    host.run("os.open('p', O_WRONLY)");
    remote.ends_with("False");
}

#[test]
fn the_host_checks_the_callers_permission() {
    if !has_other_users() {
        return;
    }
    let cluster = cluster!(2);
    let (mut host, mut remote) = shared(&cluster);
    host.run("os.chown('p', 700, 802); os.chmod('p', 0o640); os.chmod('.', 0o1777)");
    remote.run("os.fstat(p); link = os.readlink(f'/proc/self/fd/{p}')");
    remote.run("become(800, 801, [802]); os.open('p', O_RDONLY)");
    remote.expect("os.open('p', O_WRONLY)", "EACCES");
    remote.expect("os.open(link, O_RDONLY)", "EACCES");
    remote.expect("os.fchmod(p, 0o666)", "EPERM");
}

#[test]
fn a_blocked_read_follows_signals_and_survives_the_daemons() {
    let cluster = cluster!(2);
    let (mut host, mut remote) = shared(&cluster);
    remote.block(&cluster, "c('read', p, buffer, 9)");
    remote.signal(&cluster, "USR1");
    remote.ends_with("EINTR");
    assert_eq!(cluster.sh(1, "timeout 0.3 cat /ssi/p").code, 124);
    remote.block(&cluster, "c('read', p, buffer, 9)");
    if cfg!(target_arch = "x86_64") {
        remote.signal(&cluster, "USR2");
        remote.stop_and_continue(&cluster);
    }
    restart_daemons(&cluster);
    host.run("os.write(p, b'late')");
    remote.ends_with("4");
}

#[test]
#[ignore = "long"]
fn a_lost_host_gives_eio_and_a_lost_writer_end_of_file() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let (mut lost, mut survivor) = shared(&cluster);
    survivor.run("os.mkfifo('q'); q = os.open('q', O_RDONLY | O_NONBLOCK); os.set_blocking(q, True)");
    lost.run("os.open('q', O_WRONLY)");
    survivor.block(&cluster, "os.read(p, 9)");
    cluster.kill_node(2);
    survivor.ends_with("EIO");
    survivor.expect("os.read(q, 9), is_native(os.open('p', O_RDWR))", "(b'', True)");
}
