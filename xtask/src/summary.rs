//! Counts and reports test results.
//!
//! A test that passes but prints a line `skipped: REASON` counts as skipped. One that prints `near its limit: TEXT` has
//! used much of a time limit of its own, such as that of a wait.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use crate::error::Error;

const NEAR_LIMIT: &str = "near its limit: ";

/// The combined results of test runs.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct TestSummary {
    pub passed: usize,
    pub failed: usize,
    /// Tests that were ignored or skipped themselves.
    pub skipped: usize,
    /// Name and output of each failed test.
    pub failures: Vec<(String, String)>,
    /// Name and reason of each test that skipped itself.
    pub reasons: BTreeMap<String, String>,
    /// Each test that has used over a third of a time limit, with how much. It may fail on a slower machine.
    pub slow: BTreeMap<String, String>,
}

impl AddAssign<TestSummary> for TestSummary {
    fn add_assign(&mut self, other: TestSummary) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
        self.failures.extend(other.failures);
        self.reasons.extend(other.reasons);
        self.slow.extend(other.slow);
    }
}

impl TestSummary {
    /// The summary line that ends every test run.
    pub fn line(&self) -> String {
        format!("{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }

    /// Prints the report and the summary line, and fails if a test has.
    pub fn conclude(&self) -> Result<(), Error> {
        println!("{}{}", self.report(), self.line());
        if self.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
    }

    /// One failure, for a run that produced no usable result.
    pub fn failure(name: &str, output: &str) -> Self {
        Self { failed: 1, failures: vec![(name.to_owned(), output.to_owned())], ..Self::default() }
    }

    /// One line per reason for skipping, then the beginning and the end of each failed test's output.
    pub fn report(&self) -> String {
        const SHOWN_LINES: usize = 120;
        let mut lines = Vec::new();
        for (reason, names) in grouped(self.reasons.iter().map(|(name, reason)| (reason, name))) {
            lines.push(match names[..] {
                [name] => format!("skipped: {reason} ({name})\n"),
                _ => format!("skipped: {reason} ({} tests)\n", names.len()),
            });
        }
        for (name, outputs) in grouped(self.failures.iter().map(|(name, output)| (name, output))) {
            lines.push(match outputs.len() {
                1 => format!("FAILED {name}\n"),
                times => format!("FAILED {name}, {times} times; the first:\n"),
            });
            let mut shown: Vec<&str> = outputs[0].lines().collect();
            if shown.len() > 2 * SHOWN_LINES {
                shown.splice(SHOWN_LINES..shown.len() - SHOWN_LINES, ["..."]);
            }
            lines.extend(shown.iter().map(|line| format!("    {line}\n")));
        }
        lines.concat()
    }

    /// Each failed test's name and the beginning of its message. It ends the output, so that a cut log names them all.
    pub fn recap(&self) -> String {
        const SHOWN_LINES: usize = 3;
        const SHOWN_CHARACTERS: usize = 400;
        let mut recap = String::new();
        for (name, output) in &self.failures {
            recap += &format!("failed: {name}\n");
            let lines: Vec<&str> = output.lines().filter(|line| !line.is_empty()).collect();
            let panic = lines.iter().position(|line| line.contains(" panicked at "));
            let first = panic.unwrap_or(lines.len().saturating_sub(SHOWN_LINES));
            for line in lines[first..].iter().take(SHOWN_LINES) {
                recap += &format!("    {line:.SHOWN_CHARACTERS$}\n");
            }
        }
        recap
    }

    /// Records how long a test took, and how long it could have taken.
    pub fn note_duration(&mut self, name: &str, took: Duration, limit: Duration) {
        if took > limit / 3 {
            self.slow.insert(name.to_owned(), format!("{} of {} s", took.as_secs(), limit.as_secs()));
        }
    }

    /// One line for each test that has used over a third of a time limit.
    pub fn near_limits(&self) -> String {
        self.slow.iter().map(|(name, how)| format!("{NEAR_LIMIT}{name}: {how}\n")).collect()
    }

    /// Parses libtest's output. `None` if it has no result line.
    pub fn from_libtest(text: &str) -> Option<Self> {
        let results: Vec<&str> = text.lines().filter(|line| line.starts_with("test result: ")).collect();
        if results.is_empty() {
            return None;
        }
        let sum = |what: &str| results.iter().filter_map(|line| number_before(line, what)).sum();
        let mut summary =
            Self { passed: sum("passed"), failed: sum("failed"), skipped: sum("ignored"), ..Self::default() };
        let failed: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"))
            .map(str::trim)
            .collect();
        for (name, body) in libtest_sections(text) {
            summary.note(name, &body, failed.contains(&name));
        }
        Some(summary)
    }

    /// Records one test's output: a failure, a limit that it came near, or a reason for skipping.
    pub fn note(&mut self, name: &str, body: &str, failed: bool) {
        if failed {
            self.failures.push((name.to_owned(), body.to_owned()));
            return;
        }
        if let Some((_, how)) = body.lines().find_map(|line| line.split_once(NEAR_LIMIT)) {
            self.slow.insert(name.to_owned(), how.to_owned());
        }
        let Some(reason) = body.lines().find_map(|line| line.trim_start().strip_prefix("skipped: ")) else {
            return;
        };
        if self.reasons.insert(name.to_owned(), reason.trim().to_owned()).is_none() {
            self.passed = self.passed.saturating_sub(1);
            self.skipped += 1;
        }
    }
}

/// The number directly before a word: 3 in `.. 3 passed (1 slow), ..`.
fn number_before(text: &str, word: &str) -> Option<usize> {
    let words: Vec<&str> = text.split([' ', ',', ';', '(', ')']).filter(|part| !part.is_empty()).collect();
    let at = words.iter().position(|part| *part == word)?;
    words[at.checked_sub(1)?].parse().ok()
}

fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

/// The name and captured output of each `---- name stdout ----` section.
fn libtest_sections(text: &str) -> Vec<(&str, String)> {
    let mut sections: Vec<(&str, String)> = Vec::new();
    let mut inside = false;
    for line in text.lines() {
        let title = line.strip_prefix("---- ").and_then(|line| line.strip_suffix(" stdout ----"));
        if let Some(name) = title {
            sections.push((name, String::new()));
            inside = true;
        } else if ["failures:", "successes:"].contains(&line) || line.starts_with("test result: ") {
            inside = false;
        } else if let (true, Some((_, body))) = (inside, sections.last_mut()) {
            body.push_str(line);
            body.push('\n');
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_are_reported_once_per_reason() {
        let mut summary = TestSummary::failure("d", "panicked");
        for (name, output) in
            [("a", "skipped: needs root"), ("b", "skipped: no gcc"), ("c", "skipped: needs root")]
        {
            summary.note(name, output, false);
        }
        assert_eq!(
            summary.report(),
            "skipped: needs root (2 tests)\nskipped: no gcc (b)\nFAILED d\n    panicked\n"
        );
    }

    #[test]
    fn a_failure_keeps_its_first_message_before_long_logs() {
        let report = TestSummary::failure("a", &format!("panicked\n{}last\n", "log\n".repeat(1000))).report();
        assert!(report.starts_with("FAILED a\n    panicked\n") && report.ends_with("    last\n"), "{report}");
        assert_eq!(report.lines().count(), 242);
    }

    #[test]
    fn the_recap_has_the_message_of_every_failure() {
        let mut summary =
            TestSummary::failure("a", "running\n\nthread 'a' panicked at a.rs\nwrong\n\n1\n2\n");
        summary += TestSummary::failure("b", "1\n2\n3\nnot finished");
        assert_eq!(
            summary.recap(),
            "failed: a\n    thread 'a' panicked at a.rs\n    wrong\n    1\nfailed: b\n    2\n    3\n    not finished\n"
        );
    }

    #[test]
    fn tests_that_use_over_a_third_of_a_limit_are_named() {
        let mut summary = TestSummary::default();
        for (name, seconds) in [("a", 200), ("b", 201)] {
            summary.note_duration(name, Duration::from_secs(seconds), Duration::from_secs(600));
        }
        summary.note("c", "running\nnear its limit: 11 of 30 s for the election\n", false);
        assert_eq!(
            summary.near_limits(),
            "near its limit: b: 201 of 600 s\nnear its limit: c: 11 of 30 s for the election\n"
        );
    }

    const LIBTEST: &str = "
running 3 tests
test a::works ... ok
test a::cannot ... ok
test a::breaks ... FAILED

successes:

---- a::cannot stdout ----
skipped: needs root

successes:
    a::works

failures:

---- a::breaks stdout ----
assertion failed

failures:
    a::breaks

test result: FAILED. 2 passed; 1 failed; 4 ignored; 0 measured; 7 filtered out; finished in 0.23s
";

    #[test]
    fn the_standard_runner_is_counted() {
        let summary = TestSummary::from_libtest(LIBTEST).unwrap();
        assert_eq!(summary.line(), "1 passed, 1 failed, 5 skipped");
        assert_eq!(summary.failures, [("a::breaks".to_owned(), "assertion failed\n\n".to_owned())]);
        let twice =
            TestSummary::from_libtest(&format!("{LIBTEST}{}", LIBTEST.replace("a::", "b::"))).unwrap();
        assert_eq!(twice.line(), "2 passed, 2 failed, 10 skipped");
    }

    #[test]
    fn a_run_that_tells_nothing_is_no_result() {
        assert!(TestSummary::from_libtest("Segmentation fault").is_none());
    }
}
