//! `cargo xtask test-verbs`: the fabric's tests and the RDMA benchmarks, on Soft-RoCE in a virtual machine.
//!
//! Invariant: a host that cannot run the virtual machine skips the tests and prints why. Any other problem is a failure.

mod figures;
mod main_job;
mod suite;

use std::time::{Duration, Instant};

use crate::error::Error;
use crate::place::{self, root};
use crate::setup::{self, Purpose};
use crate::tally::Tally;
use crate::vm::{Machine, Outcome, Part, quoted};
use suite::Suite;

/// Only a hung machine takes this long for the tests, even on a slow host.
const TESTS_LIMIT: Duration = Duration::from_secs(20 * 60);
/// The timeout with the fault and soak tests of `--long`.
const LONG_LIMIT: Duration = Duration::from_secs(45 * 60);
/// The share of a timeout reserved for boot and shutdown, so that the guest itself kills and reports a hung script.
const BOOT_LIMIT: Duration = Duration::from_secs(40);
/// The timeout of each benchmark pass: wall time, and instruction counts.
const FIGURES_LIMIT: Duration = Duration::from_secs(400);
/// The timeout of a command given on the command line.
const COMMAND_LIMIT: Duration = Duration::from_secs(600);
/// Two nodes communicate, and the third takes no part.
const NODES: u32 = 3;
/// The name under which a skip or failure of the whole machine is reported.
const WHOLE: &str = "verbs in a virtual machine";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Also benchmark against perftest
    #[arg(long)]
    bench: bool,
    /// Emulate one processor at 1 ns an instruction, for timings without noise
    #[arg(long)]
    count: bool,
    /// The number of nodes, 2 to 8
    #[arg(long, value_name = "N", default_value_t = NODES, value_parser = clap::value_parser!(u32).range(2..=8))]
    nodes: u32,
    /// Add fault and soak tests, and an MPI job over verbs
    #[arg(long)]
    long: bool,
    /// Run this, given after `--`, instead of the tests; a single argument is a shell line
    command: Vec<String>,
}

/// Runs `cargo xtask test-verbs`.
pub fn command(options: &Options) -> Result<(), Error> {
    let machine = match machine(options.nodes)? {
        Ok(machine) => machine,
        Err(why) => {
            println!("skipped: test-verbs: {why}");
            println!("{}", skipped(WHOLE, &why).line());
            return Ok(());
        }
    };
    let machine = if options.count { machine.counting() } else { machine };
    if !options.command.is_empty() {
        return run_command(&machine, &options.command);
    }
    let begin = Instant::now();
    // Show only the tests' progress lines. The final report repeats the output of failed tests.
    let print = &mut |line: &str| {
        if line.starts_with("test ") && !line.starts_with("test result:") {
            println!("{line}");
        }
    };
    let mut all = tests(&machine, &[], options.long, TESTS_LIMIT, print)?;
    if options.bench {
        all += figures::measured(&machine, FIGURES_LIMIT)?;
    }
    print!("{}", all.report());
    println!("all {:.1} s ({})", begin.elapsed().as_secs_f32(), machine.accelerator());
    println!("{}", all.line());
    if all.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Runs the tests that `filters` select, for `cargo xtask test`, which prints the failures and skips.
pub fn conformance(filters: &[String], long: bool, limit: Duration) -> Result<Tally, Error> {
    if !filters.is_empty() && Suite::built(filters, long)?.is_empty() {
        return Ok(Tally::default());
    }
    println!("test: running the RDMA tests in a virtual machine");
    match machine(NODES) {
        Ok(Ok(machine)) => tests(&machine, filters, long, limit, &mut |_| {}),
        Ok(Err(why)) => Ok(skipped(WHOLE, &why)),
        Err(error) => broken(error),
    }
}

/// Prepares a virtual machine, or returns why this host cannot run one.
fn machine(nodes: u32) -> Result<Result<Machine, String>, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(Err(format!("the emulated machine is an x86-64, and this is {}", std::env::consts::ARCH)));
    }
    match setup::packages_for(Purpose::Verbs).and_then(|()| Machine::ready(nodes)) {
        Ok(machine) => Ok(Ok(machine)),
        Err(Error::Missing(why)) => Ok(Err(why.lines().map(str::trim).collect::<Vec<_>>().join("; "))),
        Err(error) => Err(error),
    }
}

/// One skipped test.
pub fn skipped(name: &str, why: &str) -> Tally {
    Tally { skipped: 1, reasons: [(name.to_owned(), why.to_owned())].into(), ..Tally::default() }
}

/// Counts an error of the whole machine as one failed test. An interruption stays an error.
fn broken(error: Error) -> Result<Tally, Error> {
    if error.is_interruption() { Err(error) } else { Ok(Tally::broken(WHOLE, &error.to_string())) }
}

