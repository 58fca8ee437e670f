//! `cargo xtask test`: set-up, lint, build and tests. The last line is `N passed, N failed, N skipped`.

mod changed;
mod parts;
mod runner;
mod starvation;
mod tmpfs;

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::ValueEnum as _;

use crate::debian::Release;
use crate::error::Error;
use crate::paths::{self, cargo, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::surroundings;
use crate::workspace::{self, Package};
use crate::{dist, kernel_update, layers, lint, low_memory, mixed, shared_disk, shares, system, verbs};
pub use parts::Part;
pub use runner::names;
use runner::{RunLength, Test};

/// Always the whole workspace: cargo skips what is unchanged, while `-p` would rebuild dependencies with other features.
pub const BUILD: &str = "build --workspace --lib --bin ssi --bin ssi-quick --tests";
/// The part of it that the cluster tests need.
pub const CLUSTER_BUILD: &str = "build --workspace --lib --bin ssi --bin ssi-quick --test cluster";
/// How often `--long` runs every test. The first round is at full length.
const LONG_ROUNDS: u32 = 20;
/// Only a hung step takes this long, even on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The packages that the virtual machine exercises or that set it up.
const VM_PACKAGES: [&str; 3] = ["fabric", "node", "xtask"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run only the tests whose `PACKAGE NAME` contains one of these
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Build and run only the end-to-end tests on local clusters
    #[arg(long)]
    cluster: bool,
    /// Test only what uncommitted changes can affect
    #[arg(long)]
    changed: bool,
    /// As --changed, for all changes since COMMIT
    #[arg(long, value_name = "COMMIT")]
    since: Option<String>,
    /// Add soak tests and a sweep of fresh seeds
    #[arg(long)]
    long: bool,
    /// Run only this part of --long
    #[arg(long, value_enum, requires = "long", conflicts_with_all = ["filters", "cluster"])]
    part: Option<Part>,
    /// Run each test N times, and the simulations once [default: 1; with --long: 20]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: Option<u32>,
    /// Leave the tests half of each processor's time, and keep their disk busy with syncs
    #[arg(long, conflicts_with = "long")]
    starve: bool,
    /// Skip the layer check, rustfmt and clippy
    #[arg(long)]
    no_lint: bool,
    /// Build and test in a bootstrapped root of this system; needs root
    #[arg(long, value_enum)]
    system: Option<Release>,
}

impl Options {
    /// The arguments that ask for the same run, without `--system`.
    fn arguments(&self) -> Vec<String> {
        let Self { filters, cluster, changed, since, long, part, rounds, starve, no_lint, system: _ } = self;
        let flags = [
            ("cluster", cluster),
            ("changed", changed),
            ("long", long),
            ("starve", starve),
            ("no-lint", no_lint),
        ];
        let mut words: Vec<_> =
            flags.iter().filter(|(_, is_set)| **is_set).map(|(name, _)| format!("--{name}")).collect();
        words.extend(since.iter().map(|commit| format!("--since={commit}")));
        words.extend(part.map(Part::flag));
        words.extend(rounds.map(|count| format!("--rounds={count}")));
        words.into_iter().chain(["--".into()]).chain(filters.iter().cloned()).collect()
    }

    fn is_whole(&self) -> bool {
        self.filters.is_empty() && !self.cluster
    }

    fn includes(&self, part: Part) -> bool {
        self.part.is_none_or(|chosen| chosen == part)
    }

    fn build(&self) -> &'static str {
        if self.cluster { CLUSTER_BUILD } else { BUILD }
    }
}

