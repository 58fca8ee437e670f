//! Sockets, FIFOs and System V objects: within a node, and between two over encrypted TCP.

mod local;

pub use local::programs as local_programs;

use crate::Error;
use crate::areas::cluster::{cluster, number};
use crate::areas::print;
use ssi_benches::PerformanceGoal::{AtLeast, AtMost};
use ssi_benches::{Unit, alternate};
use std::process::Command;

/// The machine drifts by more than the targets allow, so the sides alternate in many short blocks.
const BLOCKS: usize = 81;
const THROUGHPUT_BLOCKS: usize = 5;
const NODE_2: &str = "10.77.0.2";

pub fn local_calls() -> Result<(), Error> {
    with_program(local::calls)
}

pub fn between_nodes() -> Result<(), Error> {
    with_program(remote)
}

fn with_program(measure: fn(&str) -> Result<(), Error>) -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let program = dir.path().join("ipc").display().to_string();
    let source = format!("{program}.c");
    std::fs::write(&source, include_str!("ipc.c"))?;
    if !Command::new("cc").args(["-O2", "-o", &program, &source]).status()?.success() {
        return Err("ipc.c does not compile".into());
    }
    measure(&program)
}

fn remote(program: &str) -> Result<(), Error> {
    let cluster = cluster(2, &["--no-shm", "--security", "encrypted"])?;
    cluster.ok(
        2,
        &format!("{program} serve /ssi/socket && {program} serve {NODE_2} && {program} drain /ssi/fifo"),
    );
    let set = cluster.ok(2, "ipcmk -S 1 | grep -o '[0-9]*$'");
    let pid = cluster.ok(2, "pgrep -nx ipc");
    let on =
        |node, workload: &str, argument: &str| number(cluster.command(node, &[program, workload, argument]));
    let blocks = alternate(BLOCKS, || on(1, "ping", "/ssi/socket"), || on(1, "ping", NODE_2))?;
    print("pm.ipc.socket.roundtrip", &blocks, "tcp", Unit::Micros, AtMost(10.0));
    let blocks = alternate(BLOCKS, || on(1, "semop", &set), || on(1, "kill", &pid))?;
    print("pm.ipc.semop.remote", &blocks, "kill", Unit::Micros, AtMost(1.3));
    for (name, workload, least) in [("socket", "pour", 0.15), ("fifo", "pour-fifo", 0.08)] {
        let blocks = alternate(
            THROUGHPUT_BLOCKS,
            || on(1, workload, &format!("/ssi/{name}")),
            || super::pipe::peer(&cluster),
        )?;
        print(&format!("pm.ipc.{name}.throughput"), &blocks, "iperf3", Unit::MibPerSecond, AtLeast(least));
    }
    Ok(())
}
