//! Runs the fabric's benchmark against perftest, between two nodes of the virtual machine.
//!
//! Invariant: only a release build is measured, and a benchmark that cannot run counts as a failed test.

use std::time::Duration;

use super::one_test;
use crate::error::Error;
use crate::place;
use crate::tally::Tally;
use crate::vm::{Machine, Part, quoted};

/// Prints one line per result: wall time with both ends polling, then instruction counts with both ends sleeping. Counting uses
/// one processor, on which a polling process would spin for its whole time slice.
pub fn measured(machine: &Machine, limit: Duration) -> Result<Tally, Error> {
    place::build(crate::bench::BUILD)?;
    println!("in time: noisy, for the processors are emulated");
    let mut all = taken(machine, "poll", limit)?;
    println!(
        "in instructions of the processor, the kernel's and all: 1 us is 1,000, 1 MiB/s is 1 MiB in 10^9"
    );
    all += taken(&machine.counting(), "sleep", limit)?;
    Ok(all)
}

fn taken(machine: &Machine, wait: &str, limit: Duration) -> Result<Tally, Error> {
    let program = place::target()?.join("release/ssi-benches");
    let line = format!("exec {} fabric-verbs {wait} rxe1a rxe2a", quoted(&program));
    let part = Part { title: format!("verbs beside perftest, {wait}"), line, limit };
    let print = &mut |_, line: &str| {
        if line.starts_with('#') || line.starts_with("fabric.") {
            println!("{line}");
        }
    };
    let outcomes = machine.run(std::slice::from_ref(&part), limit, print)?;
    Ok(outcomes.first().map_or_else(Tally::default, |outcome| one_test(&part, outcome)))
}