/// Runs the fabric's tests in one machine, and a whole node in a second one in parallel.
fn tests(
    machine: &Machine,
    filters: &[String],
    long: bool,
    limit: Duration,
    print: &mut dyn FnMut(&str),
) -> Result<Tally, Error> {
    let suite = Suite::built(filters, long)?;
    let limit = if long { LONG_LIMIT } else { limit.min(TESTS_LIMIT) };
    let parts = suite.parts(long, limit.saturating_sub(BOOT_LIMIT));
    std::thread::scope(|scope| {
        let one_node = suite.one_node.as_ref().map(|part| scope.spawn(|| on_one_processor(machine, part)));
        let outcomes = machine.run(&parts, limit, &mut |_, line| print(line));
        let mut all = outcomes.map(|outcomes| suite.counted(&parts, &outcomes)).or_else(broken)?;
        if let Some(one_node) = one_node {
            all += one_node.join().expect("running a machine does not panic")?;
        }
        Ok(all)
    })
}

/// Runs one script as a test, in a machine of its own.
pub fn alone(part: &Part) -> Result<Tally, Error> {
    match machine(2)? {
        Ok(machine) => on_one_processor(&machine, part),
        Err(why) => Ok(skipped(&part.title, &why)),
    }
}

fn on_one_processor(machine: &Machine, part: &Part) -> Result<Tally, Error> {
    let limit = part.limit + 3 * BOOT_LIMIT;
    let outcomes = machine.uniprocessor().run(std::slice::from_ref(part), limit, &mut |_, _| {});
    outcomes.map(|outcomes| one_test(part, &outcomes[0])).or_else(broken)
}

/// Runs the user's command in the machine.
fn run_command(machine: &Machine, words: &[String]) -> Result<(), Error> {
    let here = std::env::current_dir().unwrap_or_else(|_| root());
    let line: Vec<String> = words.iter().map(quoted).collect();
    // A single argument is a shell line; several are a command and its arguments.
    let line = if words.len() == 1 { words[0].clone() } else { line.join(" ") };
    let line = format!("cd {} 2> /dev/null || cd /\n{line}", quoted(&here));
    let part = Part { title: words.join(" "), line, limit: COMMAND_LIMIT };
    run_printing(machine, part)
}

/// Runs the demo's checkpoint job on a cluster in the machine.
pub fn checkpoint_demo(nodes: u32) -> Result<(), Error> {
    let machine = machine(nodes)?.map_err(Error::Missing)?;
    println!("booting a virtual machine with Soft-RoCE ({})", machine.accelerator());
    run_printing(&machine, main_job::with_heat("the checkpoint job", include_str!("verbs/checkpoint.sh"))?)
}

/// Prints the filesystem's write bandwidth on Soft-RoCE beside `ib_write_bw`.
pub fn bench_fs() -> Result<(), Error> {
    let script =
        format!("{} fs-rdma /tmp/n1 rxe1a rxe2a", quoted(place::target()?.join("release/ssi-benches")));
    match machine(2)? {
        Ok(machine) => run_printing(&machine, main_job::on_cluster("fs.rdma", &script)?)?,
        Err(why) => println!("skipped: fs.rdma: {why}"),
    }
    Ok(())
}

/// Prints the fabric's latency and bandwidth on Soft-RoCE beside perftest's.
pub fn bench_fabric() -> Result<(), Error> {
    let all = match machine(2)? {
        Ok(machine) => figures::measured(&machine, FIGURES_LIMIT)?,
        Err(why) => skipped("fabric", &why),
    };
    print!("{}", all.report());
    if all.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Runs one script, which must succeed, and prints its output.
fn run_printing(machine: &Machine, part: Part) -> Result<(), Error> {
    let command = part.title.clone();
    let outcomes = machine.run(&[part], COMMAND_LIMIT, &mut |_, line| println!("{line}"))?;
    match outcomes.first().and_then(|outcome| outcome.code) {
        Some(0) => Ok(()),
        code => {
            let why = format!("in the machine: {}", ended(code));
            Err(Error::Command { why, command, output: "(see above)".to_owned() })
        }
    }
}

/// Describes a script's exit code.
fn ended(code: Option<i32>) -> String {
    match code {
        Some(137) => "was not over in time, or was killed".to_owned(),
        Some(code) => format!("ended with exit code {code}"),
        None => "the machine ended before it".to_owned(),
    }
}

/// Counts a script as one test, which passes with exit code 0.
pub fn one_test(part: &Part, outcome: &Outcome) -> Tally {
    match outcome.code {
        Some(0) => Tally { passed: 1, ..Tally::default() },
        code => Tally::broken(&part.title, &format!("{}{}", outcome.text, ended(code))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_that_did_not_end_well_has_failed() {
        let part = Part { title: "ping".into(), line: String::new(), limit: TESTS_LIMIT };
        let count = |code| one_test(&part, &Outcome { text: "said\n".into(), code }).failures;
        assert!(count(Some(0)).is_empty());
        assert_eq!(count(Some(3)), [("ping".to_owned(), "said\nended with exit code 3".to_owned())]);
        assert!(count(None)[0].1.contains("the machine ended"));
    }
}
