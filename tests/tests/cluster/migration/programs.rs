//! Unmodified programs give the same result however often they move.

use super::{Script, can_move};
use ssi_tests::cluster;

/// Runs `program` on input that the test feeds in parts, so that every migration happens mid-run. Compares the output with that of a
/// run without migrations.
fn compare(program: &str, name: &str) {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let part = "seq $((n * 1000000)) $((n * 1000000 + 60000))";
    let run = |source: &str| format!("cd /; {source} | {program} | cksum; echo ${{PIPESTATUS[1]}}");
    let expected = cluster.ok(1, &run(&format!("for n in 1 2 3 4 5 6; do {part}; done")));
    let mut script = Script::start(
        &cluster,
        1,
        &format!(
            "exec 3>&1; {}",
            run(&format!("while read n; do echo sending >&3; {part}; done"))
                .replace("| cksum", "3>&- | cksum")
        ),
    );
    for (n, node) in (1..).zip([1, 2, 3, 1, 3, 2]) {
        script.send(&n.to_string());
        assert_eq!(script.line(), "sending");
        // Do not migrate during the first part of the input, which only ensures that the program has begun to read.
        if n > 1 {
            assert_eq!(
                cluster.ok(2, &format!("pid=$(pgrep -x {name}); migrate $pid {node} && where_pid $pid")),
                node.to_string()
            );
        }
    }
    assert_eq!([script.finish(), script.line()].join("\n"), expected);
}

#[test]
fn zstd_with_two_threads() {
    compare("zstd -T2 -9 -B512K", "zstd");
}

#[test]
#[ignore = "long"]
fn sha256sum() {
    compare("sha256sum", "sha256sum");
}

#[test]
#[ignore = "long"]
fn a_python_computation() {
    let program = "import math, sys\ntotal = 0.0\nfor line in sys.stdin:\n total += math.sin(int(line))\n if int(line) % 100 == 0: print(total)\nsys.exit(3)";
    compare(&format!("/usr/bin/python3 -c '{program}'"), "python3");
}

#[test]
fn streams_lose_no_byte_while_their_reader_stalls() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let source = "seq 3000000";
    let expected = cluster.ok(1, &format!("{source} | cksum"));
    // The reader takes 6 MB, enough for the flow-control window to grow, and then stalls until the test releases it.
    let reader = "{ head -c 6000000; echo stalled >&3; read <&4; cat; } | cksum";
    let mut script = Script::start(
        &cluster,
        1,
        &format!("cd /; exec 3>&1 4<&0; {source} | onnode 2 tee 3>&- 4<&- | {reader}"),
    );
    assert_eq!(script.line(), "stalled");
    cluster.ok(1, "migrate $(pgrep -x tee) 3 && migrate $(pgrep -x tee) 2");
    // A move back to the home node completes only when the reader has consumed the output in flight.
    let home = Script::start(&cluster, 2, "migrate --step $(pgrep -x tee) 1 < <(yes)");
    while home.line() != "finish" {}
    script.send("");
    assert_eq!(script.line(), expected);
}

#[test]
fn a_child_whose_streams_are_socket_pairs_can_still_shut_them_down() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let program = r#"
import socket, subprocess, sys
code = """import os, socket
os.write(1, b"a"); os.write(1, os.read(0, 1)); socket.socket(fileno=os.dup(1)).shutdown(socket.SHUT_WR)
os._exit(len(os.read(0, 1)) + 7)"""
for route in ["2"], ["2", "3"], ["2", "1"]:
    (ours, theirs), (output, written) = socket.socketpair(), socket.socketpair()
    child = subprocess.Popen([sys.executable, "-c", code], stdin=theirs, stdout=written)
    theirs.close(), written.close(), output.recv(1)
    for node in route:
        subprocess.run(["migrate", str(child.pid), node], check=True, stdout=sys.stderr)
    ours.send(b"b")
    rest = output.makefile().read()
    ours.shutdown(socket.SHUT_WR)
    print(rest, child.wait())"#;
    assert_eq!(cluster.ok(1, &format!("cd /; /usr/bin/python3 -c '{program}'")), "b 7\nb 7\nb 7");
}
