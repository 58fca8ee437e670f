//! Selects the tests that run in the virtual machine, and counts their results.
//!
//! Invariant: it selects every test of the binary `verbs`, and from the fabric's other test binaries those with "verbs" in their
//! name; each is counted once. Tests that are slow under emulation, such as the cluster test, need `--long` or a filter.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::{as_one_test, cluster_test, ended, skipped};
use crate::error::Error;
use crate::paths::{self, cargo, root};
use crate::summary::TestSummary;
use crate::test::{BUILD, names, test_program};
use crate::vm::{GuestScript, ScriptResult, quoted};

/// The package, and its test binary that is entirely about verbs.
const PACKAGE: &str = "fabric";
const PROGRAM: &str = "verbs";
/// The fabric's only other tests that run over verbs without `--long`. The test binary `verbs` covers the rest more
/// briefly.
const QUICK_SUITES: [&str; 2] = ["calls::verbs::", "verbs::pending::tests::an_encrypted"];
/// This test bounds a latency, which by the host's clock is mostly that of the emulator.
const TIMED_TEST: &str = "::urgent_calls_pass_bulk_that_saturates";
/// Cargo only lists finished artifacts here, but may have to wait for another build's lock.
const BUILD_TIMEOUT: Duration = Duration::from_secs(300);

/// Sanity checks of the machine, which run first: if they fail, none of our tests can pass.
const SANITY_CHECKS: [(&str, &str); 2] = [
    (
        "vm every cable has a device that is up",
        "rdma link; test $(rdma link | grep -c 'state ACTIVE') = $((SSI_VERBS_NODES * 2))",
    ),
    ("vm two nodes play ping-pong", PING_PONG),
];
/// The client retries until the server listens.
const PING_PONG: &str = "ibv_rc_pingpong -d rxe1a -g 1 -n 200 & server=$!
until ibv_rc_pingpong -d rxe2a -g 1 -n 200 127.0.0.1; do kill -0 $server || exit 1; done
wait $server";

/// A test binary and its selected tests.
#[derive(Debug, PartialEq, Eq)]
struct TestBinary {
    path: PathBuf,
    tests: Vec<String>,
}

/// The selected tests.
pub struct Suite {
    programs: Vec<TestBinary>,
    /// The single-node test, omitted when there are filters. It gets a machine of its own.
    pub one_node: Option<GuestScript>,
    cluster_test: ClusterTest,
}

/// Whether the end-to-end cluster test runs too.
enum ClusterTest {
    NotSelected,
    /// The cluster test runs as the last script.
    Last(Box<GuestScript>),
    /// A prerequisite is missing, for this reason.
    Skipped(String),
}

impl ClusterTest {
    fn chosen(filters: &[String], long: bool) -> Result<Self, Error> {
        let is_meant = |filter: &String| cluster_test::TITLE.contains(filter.as_str());
        if !((long && filters.is_empty()) || filters.iter().any(is_meant)) {
            return Ok(ClusterTest::NotSelected);
        }
        match cluster_test::script() {
            Ok(script) => Ok(ClusterTest::Last(Box::new(script))),
            Err(Error::Missing(why)) => Ok(ClusterTest::Skipped(why)),
            Err(error) => Err(error),
        }
    }
}

/// True if the fabric has a test program for verbs.
fn has_verbs_tests() -> bool {
    program_names().iter().any(|name| name == PROGRAM)
}

/// The names of the fabric's test programs, by cargo's own rule.
fn program_names() -> Vec<String> {
    let entries = fs::read_dir(root().join(PACKAGE).join("tests")).into_iter().flatten().flatten();
    let name = |path: PathBuf| {
        let is_program = path.extension().is_some_and(|end| end == "rs") || path.join("main.rs").exists();
        is_program.then(|| path.file_stem()?.to_str().map(str::to_owned)).flatten()
    };
    let mut names: Vec<String> = entries.filter_map(|entry| name(entry.path())).collect();
    names.sort_unstable();
    names
}

