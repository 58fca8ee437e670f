//! Lists and schedules tests. Each runs once, in a process of its own, with a timeout.
//!
//! Cluster tests mostly wait and simulations only compute, so the simulations run beside them at the lowest priority.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use super::tmpfs::Tmpfs;
use crate::error::Error;
use crate::run::{self, Cmd};
use crate::summary::TestSummary;
use crate::surroundings::{self, Surroundings};

/// Prefixes of `PACKAGE TEST` for tests that saturate the machine or need it idle.
const ALONE: &[&str] = &["ssi-tests storms::on_a_machine_with_every_core_busy", "xtask test::starvation::"];
/// Further prefixes that run alone with `--long`, where clusters are large and latency limits exact.
const ALONE_IF_LONG: &[&str] = &["ssi-tests ", "fabric load::", "fabric storm::"];
/// Prefixes of tests in virtual time, which no delay can disturb. They run at the lowest priority.
const BACKGROUND: &[&str] =
    &["ssi-sim ", "replog sim::", "membership sim::", "dlm sim::", "dlm feature_sim::"];
/// Cluster tests that keep their state on the disk in the default run too, since they are about storage.
const ON_DISK: &[&str] = &["ssi-tests files::"];
/// Only a hung test takes this long, even on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The timeout of tests that run at full length or at the lowest priority.
const LONG_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
const PROGRESS_EVERY: Duration = Duration::from_secs(15);
/// More clusters at once would reach per-user kernel limits, such as inotify instances.
const WORKERS_MAX: usize = 8;

