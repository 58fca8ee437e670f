//! `cargo xtask test-verbs`: the fabric's tests and the RDMA benchmarks, on Soft-RoCE in a virtual machine.
//!
//! Invariant: a host that cannot run the virtual machine skips the tests and prints why. Any other problem is a failure.

mod cluster_test;
mod perftest;
mod suite;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::paths::{self, root};
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, ScriptResult, quoted};
use suite::Suite;

/// Only a hung machine takes this long for the tests, even on a slow host.
const TESTS_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The timeout with the fault and soak tests of `--long`.
const LONG_TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// The share of a timeout reserved for boot and shutdown, so that the guest itself kills and reports a hung script.
const BOOT_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout of each benchmark pass: wall time, and instruction counts.
const BENCH_TIMEOUT: Duration = Duration::from_secs(400);
/// The timeout of a command given on the command line.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// The demo's script ends itself when it makes no progress. This limit is only for a guest whose kernel hangs.
const DEMO_TIMEOUT: Duration = Duration::from_secs(4 * 3_600);
/// The guest's RDMA nodes: two communicate, and the third takes no part.
const NODES: u32 = 3;
/// The name under which a skip or failure of the whole machine is reported.
const SUITE_TITLE: &str = "verbs in a virtual machine";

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
            println!("{}", skipped(SUITE_TITLE, &why).line());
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
    let mut all = tests(&machine, &[], options.long, TESTS_TIMEOUT, print)?;
    if options.bench {
        all += perftest::run(&machine, BENCH_TIMEOUT)?;
    }
    print!("{}", all.report());
    println!("all {:.1} s ({})", begin.elapsed().as_secs_f32(), machine.accelerator());
    println!("{}", all.line());
    if all.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Runs the tests that `filters` select, for `cargo xtask test`, which prints the failures and skips.
pub fn conformance(filters: &[String], long: bool, timeout: Duration) -> Result<TestSummary, Error> {
    if !filters.is_empty() && Suite::built(filters, long)?.is_empty() {
        return Ok(TestSummary::default());
    }
    println!("test: running the RDMA tests in a virtual machine");
    match machine(NODES) {
        Ok(Ok(machine)) => tests(&machine, filters, long, timeout, &mut |_| {}),
        Ok(Err(why)) => Ok(skipped(SUITE_TITLE, &why)),
        Err(error) => as_failure(error),
    }
}

/// Prepares a virtual machine, or returns why this host cannot run one.
fn machine(nodes: u32) -> Result<Result<MachineConfig, String>, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(Err(format!("the emulated machine is an x86-64, and this is {}", std::env::consts::ARCH)));
    }
    match setup::packages_for(Prerequisites::Verbs).and_then(|()| MachineConfig::ready(nodes)) {
        Ok(machine) => Ok(Ok(machine)),
        Err(Error::Missing(why)) => Ok(Err(why.lines().map(str::trim).collect::<Vec<_>>().join("; "))),
        Err(error) => Err(error),
    }
}

/// One skipped test.
pub fn skipped(name: &str, why: &str) -> TestSummary {
    TestSummary { skipped: 1, reasons: [(name.to_owned(), why.to_owned())].into(), ..TestSummary::default() }
}

/// Runs a test in a virtual machine. `run` gets the directory `target/NAME` and an empty disk in it, which are removed
/// afterwards. The test is skipped if a prerequisite is unavailable.
pub fn test_with_disk(
    title: &str,
    name: &str,
    run: impl FnOnce(&Path, &Path) -> Result<TestSummary, Error>,
) -> Result<TestSummary, Error> {
    const DISK_BYTES: u64 = 4 << 30;
    if !cfg!(target_arch = "x86_64") {
        return Ok(skipped(title, "the virtual machine needs an x86-64 host"));
    }
    let directory = paths::target()?.join(name);
    let disk = directory.join("disk");
    let _ = fs::remove_dir_all(&directory);
    let created = fs::create_dir(&directory).and_then(|()| fs::File::create(&disk)?.set_len(DISK_BYTES));
    let result =
        created.map_err(Error::io("create the machine's disk")).and_then(|()| run(&directory, &disk));
    let _ = fs::remove_dir_all(&directory);
    match result {
        Err(Error::Missing(why)) => Ok(skipped(title, &why)),
        result => result,
    }
}

/// Counts an error of the whole machine as one failed test. An interruption stays an error.
fn as_failure(error: Error) -> Result<TestSummary, Error> {
    if error.is_interruption() {
        Err(error)
    } else {
        Ok(TestSummary::failure(SUITE_TITLE, &error.to_string()))
    }
}

/// Runs the fabric's tests in one machine, and a whole node in a second one in parallel.
fn tests(
    machine: &MachineConfig,
    filters: &[String],
    long: bool,
    timeout: Duration,
    print: &mut dyn FnMut(&str),
) -> Result<TestSummary, Error> {
    let mut suite = Suite::built(filters, long)?;
    let timed = suite.split_off_timed();
    let timeout = if long { LONG_TIMEOUT } else { timeout.min(TESTS_TIMEOUT) };
    let mut run = |machine: &MachineConfig, suite: &Suite| {
        if suite.is_empty() {
            return Ok(TestSummary::default());
        }
        let mut scripts = suite.scripts(long, timeout.saturating_sub(BOOT_TIMEOUT));
        let modules = format!("MODULES={}\n", quoted(machine.module_root()));
        scripts.iter_mut().for_each(|script| script.line.insert_str(0, &modules));
        let outcomes = machine.run(&scripts, timeout, &mut |_, line| print(line));
        outcomes.map(|outcomes| suite.count(&scripts, &outcomes)).or_else(as_failure)
    };
    std::thread::scope(|scope| {
        let one_node =
            suite.one_node.as_ref().map(|script| scope.spawn(|| on_one_processor(machine, script)));
        let (begin, mut all) = (Instant::now(), run(machine, &suite)?);
        all.note_duration(SUITE_TITLE, begin.elapsed(), timeout);
        all += run(&machine.counting(), &timed)?;
        if let Some(one_node) = one_node {
            all += one_node.join().expect("running a machine does not panic")?;
        }
        Ok(all)
    })
}

