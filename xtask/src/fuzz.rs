//! `cargo xtask fuzz`: runs the fuzzers in fuzz/, all at the same time.
//!
//! It is not part of `test`: a random search would make an unchanged commit fail.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::error::Error;
use crate::paths::{self, cargo};
use crate::run::{Cmd, RunningCmd};

const TARGETS: [&str; 7] = ["frames", "token", "pbs_script", "host_file", "pmi", "wiki", "checkpoint"];
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The seconds after which one input counts as a hang. Fuzzers that share a core are slow.
const INPUT_TIMEOUT_S: u32 = 120;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The fuzzers to run [default: all]
    #[arg(value_name = "FUZZER", value_parser = TARGETS)]
    targets: Vec<String>,
    /// How long they run
    #[arg(long, value_name = "N", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

/// Runs `cargo xtask fuzz`.
pub fn command(options: &Options) -> Result<(), Error> {
    if cargo("fuzz --version").checked().is_err() {
        println!("fuzz: cargo-fuzz is missing; installing it, which takes some minutes");
        cargo("install cargo-fuzz --locked").on_terminal()?;
    }
    let directory = paths::target()?.join("fuzz");
    let host = Cmd::line("rustc --print host-tuple").checked()?.text().trim().to_owned();
    // Sanitizers need a nightly compiler. The build has overflow checks and debug assertions.
    cargo("fuzz build --dev --sanitizer none --target")
        .args([&host, "--target-dir"])
        .args([&directory])
        .on_terminal()?;
    let is_chosen =
        |name: &&str| options.targets.is_empty() || options.targets.iter().any(|chosen| chosen == name);
    let start =
        |name| Ok((name, start(&directory, &directory.join(&host).join("debug"), name, options.seconds)?));
    let mut running = TARGETS.into_iter().filter(is_chosen).map(start).collect::<Result<Vec<_>, Error>>()?;
    println!("fuzz: running {} fuzzers for {} s", running.len(), options.seconds);
    let mut has_failed = false;
    while !running.is_empty() {
        let (name, mut fuzzer) = running.remove(0);
        fuzzer.pump(POLL_INTERVAL, true)?;
        if fuzzer.has_ended()? {
            has_failed |= !report(name, fuzzer)?;
        } else {
            running.push((name, fuzzer));
        }
    }
    if has_failed { Err(Error::TestsFailed) } else { Ok(()) }
}

fn start(directory: &Path, built: &Path, name: &str, seconds: u32) -> Result<RunningCmd, Error> {
    let (corpus, findings) = (directory.join("corpus").join(name), directory.join("findings"));
    for needed in [&corpus, &findings] {
        fs::create_dir_all(needed).map_err(Error::io(format!("make {}", needed.display())))?;
    }
    Cmd::new([built.join(name), corpus.clone()])
        .args([
            format!("-max_total_time={seconds}"),
            format!("-timeout={INPUT_TIMEOUT_S}"),
            format!("-artifact_prefix={}/{name}-", findings.display()),
            "-print_final_stats=1".to_owned(),
            "-verbosity=0".to_owned(),
        ])
        .env("SSI_FUZZ_CORPUS", corpus)
        .start()
}

/// Prints the result of a fuzzer that has ended. False if it has found something.
fn report(name: &str, mut fuzzer: RunningCmd) -> Result<bool, Error> {
    let output = fuzzer.wait(Duration::ZERO).map(|status| (status.success(), fuzzer.text()));
    let (is_clean, text) = output?;
    let executions = text.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    let verdict = if is_clean { "ok" } else { "FAILED" };
    println!("fuzz.{name}: {} executions, {verdict}", executions.unwrap_or("no").trim());
    if !is_clean {
        println!("{text}");
    }
    Ok(is_clean)
}
