//! Runs the fabric's benchmark against perftest and against its own encrypted TCP, between two nodes of the virtual machine.
//!
//! Invariant: only a release build is measured, and a benchmark that cannot run counts as a failed test.

use std::time::Duration;

use super::{as_one_test, cluster_test};
use crate::error::Error;
use crate::paths;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, quoted};

/// Prints one line per result: wall time with both ends polling, then instruction counts with both ends sleeping. Counting uses
/// one processor, on which a polling process would spin for its whole time slice.
pub fn run(machine: &MachineConfig, timeout: Duration) -> Result<TestSummary, Error> {
    setup::packages_for(Prerequisites::VerbsObservers)?;
    paths::build(crate::bench::BUILD)?;
    println!("in time: noisy, for the processors are emulated");
    let mut all = run_pass(machine, "poll", timeout)?;
    println!(
        "in instructions of the processor, the kernel's and all: 1 us is 1,000, 1 MiB/s is 1 MiB in 10^9"
    );
    all += run_pass(&machine.counting(), "sleep", timeout)?;
    let line = format!("BENCHES={}\n{}", benches()?, include_str!("encrypted_instructions.sh"));
    all += run_script(&machine.counting(), &GuestScript { title: "encrypted verbs".into(), line, timeout })?;
    all +=
        run_script(machine, &cluster_test::on_cluster("registrations", include_str!("registrations.sh"))?)?;
    Ok(all)
}

fn run_pass(machine: &MachineConfig, wait: &str, timeout: Duration) -> Result<TestSummary, Error> {
    let line = format!("exec {} fabric-verbs {wait} rxe1a rxe2a", benches()?);
    run_script(machine, &GuestScript { title: format!("verbs beside perftest, {wait}"), line, timeout })
}

/// The benchmark program's path, quoted for the shell.
fn benches() -> Result<String, Error> {
    Ok(quoted(paths::target()?.join("release/ssi-benches")))
}

fn run_script(machine: &MachineConfig, script: &GuestScript) -> Result<TestSummary, Error> {
    let print = &mut |_, line: &str| {
        if line.starts_with('#') || line.starts_with("fabric.") {
            println!("{line}");
        }
    };
    let outcomes = machine.run(std::slice::from_ref(script), script.timeout, print)?;
    Ok(outcomes.first().map_or_else(TestSummary::default, |outcome| as_one_test(script, outcome)))
}