/// Runs one script as a test, in a machine of its own.
pub fn run_as_test(script: &GuestScript) -> Result<TestSummary, Error> {
    match machine(2)? {
        Ok(machine) => on_one_processor(&machine, script),
        Err(why) => Ok(skipped(&script.title, &why)),
    }
}

fn on_one_processor(machine: &MachineConfig, script: &GuestScript) -> Result<TestSummary, Error> {
    let (begin, timeout) = (Instant::now(), script.timeout + 3 * BOOT_TIMEOUT);
    let outcomes = machine.uniprocessor().run(std::slice::from_ref(script), timeout, &mut |_, _| {});
    let mut summary = outcomes.map(|outcomes| as_one_test(script, &outcomes[0])).or_else(as_failure)?;
    summary.note_duration(&script.title, begin.elapsed(), script.timeout);
    Ok(summary)
}

/// Runs the user's command in the machine.
fn run_command(machine: &MachineConfig, words: &[String]) -> Result<(), Error> {
    let here = std::env::current_dir().unwrap_or_else(|_| root());
    let line: Vec<String> = words.iter().map(quoted).collect();
    // A single argument is a shell line; several are a command and its arguments.
    let line = if words.len() == 1 { words[0].clone() } else { line.join(" ") };
    let line = format!("cd {} 2> /dev/null || cd /\n{line}", quoted(&here));
    let script = GuestScript { title: words.join(" "), line, timeout: COMMAND_TIMEOUT };
    run_printing(machine, script)
}

/// Runs the demo's checkpoint job on a cluster in the machine: with the default security, and then without encryption.
pub fn checkpoint_demo(nodes: u32) -> Result<(), Error> {
    // With the host's clock, a busy host would make the nodes miss their leases and handshakes.
    let machine = machine(nodes)?.map_err(Error::Missing)?.counting();
    setup::packages_for(Prerequisites::VerbsObservers)?;
    for security in ["default", "authenticated"] {
        println!("booting a virtual machine with Soft-RoCE ({})", machine.accelerator());
        let mut script = cluster_test::with_heat("the checkpoint job", include_str!("verbs/checkpoint.sh"))?;
        script.line.insert_str(0, &format!("SECURITY={security}\n"));
        run_printing(&machine, GuestScript { timeout: DEMO_TIMEOUT, ..script })?;
    }
    Ok(())
}

/// Prints the filesystem's write bandwidth on Soft-RoCE beside `ib_write_bw`, and its instructions beside those over TCP.
pub fn bench_fs() -> Result<(), Error> {
    let script =
        format!("{} fs-rdma /tmp/n1 rxe1a rxe2a", quoted(paths::target()?.join("release/ssi-benches")));
    match machine(2)? {
        Ok(machine) => {
            run_printing(&machine, cluster_test::on_cluster("fs.rdma", &script)?)?;
            let counting = machine.counting();
            for transport in ["verbs", "tcp"] {
                let mut script =
                    cluster_test::on_cluster("fs.instructions", include_str!("verbs/instructions.sh"))?;
                script.line.insert_str(0, &format!("TRANSPORT={transport}\n"));
                run_printing(&counting, script)?;
            }
        }
        Err(why) => println!("skipped: fs.rdma: {why}"),
    }
    Ok(())
}

/// Prints the fabric's latency and bandwidth on Soft-RoCE beside perftest's.
pub fn bench_fabric() -> Result<(), Error> {
    let all = match machine(2)? {
        Ok(machine) => perftest::run(&machine, BENCH_TIMEOUT)?,
        Err(why) => skipped("fabric", &why),
    };
    print!("{}", all.report());
    if all.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Runs one script, which must succeed, and prints its output.
fn run_printing(machine: &MachineConfig, script: GuestScript) -> Result<(), Error> {
    let (command, timeout) = (script.title.clone(), script.timeout + BOOT_TIMEOUT);
    let outcomes = machine.run(&[script], timeout, &mut |_, line| println!("{line}"))?;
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
pub fn as_one_test(script: &GuestScript, outcome: &ScriptResult) -> TestSummary {
    match outcome.code {
        Some(0) => TestSummary { passed: 1, ..TestSummary::default() },
        code => TestSummary::failure(&script.title, &format!("{}{}", outcome.text, ended(code))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_that_did_not_end_well_has_failed() {
        let script = GuestScript { title: "ping".into(), line: String::new(), timeout: TESTS_TIMEOUT };
        let count = |code| as_one_test(&script, &ScriptResult { text: "said\n".into(), code }).failures;
        assert!(count(Some(0)).is_empty());
        assert_eq!(count(Some(3)), [("ping".to_owned(), "said\nended with exit code 3".to_owned())]);
        assert!(count(None)[0].1.contains("the machine ended"));
    }
}