impl Suite {
    /// Builds the test binaries and lists their tests.
    pub fn built(filters: &[String], long: bool) -> Result<Self, Error> {
        if !has_verbs_tests() {
            return Ok(Self { programs: Vec::new(), one_node: None, cluster_test: ClusterTest::NotSelected });
        }
        paths::build(BUILD)?;
        let artifacts = cargo(BUILD).args(["--message-format=json"]).timeout(BUILD_TIMEOUT).checked()?.text();
        let folder = root().join(PACKAGE);
        let found = artifacts.lines().filter_map(test_program).filter(|(of, _)| *of == folder);
        let mut programs = Vec::new();
        for (_, path) in found {
            let tests = chosen(&names(&folder, &path, long)?, is_all_about_verbs(&path), long, filters);
            if !tests.is_empty() {
                programs.push(TestBinary { path, tests });
            }
        }
        let one_node = filters.is_empty().then(cluster_test::one_node).transpose()?;
        Ok(Self { programs, one_node, cluster_test: ClusterTest::chosen(filters, long)? })
    }

    /// Takes out the tests that need a machine whose clock counts its instructions.
    pub fn split_off_timed(&mut self) -> Suite {
        let split = |TestBinary { path, tests }: &mut TestBinary| {
            let tests = Vec::from_iter(tests.extract_if(.., |name| name.ends_with(TIMED_TEST)));
            (!tests.is_empty()).then(|| TestBinary { path: path.clone(), tests })
        };
        let programs = self.programs.iter_mut().filter_map(split).collect();
        self.programs.retain(|program| !program.tests.is_empty());
        Suite { programs, one_node: None, cluster_test: ClusterTest::NotSelected }
    }

    /// True if no test was chosen.
    pub fn is_empty(&self) -> bool {
        self.programs.is_empty()
            && self.one_node.is_none()
            && matches!(self.cluster_test, ClusterTest::NotSelected)
    }

    /// The scripts for the machine to run.
    pub fn scripts(&self, long: bool, timeout: Duration) -> Vec<GuestScript> {
        let folder = quoted(root().join(PACKAGE));
        let long = if long { "SSI_TEST_LONG=1 " } else { "" };
        let checks = SANITY_CHECKS.iter().map(|(title, line)| GuestScript {
            title: (*title).to_owned(),
            line: (*line).to_owned(),
            timeout,
        });
        let programs = self.programs.iter().map(|program| GuestScript {
            title: program.path.display().to_string(),
            line: format!(
                "ulimit -n 65536 && cd {folder} && CARGO_MANIFEST_DIR={folder} RUST_BACKTRACE=1 {long}exec {} --test-threads=1 --show-output --include-ignored --exact {}",
                quoted(&program.path),
                program.tests.iter().map(quoted).collect::<Vec<_>>().join(" ")
            ),
            timeout,
        });
        let cluster_test = match &self.cluster_test {
            ClusterTest::Last(script) => Some(GuestScript::clone(script)),
            ClusterTest::NotSelected | ClusterTest::Skipped(_) => None,
        };
        checks.chain(programs).chain(cluster_test).collect()
    }

    /// Counts the scripts' results.
    pub fn count(&self, scripts: &[GuestScript], outcomes: &[ScriptResult]) -> TestSummary {
        let mut all = TestSummary::default();
        for (at, (script, outcome)) in scripts.iter().zip(outcomes).enumerate() {
            let is_program = (SANITY_CHECKS.len()..SANITY_CHECKS.len() + self.programs.len()).contains(&at);
            all += if is_program { many_tests(script, outcome) } else { as_one_test(script, outcome) };
        }
        if let ClusterTest::Skipped(why) = &self.cluster_test {
            all += skipped(cluster_test::TITLE, why);
        }
        all
    }
}

/// Counts the results of a script that runs a test binary.
fn many_tests(script: &GuestScript, outcome: &ScriptResult) -> TestSummary {
    match (outcome.code, TestSummary::from_libtest(&outcome.text)) {
        (Some(0), Some(summary)) => summary,
        (Some(_), Some(summary)) if summary.failed > 0 => summary,
        (code, _) => TestSummary::failure(&script.title, &format!("{}{}", outcome.text, ended(code))),
    }
}