/// Runs `cargo xtask test`.
pub fn command(options: &Options) -> Result<(), Error> {
    if let Some(release) = options.system {
        return in_system(release, options);
    }
    let begin = Instant::now();
    let rounds = options.rounds.unwrap_or(if options.long { LONG_ROUNDS } else { 1 });
    let packages = selected_packages(options)?;
    if packages.is_empty() {
        layers::check()?;
        println!("{}", TestSummary::default().line());
        return Ok(());
    }
    setup::ready_for(Prerequisites::Tests)?;
    setup::unpack_test_tools()?;
    if options.long {
        setup::packages_for(Prerequisites::LongTests)?;
        setup::slurm()?;
        setup::queue_clients()?;
        setup::promtool()?;
        setup::postgresql()?;
        crate::provision::set_up()?;
    }
    if !options.no_lint {
        lint::command()?;
    }
    let prepared = begin.elapsed().as_secs();
    let built = paths::build(options.build())?.as_secs();
    let begin = Instant::now();
    let run = || run_tests(options, &packages, rounds);
    let all = if options.starve {
        let (all, load) = starvation::beside_load(run)?;
        println!("{}", load.line());
        all?
    } else {
        run()?
    };
    // A part may have nothing to do, as that of Debian 13 on Debian 13.
    if all == TestSummary::default() && options.part.is_none() {
        return Err(Error::Usage(format!("no test matches `{}`", options.filters.join(" "))));
    }
    print!("{}{}{}", all.report(), all.near_limits(), all.recap());
    println!("set-up and lint {prepared} s, build {built} s, tests {} s", begin.elapsed().as_secs());
    println!("{}", all.line());
    if all.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Runs the README's commands in another system. The demo is left out if only some tests are wanted.
fn in_system(release: Release, options: &Options) -> Result<(), Error> {
    if options.is_whole() {
        system::cargo(release)?.args(["xtask", "demo"]).on_terminal()?;
    }
    match system::cargo(release)?.args(["xtask", "test"]).args(options.arguments()).on_terminal() {
        // It has printed the reason or the summary, which must be the last line.
        Err(Error::Command { .. }) => Err(Error::TestsFailed),
        result => result,
    }
}

/// Runs `cargo xtask test-netboot`.
pub fn netboot() -> Result<(), Error> {
    setup::ready_for(Prerequisites::Tests)?;
    crate::provision::set_up()?;
    paths::build("build --workspace --bins --test cluster")?;
    let run = cargo(
        "test --workspace --test cluster -- --ignored --nocapture --test-threads=1 provision::netboot::",
    );
    let _surroundings = surroundings::Surroundings::new()?;
    let run = surroundings::for_any_test(run);
    let summary = runner::outcome("netboot", &run.env("SSI_TEST_LONG", "1"), TIMEOUT)?;
    summary.conclude()
}

/// Runs one test of [`CLUSTER_BUILD`], with further variables.
pub fn one_cluster_test(name: &str, variables: &[(&str, &Path)]) -> Result<TestSummary, Error> {
    let built =
        cargo(CLUSTER_BUILD).args(["--quiet", "--message-format=json"]).timeout(TIMEOUT).checked()?.text();
    let missing = || Error::check("the cluster tests include this one", name);
    let (_, program) = built.lines().find_map(test_program).ok_or_else(missing)?;
    let run = Cmd::new([program]).args(["--exact", name, "--include-ignored", "--nocapture", "--quiet"]);
    let run = run.isolated().env("TMPDIR", surroundings::temporary_directory());
    let run = variables.iter().fold(run, |run, (variable, value)| run.env(variable, value));
    let around = surroundings::Surroundings::new()?;
    let summary = runner::outcome(name, &around.for_cluster_test(surroundings::for_any_test(run)), TIMEOUT)?;
    if summary == TestSummary::default() { Err(missing()) } else { Ok(summary) }
}

fn selected_packages(options: &Options) -> Result<Vec<Package>, Error> {
    let mut packages = workspace::packages("normal,build,dev")?;
    if let Some(commit) = options.since.as_deref().or(options.changed.then_some("HEAD")) {
        let affected = changed::affected(&changed::files(commit)?, &packages);
        packages.retain(|package| affected.contains(&package.name));
        let names =
            if affected.is_empty() { "no package".into() } else { Vec::from_iter(affected).join(", ") };
        println!("test: the changes since {commit} affect {names}");
    }
    packages.retain(|package| !options.cluster || package.name == "ssi-tests");
    Ok(packages)
}

fn run_tests(options: &Options, packages: &[Package], rounds: u32) -> Result<TestSummary, Error> {
    let (filters, long) = (&options.filters, options.long);
    let is_whole = options.is_whole();
    let mut all = TestSummary::default();
    for round in (1..=rounds).filter(|round| options.includes(Part::of_round(*round))) {
        let length = if long && round == 1 { long_run()? } else { RunLength::Quick };
        let mut tests = selected_tests(packages, options, length)?;
        tests.retain(|test| round == 1 || !test.is_simulation());
        println!("test: running {} tests (round {round} of {rounds})", tests.len());
        std::thread::scope(|scope| {
            let examples = (round == 1 && is_whole).then(|| scope.spawn(doc_examples));
            let (summary, times) = runner::run(&tests, length)?;
            all += summary;
            if let Some(examples) = examples {
                all += examples.join().expect("running a command does not panic")?;
            }
            save_times(times)
        })?;
    }
    let concerns_verbs = packages.iter().any(|package| VM_PACKAGES.contains(&package.name.as_str()));
    for &part in Part::value_variants().iter().filter(|part| options.includes(**part)) {
        all += match part {
            Part::Verbs if concerns_verbs => verbs::conformance(filters, long, TIMEOUT)?,
            Part::Local | Part::Repeats | Part::Verbs => continue,
            _ if !(long && is_whole) => break,
            Part::Packages => test_packages()?,
            Part::LowMemory => low_memory::test()?,
            Part::Shares => shares::test()?,
            Part::KernelUpdate => kernel_update::test()?,
            Part::Mixed => mixed::test()?,
            Part::SharedDisk => shared_disk::test(&shared_disk::Options::default())?,
            Part::Debian13 => system::test()?,
        };
    }
    Ok(all)
}

fn test_packages() -> Result<TestSummary, Error> {
    let target = paths::target()?;
    dist::test(&dist::build(&target.join("debug"), &target.join("package/debug"), dist::Glibc::for_tests())?)
}

fn doc_examples() -> Result<TestSummary, Error> {
    runner::outcome("doc examples", &cargo("test --quiet --workspace --doc"), TIMEOUT)
}

/// Picks a fresh range of seeds, unless the environment names one.
fn long_run() -> Result<RunLength, Error> {
    let first_seed = match std::env::var("SSI_TEST_FIRST_SEED") {
        Ok(text) => {
            text.parse().map_err(|_| Error::Usage(format!("SSI_TEST_FIRST_SEED is not a seed: `{text}`")))?
        }
        Err(_) => (RandomState::new().hash_one(0) % 1_000_000_000) as u32,
    };
    println!(
        "test: the simulations sweep seeds from {first_seed}; repeat with SSI_TEST_FIRST_SEED={first_seed}"
    );
    Ok(RunLength::Long { first_seed })
}

fn selected_tests(packages: &[Package], options: &Options, length: RunLength) -> Result<Vec<Test>, Error> {
    let filters = &options.filters;
    let artifacts =
        cargo(options.build()).args(["--quiet", "--message-format=json"]).timeout(TIMEOUT).checked()?.text();
    let mut tests = Vec::new();
    for (directory, program) in artifacts.lines().filter_map(test_program) {
        if let Some(package) = packages.iter().find(|package| root().join(&package.directory) == directory) {
            tests.extend(runner::list(&package.name, &directory, &program, length)?);
        }
    }
    tests.retain(|test| filters.is_empty() || filters.iter().any(|filter| test.title().contains(filter)));
    tests.sort_by_cached_key(Test::title);
    Ok(tests)
}

/// Writes each test's duration to `target/test-times`, slowest first.
fn save_times(mut times: Vec<(Duration, String)>) -> Result<(), Error> {
    times.sort_unstable();
    let lines = times.iter().rev().map(|(took, title)| format!("{:.2} {title}\n", took.as_secs_f32()));
    std::fs::write(paths::target()?.join("test-times"), lines.collect::<String>())
        .map_err(Error::io("write test-times"))
}

/// The package directory and the path of a test binary, from one line of cargo's JSON output.
pub fn test_program(line: &str) -> Option<(PathBuf, PathBuf)> {
    let is_test =
        line.contains(r#""reason":"compiler-artifact""#) && line.contains(r#""test":true},"features""#);
    let manifest = PathBuf::from(json_text(line, "manifest_path")?);
    let program = PathBuf::from(json_text(line, "executable")?);
    is_test.then(|| (manifest.with_file_name("").components().collect(), program))
}

/// The value of a string field, unless it contains escapes.
fn json_text<'a>(line: &'a str, field: &str) -> Option<&'a str> {
    let rest = line.split_once(&format!(r#""{field}":""#))?.1;
    rest.split_once('"').map(|(value, _)| value).filter(|value| !value.contains('\\'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_in_cargos_messages() {
        let test = concat!(
            r#"{"reason":"compiler-artifact","package_id":"x","manifest_path":"/r/pm/Cargo.toml","target":{"test":true},"#,
            r#""profile":{"opt_level":"0","test":true},"features":[],"executable":"/t/deps/pm-1","fresh":false}"#
        );
        assert_eq!(test_program(test), Some((PathBuf::from("/r/pm"), PathBuf::from("/t/deps/pm-1"))));
        let program = test.replace(r#""0","test":true"#, r#""0","test":false"#);
        assert_eq!(test_program(&program), None);
        assert_eq!(test_program(&test.replace(r#""/t/deps/pm-1""#, "null")), None);
    }
}