/// One test of a test binary.
pub struct Test {
    package: String,
    name: String,
    program: PathBuf,
    directory: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SchedulingClass {
    Ordinary,
    Alone,
    Background,
}

/// How thoroughly the tests run.
#[derive(Clone, Copy)]
pub enum RunLength {
    /// A few fixed seeds and rounds.
    Quick,
    /// Soak tests and seed sweeps.
    Long {
        /// Where the sweeps start.
        first_seed: u32,
    },
}

/// The names of a binary's tests. Those marked `#[ignore]` belong to the long run.
pub fn names(directory: &Path, program: &Path, long: bool) -> Result<Vec<String>, Error> {
    let list = Cmd::new([program]).args(["--list", "--format=terse"]).directory(directory);
    let all = list.checked()?.text();
    let omitted = if long { String::new() } else { list.args(["--ignored"]).checked()?.text() };
    let lines = all.lines().filter(|line| !omitted.lines().any(|other| other == *line));
    Ok(lines.filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Lists a binary's tests.
pub fn list(package: &str, directory: &Path, program: &Path, length: RunLength) -> Result<Vec<Test>, Error> {
    let test =
        |name| Test { package: package.into(), name, program: program.into(), directory: directory.into() };
    Ok(names(directory, program, matches!(length, RunLength::Long { .. }))?.into_iter().map(test).collect())
}

impl Test {
    /// `PACKAGE TEST`, as filters and reports use it.
    pub fn title(&self) -> String {
        format!("{} {}", self.package, self.name)
    }

    /// True if the test runs in virtual time, where the same seeds give the same result.
    pub fn is_simulation(&self) -> bool {
        self.is_in(BACKGROUND) || self.name.split("::").any(|part| part == "sim") && self.package != "xtask"
    }

    fn is_in(&self, prefixes: &[&str]) -> bool {
        let title = self.title();
        prefixes.iter().any(|prefix| title.starts_with(prefix))
    }

    fn class(&self, length: RunLength) -> SchedulingClass {
        let long = matches!(length, RunLength::Long { .. });
        match (self.is_in(ALONE) || long && self.is_in(ALONE_IF_LONG), self.is_in(BACKGROUND)) {
            (true, _) => SchedulingClass::Alone,
            (_, true) => SchedulingClass::Background,
            _ => SchedulingClass::Ordinary,
        }
    }

    fn run(
        &self,
        length: RunLength,
        around: &Surroundings,
        tmpfs: Option<&Tmpfs>,
    ) -> Result<TestSummary, Error> {
        let tmpfs = tmpfs.filter(|_| self.package == "ssi-tests" && !self.is_in(ON_DISK));
        let (run, timeout) = match (self.class(length), tmpfs) {
            (SchedulingClass::Background, _) => (Cmd::line("nice -n 19").args([&self.program]), LONG_TIMEOUT),
            (_, Some(tmpfs)) => (tmpfs.command(&self.program), TIMEOUT),
            _ => (Cmd::new([&self.program]), TIMEOUT),
        };
        let run = run.args(["--exact", &self.name, "--include-ignored", "--nocapture", "--quiet"]);
        let run = run.directory(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        let run = if tmpfs.is_none() { run.env("TMPDIR", surroundings::temporary_directory()) } else { run };
        // The tests of xtask run cargo, which may need any of the user's settings to reach its registry.
        let run = surroundings::for_any_test(if self.package == "xtask" { run } else { run.isolated() });
        let run = if self.package == "ssi-tests" { around.for_cluster_test(run) } else { run };
        match length {
            RunLength::Quick => outcome(&self.title(), &run, timeout),
            RunLength::Long { first_seed } => {
                let run = run.env("SSI_TEST_LONG", "1").env("PROPTEST_CASES", "20000");
                outcome(&self.title(), &run.env("SSI_TEST_FIRST_SEED", first_seed.to_string()), LONG_TIMEOUT)
            }
        }
    }
}

/// Runs a test command and counts its result. A crash, a timeout or a missing result is a failure.
pub fn outcome(title: &str, run: &Cmd, timeout: Duration) -> Result<TestSummary, Error> {
    let (begin, mut running) = (Instant::now(), run.start()?);
    let status = match running.wait(timeout) {
        Err(error @ Error::Command { .. }) => return Ok(TestSummary::failure(title, &error.to_string())),
        other => other?,
    };
    let text = running.text();
    match TestSummary::from_libtest(&text) {
        Some(mut summary) if status.success() && summary.failed == 0 => {
            summary.note(title, &text, false);
            summary.note_duration(title, begin.elapsed(), timeout);
            Ok(summary)
        }
        _ => Ok(TestSummary::failure(title, &format!("{text}{}", run::ended(status)))),
    }
}

/// The results so far.
struct Progress {
    summary: TestSummary,
    times: Vec<(Duration, String)>,
    total: usize,
    printed: Instant,
}

impl Progress {
    fn record(&mut self, title: String, took: Duration, summary: TestSummary) {
        if summary.failed > 0 {
            println!("test: FAILED {title}");
        }
        self.summary += summary;
        self.times.push((took, title));
        if self.printed.elapsed() >= PROGRESS_EVERY {
            println!("test: {} of {} done", self.times.len(), self.total);
            self.printed = Instant::now();
        }
    }
}

/// Runs the tests. Returns their summary and the duration of each.
pub fn run(tests: &[Test], length: RunLength) -> Result<(TestSummary, Vec<(Duration, String)>), Error> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let progress = Progress {
        summary: TestSummary::default(),
        times: Vec::new(),
        total: tests.len(),
        printed: Instant::now(),
    };
    let progress = Mutex::new(progress);
    let around = Surroundings::new()?;
    let tmpfs = matches!(length, RunLength::Quick).then(Tmpfs::new).flatten();
    let run_class = |class: SchedulingClass, workers: usize| {
        in_parallel(tests.iter().filter(|test| test.class(length) == class), workers, |test| {
            let begin = Instant::now();
            let summary = test.run(length, &around, tmpfs.as_ref())?;
            progress.lock().expect("no worker panics").record(test.title(), begin.elapsed(), summary);
            Ok(())
        })
    };
    let together =
        [(SchedulingClass::Background, cores), (SchedulingClass::Ordinary, (3 * cores).min(WORKERS_MAX))];
    in_parallel(together.into_iter(), together.len(), |(class, workers)| run_class(class, workers))?;
    run_class(SchedulingClass::Alone, 1)?;
    let Progress { summary, times, .. } = progress.into_inner().expect("no worker panics");
    Ok((summary, times))
}

fn in_parallel<T>(
    items: impl Iterator<Item = T> + Send,
    workers: usize,
    work: impl Fn(T) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    let queue = Mutex::new(items);
    let worker = || std::iter::from_fn(|| queue.lock().expect("no worker panics").next()).try_for_each(&work);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASS: &str = "echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";

    fn count(script: &str) -> String {
        outcome("t", &Cmd::new(["sh", "-c", script]), TIMEOUT).unwrap().line()
    }

    #[test]
    fn a_test_passes_only_with_a_result_and_exit_code_0() {
        assert_eq!(count(PASS), "1 passed, 0 failed, 0 skipped");
        assert_eq!(count(&format!("echo skipped: no gcc >&2; {PASS}")), "0 passed, 0 failed, 1 skipped");
        for script in ["true", "echo skipped: no gcc; exit 101", &format!("{PASS}; kill -9 $$")] {
            assert_eq!(count(script), "0 passed, 1 failed, 0 skipped", "{script}");
        }
    }

    #[test]
    fn a_hung_test_fails() {
        let summary = outcome("t", &Cmd::line("sleep 100"), Duration::from_millis(100)).unwrap();
        assert!(summary.failures[0].1.contains("not finished"), "{:?}", summary.failures);
    }

    #[test]
    fn every_class_runs_once_and_long_tests_get_their_seed() {
        let directory = tempfile::tempdir().unwrap();
        let script = format!(
            "#!/bin/sh\necho $2 $SSI_TEST_LONG $SSI_TEST_FIRST_SEED >> \"$0.log\"\n[ $2 != bad ] && {PASS}"
        );
        let write = Cmd::new(["sh", "-c", "printf %s \"$0\" > program && chmod +x program", &script]);
        write.directory(directory.path()).checked().unwrap();
        let tests =
            [("ssi-tests", "storms::a"), ("dlm", "sim::b"), ("pm", "bad")].map(|(package, name)| Test {
                package: package.into(),
                name: name.into(),
                program: directory.path().join("program"),
                directory: directory.path().into(),
            });
        let (summary, _) = run(&tests, RunLength::Long { first_seed: 7 }).unwrap();
        assert_eq!(summary.line(), "2 passed, 1 failed, 0 skipped");
        let log = std::fs::read_to_string(directory.path().join("program.log")).unwrap();
        let mut lines: Vec<&str> = log.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["bad 1 7", "sim::b 1 7", "storms::a 1 7"]);
    }
}
