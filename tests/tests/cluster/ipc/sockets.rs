//! Unix sockets on /ssi.

use super::{Program, has_other_users, restart_daemons};
use ssi_tests::{Cluster, QUICK_DETECTION, cluster};

/// A server with the listener `l` on node 2 and a client on node 1. Both have the connection `s`.
fn connected(cluster: &Cluster) -> (Program, Program) {
    let (mut server, mut client) = (Program::on(cluster, 2), Program::on(cluster, 1));
    server.run("l = serve('s')");
    client.run("s = connect('s')");
    server.run("s = l.accept()[0]");
    (server, client)
}

#[test]
fn a_stream_carries_data_half_closes_and_is_refused_without_a_server() {
    let cluster = cluster!(2);
    let (mut server, mut client) = connected(&cluster);
    let data = "b''.join(b'%d' % n for n in range(900000))";
    client.block(&cluster, &format!("s.sendall({data}) or s.shutdown(SHUT_WR)"));
    server.expect(&format!("s.makefile('rb').read() == {data}"), "True");
    client.ends_with("ok");
    server.run("s.send(b'bye'); s.close(); os.rename('s', 't')");
    client.expect("s.recv(9), s.recv(9)", "(b'bye', b'')");
    client.run("many = [connect('t') for _ in range(50)]; [s.send(bytes([n])) for n, s in enumerate(many)]");
    server.expect("[l.accept()[0].recv(1)[0] for _ in range(50)] == [*range(50)]", "True");
    client.await_value("many[0].send(b'x')", "EPIPE");
    client.expect("connect('t', SOCK_DGRAM)", "EPROTOTYPE");
    server.run("l.close(); l = socket(AF_UNIX); l.bind('early')");
    client.expect("connect('t')", "ECONNREFUSED");
    client.expect("connect('early')", "ECONNREFUSED");
    server.run("l.listen()");
    client.run("connect('early')");
    client.expect("os.stat('t').st_rdev, os.path.exists('.ssi-inodes')", "(0, False)");
}

/// The client on node 2 shows what the kernel does.
#[test]
fn closing_with_unread_data_resets_the_connection() {
    let cluster = cluster!(2);
    let mut server = Program::on(&cluster, 2);
    for node in [2, 1] {
        let mut client = Program::on(&cluster, node);
        for kind in ["SOCK_STREAM", "SOCK_SEQPACKET"] {
            let address = format!("'{kind}{node}', {kind}");
            server.run(&format!("l = serve({address})"));
            for (writes, reads, end) in [
                ("s.send(b'x')", "s.recv(9, MSG_PEEK)", "ECONNRESET"),
                ("s.send(bytes(5000)); s.shutdown(SHUT_WR)", "s.recv(9, MSG_PEEK)", "ECONNRESET"),
                ("s.send(b'ab'); s.send(b'cd')", "s.recv(2); s.recv(2, MSG_PEEK)", "ECONNRESET"),
                ("s.send(b'ab'); s.send(b'cd')", "s.recv(2); s.recv(2)", "b''"),
                ("pass", "pass", "b''"),
            ] {
                client.run(&format!("s = connect({address}); {writes}"));
                server.run(&format!("s = l.accept()[0]; {reads}; s.close()"));
                client.expect("s.recv(9)", end);
                client.expect("s.recv(9)", "b''");
            }
            // What the server has read takes no room in the client's socket, however small that is.
            client.run(&format!("s = connect({address}); s.setsockopt(SOL_SOCKET, SO_SNDBUF, 1)"));
            server.run("s = l.accept()[0]");
            for length in [1_000, 2_000] {
                client.run(&format!("s.send(bytes({length}))"));
                server.expect("len(s.recv(9999))", &length.to_string());
                client.expect("select.select([], [s], [])[1] == [s]", "True");
            }
        }
    }
}

#[test]
fn a_descriptor_that_follows_a_header_arrives_once() {
    let cluster = cluster!(2);
    let (mut client, mut server) = (Program::on(&cluster, 1), Program::on(&cluster, 2));
    server.run("l = serve('headers', SOCK_STREAM)");
    client.run("s = connect('headers', SOCK_STREAM); f = os.open('f', os.O_CREAT | os.O_RDONLY)");
    server.run("s = l.accept()[0]");
    // The pauses put the second call at different points of the forwarder's read.
    for pause in (0..10_000).step_by(250) {
        client.run(&format!("s.send(b'h'); sum(range({pause})); send_fds(s, [b'm'], [f])"));
        server.expect("len(recv_fds(s, 1, 9)[1] + recv_fds(s, 1, 9)[1])", "1");
    }
}

