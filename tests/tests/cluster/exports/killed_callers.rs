//! The last request of a killed process comes before those of its successors.

use super::{LIMIT, Program, export_directory};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, wait_until};

/// Begins a call on node 1, and returns the program's pid once it waits for the reply.
fn block(cluster: &Cluster, program: &mut Program, call: &str) -> String {
    let pid = program.eval("getpid()");
    program.begin(call);
    wait_until(call, LIMIT, || cluster.ok(1, &format!("cat /proc/{pid}/wchan")) == "request_wait_answer");
    pid
}

#[test]
fn a_killed_writers_data_lands_before_its_successors_and_before_its_lock_passes_on() {
    let cluster = root_cluster!(2, "--no-shm");
    export_directory(&cluster);
    let [mut killed, mut successor, mut remote] = [1, 1, 2].map(|node| Program::on(&cluster, node));
    for program in [&mut killed, &mut successor, &mut remote] {
        program.run("f := open('/exported/f', O_RDWR | O_CREAT)");
    }
    // A child keeps the file open, because a write that came after its release would merely fail.
    killed.run("fork() or [closerange(0, 3), signal.pause()]");
    killed.run("lockf(f, LOCK_EX), ftruncate(f, 8 << 20), pwrite(f, b'-', 0)");
    remote.begin("lockf(f, LOCK_EX) or pwrite(f, b'R', 1)");
    let owner = cluster.process(2, "ssi-forward");
    signal(&owner, Signal::STOP);
    // The short requests that follow would pass this long one on the fabric.
    let pid = block(&cluster, &mut killed, "pwrite(f, b'k' * (1 << 20), 0)");
    cluster.ok(1, &format!("kill -KILL {pid}"));
    killed.0.wait().unwrap();
    // On a slow machine, the watchdog may have continued the owner by now.
    signal(&owner, Signal::STOP);
    block(&cluster, &mut successor, "pwrite(f, b'S', 0)");
    signal(&owner, Signal::CONT);
    assert_eq!([successor.result(), remote.result()], ["1", "1"]);
    successor.await_value("pread(f, 1, 2)", "b'k'");
    successor.expect("pread(f, 3, 0)", "b'SRk'");
}
