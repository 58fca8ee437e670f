//! Processes: what the view costs a local system call, what a foreign kill and another foreign call take, how fast commands start elsewhere, what reading
//! /proc takes, and what the death of a node costs the others.

mod origin;
mod pipe;
mod proc;
mod starts;

use super::cluster::{cluster, in_view, on_host};
use super::fabric::pair::Pair;
use super::print;
use crate::Error;
use ssi_benches::{Figure, Target, Unit, alternate};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const BLOCKS: usize = 9;

/// Measures and prints those groups of figures of which one has `part` in its name.
pub fn run(part: &str) -> Result<(), Error> {
    type Group = fn() -> Result<(), Error>;
    let groups: [(&[&str], Group); 4] = [
        (&["pm.syscall", "pm.kill.remote", "pm.getpriority.remote"], calls),
        (&["pm.onnode.true", "pm.rexec.true"], starts::run),
        (&["pm.ps", "pm.stat"], proc::run),
        (&["pm.pipe"], pipe::run),
    ];
    for (names, measure) in groups {
        if names.iter().any(|name| name.contains(part)) {
            measure()?;
        }
    }
    origin::run(part)
}

fn calls() -> Result<(), Error> {
    let cluster = cluster(2, &[])?;
    println!("# bare: outside, under a filter that allows everything");
    for (call, limit) in [("getpid", 1.25), ("kill", 1.25), ("open", 1.1), ("fork", 1.05)] {
        let probe = ["call", call];
        let blocks = alternate(BLOCKS, || in_view(&cluster, 1, &probe), || on_host(&probe))?;
        print(&format!("pm.syscall.{call}"), &blocks, "outside", Unit::Micros, Target::AtMost(limit));
        let blocks = alternate(BLOCKS, || on_host(&["call", call, "filtered"]), || on_host(&probe))?;
        print(&format!("pm.syscall.{call}.bare"), &blocks, "outside", Unit::Micros, Target::None);
    }
    let mut target = cluster.command(2, &["sh", "-c", "echo $$; exec sleep 1000"]);
    let mut target = target.stdout(Stdio::piped()).spawn()?;
    let mut pid = String::new();
    BufReader::new(target.stdout.take().ok_or("no output")?).read_line(&mut pid)?;
    // As the two daemons talk: over shared memory, both asleep until something comes.
    let call =
        Pair::new("ours.serve shm encrypted sleep", "ours.call shm encrypted sleep 20000 1 1").unpinned();
    let kill = || in_view(&cluster, 1, &["kill", pid.trim()]);
    let blocks = alternate(BLOCKS, kill, || call.block()?.value("p50"))?;
    print("pm.kill.remote.p50", &blocks, "fabric-call", Unit::Micros, Target::AtMost(1.5));
    println!(
        "# bare: a trapped call that a thread of the same process answers at once, without any other node"
    );
    let blocks = alternate(BLOCKS, || on_host(&["trap"]), || call.block()?.value("p50"))?;
    print("pm.kill.bare.p50", &blocks, "fabric-call", Unit::Micros, Target::None);
    let values: Result<Vec<f64>, Error> =
        (0..BLOCKS).map(|_| in_view(&cluster, 1, &["getpriority", pid.trim()])).collect();
    if let Some(figure) = Figure::alone("pm.getpriority.remote.p50", &values?, Unit::Micros) {
        println!("{figure}   {}", figure.spread());
    }
    target.kill()?;
    target.wait()?;
    Ok(())
}