#[test]
fn datagrams_and_packets_keep_their_bounds_and_order() {
    let cluster = cluster!(2);
    let (mut server, mut client) = (Program::on(&cluster, 2), Program::on(&cluster, 1));
    server.run("d = serve('d', SOCK_DGRAM); l = serve('p', SOCK_SEQPACKET)");
    client.run("d = socket(AF_UNIX, SOCK_DGRAM); p = connect('p', SOCK_SEQPACKET)");
    client.run("[(d.sendto(bytes(n), 'd'), p.send(bytes(n))) for n in (3, 0, 100000, 1)]; p.close()");
    server.run("p = l.accept()[0]");
    for socket in ["d", "p"] {
        server.expect(&format!("[len({socket}.recv(1 << 20)) for _ in range(4)]"), "[3, 0, 100000, 1]");
    }
    server.run("d.close()");
    client.expect("d.sendto(b'late', 'd')", "ECONNREFUSED");
}

#[test]
fn a_connected_sender_is_refused_once_its_server_has_closed_or_restarted() {
    let cluster = cluster!(2);
    let (mut server, mut client) = (Program::on(&cluster, 2), Program::on(&cluster, 1));
    server.run("d = serve('d', SOCK_DGRAM)");
    let restart = "os.unlink('d'); d = serve('d', SOCK_DGRAM)";
    for end in [restart, &format!("d.close(); {restart}"), "d.close()"] {
        client.run("d = connect('d', SOCK_DGRAM); d.send(b'x')");
        server.expect("d.recv(9)", "b'x'");
        server.run(end);
        ssi_tests::wait_until("the relay ends", std::time::Duration::from_secs(5), || {
            client.python.eval("'/bind-' in open('/proc/net/unix').read()") == "False"
        });
        client.expect("d.send(b'y')", "ECONNREFUSED");
    }
}

#[test]
fn each_side_sees_the_other_user_and_the_mode_applies() {
    if !has_other_users() {
        return;
    }
    let cluster = cluster!(2);
    let (mut server, mut client) = (Program::on(&cluster, 2), Program::on(&cluster, 1));
    server.run(
        "os.chmod('.', 0o777); become(700, 701, []); l = serve('cred'); d = serve('cred-d', SOCK_DGRAM)",
    );
    client.run("become(800, 801, [802, 803]); s = connect('cred'); s.send(b'x')");
    client.run("connect('cred-d', SOCK_DGRAM).send(b'x')");
    server.run("s = l.accept()[0]; os.chmod('cred', 0o770); SO_PEERGROUPS = 59");
    client.expect("ids(s.getsockopt(SOL_SOCKET, SO_PEERCRED, 12))", "(700, 701)");
    server.expect("ids(s.getsockopt(SOL_SOCKET, SO_PEERCRED, 12))", "(800, 801)");
    server.expect("struct.unpack('2i', s.getsockopt(SOL_SOCKET, SO_PEERGROUPS, 64))", "(802, 803)");
    server.expect("[ids(one.recvmsg(1, 99)[1][0][2]) for one in (s, d)]", "[(800, 801), (800, 801)]");
    client.expect("connect('cred')", "EACCES");
}

#[test]
fn a_passed_terminal_works_and_another_descriptor_fails() {
    let cluster = cluster!(2);
    let (mut server, mut client) = connected(&cluster);
    client.run("keys, t = os.openpty(); send_fds(s, [b'x'], [t, f]); screen = open(keys, 'rb')");
    server.run("t, other = recv_fds(s, 1, 2)[1]; os.write(t, b'name?\\n')");
    server.expect("os.read(other, 1)", "EBADF");
    client.expect("screen.readline()", r"b'name?\r\n'");
    client.run(r"os.write(keys, b'ax\x7fb\r')");
    server.expect("os.read(t, 99)", r"b'ab\n'");
    server.run("tty.setraw(t); s.send(b'x')");
    client.expect("s.recv(1) and termios.tcgetattr(t)[3] & termios.ICANON", "0");
    client.run(r"termios.tcsetwinsize(t, (11, 22)); s.send(b'x'); os.write(keys, b'\r')");
    server.expect("s.recv(1) and termios.tcgetwinsize(t), os.read(t, 9)", r"((11, 22), b'\r')");
    client.run("screen.close()");
    server.await_value("os.write(t, b'x')", "EIO");
    server.expect("os.write(other, b'x')", "EBADF");
    client.expect("s.recv(1)", "b''");
}