/// True for a binary named like `verbs-0123456789abcdef`.
fn is_all_about_verbs(path: &std::path::Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.rsplit_once('-'));
    name.is_some_and(|(name, _)| name == PROGRAM)
}

/// Selects the tests that run in the machine.
fn chosen(names: &[impl AsRef<str>], all: bool, long: bool, filters: &[String]) -> Vec<String> {
    let is_short = |name: &str| QUICK_SUITES.iter().any(|suite| name.starts_with(suite));
    names
        .iter()
        .map(AsRef::as_ref)
        .filter(|name| all || name.contains(PROGRAM))
        .filter(|name| all || long || !filters.is_empty() || is_short(name))
        .filter(|name| filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str())))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &[&str] = &["ports::up", "calls::verbs::reads", "tcp::reads", "load::verbs::storm"];

    #[test]
    fn of_other_programs_only_what_names_verbs_is_chosen() {
        assert_eq!(chosen(LIST, false, false, &[]), ["calls::verbs::reads"]);
        assert_eq!(
            chosen(LIST, true, false, &[]),
            ["ports::up", "calls::verbs::reads", "tcp::reads", "load::verbs::storm"]
        );
        assert_eq!(
            chosen(LIST, true, false, &["reads".into(), "x".into()]),
            ["calls::verbs::reads", "tcp::reads"]
        );
        assert_eq!(chosen(LIST, false, true, &[]), ["calls::verbs::reads", "load::verbs::storm"]);
        assert_eq!(chosen(LIST, false, false, &["storm".into()]), ["load::verbs::storm"]);
        assert!(is_all_about_verbs("/t/deps/verbs-0123".as_ref()));
        assert!(!is_all_about_verbs("/t/deps/provider-0123".as_ref()));
    }

    #[test]
    fn a_test_program_that_tells_no_result_has_failed() {
        let programs = vec![TestBinary { path: "/t/verbs-1".into(), tests: vec!["a::b".into()] }];
        let suite = Suite { programs, one_node: None, cluster_test: ClusterTest::NotSelected };
        let scripts = suite.scripts(true, Duration::from_secs(60));
        assert!(scripts[2].line.contains("SSI_TEST_LONG=1 exec '/t/verbs-1'"), "{}", scripts[2].line);
        assert!(scripts[2].line.ends_with("--exact 'a::b'"), "{}", scripts[2].line);
        let good = |text: &str| ScriptResult { text: text.to_owned(), code: Some(0) };
        let mut outcomes = vec![good(""), good(""), good("test result: ok. 3 passed; 0 failed; 0 ignored\n")];
        assert_eq!(suite.count(&scripts, &outcomes).line(), "5 passed, 0 failed, 0 skipped");
        outcomes[2].code = None;
        assert_eq!(suite.count(&scripts, &outcomes).line(), "2 passed, 1 failed, 0 skipped");
        outcomes[2] = good("nothing");
        assert_eq!(suite.count(&scripts, &outcomes).failed, 1);
    }

    #[test]
    fn the_main_job_is_the_last_part_and_one_test() {
        let script = GuestScript {
            title: cluster_test::TITLE.into(),
            line: "true".into(),
            timeout: Duration::from_secs(1),
        };
        let suite = |cluster_test| Suite { programs: Vec::new(), one_node: None, cluster_test };
        let last = suite(ClusterTest::Last(Box::new(script)));
        let scripts = last.scripts(true, Duration::from_secs(60));
        assert_eq!(scripts[2].title, cluster_test::TITLE);
        let outcome = |code| ScriptResult { text: String::new(), code: Some(code) };
        let outcomes = |code| [outcome(0), outcome(0), outcome(code)];
        assert_eq!(last.count(&scripts, &outcomes(0)).passed, 3);
        assert_eq!(last.count(&scripts, &outcomes(1)).failures[0].0, cluster_test::TITLE);
        let without = suite(ClusterTest::Skipped("no MPICH".into()));
        assert_eq!(without.count(&[], &[]).line(), "0 passed, 0 failed, 1 skipped");
    }
}