#[test]
fn a_connection_survives_the_daemons_and_ends_with_a_forwarder() {
    let cluster = cluster!(2);
    let (mut server, mut client) = connected(&cluster);
    client.block(&cluster, "s.recv(9)");
    restart_daemons(&cluster);
    server.run("s.send(b'still')");
    client.ends_with("b'still'");
    ssi_tests::kill(cluster.process(2, "ssi-forward")[0]);
    client.expect("s.recv(9)", "ECONNRESET");
    client.run("connect('s').send(b'again')");
    server.expect("l.accept()[0].recv(9)", "b'again'");
}

#[test]
fn a_connection_that_cannot_be_reset_is_logged() {
    let cluster = cluster!(2);
    let (_server, mut client) = connected(&cluster);
    client.run("here, there = socketpair(); send_fds(here, [b'x'], [s.fileno()]); s.close()");
    ssi_tests::kill(cluster.process(2, "ssi-forward")[0]);
    let log = cluster.node_dir(1).join("ssi-forward.log");
    ssi_tests::wait_until("the log names the socket", std::time::Duration::from_secs(30), || {
        std::fs::read_to_string(&log).is_ok_and(|text| text.contains("cannot reset socket:["))
    });
}

#[test]
#[ignore = "long"]
fn a_lost_node_resets_each_connection_whose_data_may_be_incomplete() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let (mut server, mut client) = (Program::on(&cluster, 1), Program::on(&cluster, 3));
    server.run("l = serve('s'); p = serve('p', SOCK_SEQPACKET)");
    client.run(
        "idle, asked, whole, late = [connect('s') for _ in range(4)]; packets = connect('p', SOCK_SEQPACKET)",
    );
    server.run("idle, asked, whole, packets = [each.accept()[0] for each in (l, l, l, p)]");
    server.run("asked.send(b'?'); asked.shutdown(SHUT_WR)");
    client.run("asked.makefile('rb').read(); idle.send(b'half'); whole.shutdown(SHUT_WR)");
    server.expect("idle.recv(9, MSG_PEEK), whole.recv(9)", "(b'half', b'')");
    server.await_value("__import__('select').select([l], [], [], 0)[0] == [l]", "True");
    cluster.kill_node(3);
    server.expect("packets.recv(9)", "ECONNRESET");
    server.expect("idle.recv(9), whole.recv(9)", "(b'half', b'')");
    for socket in ["idle", "asked", "l.accept()[0]"] {
        server.expect(&format!("{socket}.recv(9)"), "ECONNRESET");
    }
}

#[test]
#[ignore = "long"]
fn an_idle_relay_goes_and_a_lost_server_is_a_dead_one() {
    let cluster = cluster!(3, QUICK_DETECTION);
    let (mut server, mut client) = connected(&cluster);
    let listeners = "sum(' 00010000 ' in line and '/bind-' in line for line in open('/proc/net/unix'))";
    client.expect(listeners, "1");
    client.await_value(listeners, "0");
    server.run("s.send(b'still')");
    client.expect("s.recv(9)", "b'still'");
    client.block(&cluster, "s.recv(9)");
    cluster.kill_node(2);
    client.ends_with("ECONNRESET");
    client.expect("connect('s')", "ECONNREFUSED");
}

#[test]
#[ignore = "long"]
fn a_stopped_forwarder_is_continued() {
    let cluster = cluster!(2);
    let (mut server, mut client) = connected(&cluster);
    ssi_tests::faults::signal(&cluster.process(2, "ssi-forward"), rustix::process::Signal::STOP);
    server.run("s.send(b'still')");
    client.expect("s.recv(9)", "b'still'");
}
