use clap::Parser as _;

use super::Outcome::{Failed, Incomplete, NotRun, Passed};
use super::*;

const TWO: [Check; 2] = [Check::new("a", "cat file >> ../trace"), Check::new("b", "cat file >> ../trace")];

struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Self {
        let project = Self(tempfile::Builder::new().prefix("it's a $name").tempdir().unwrap());
        project.sh("git init -q; echo /target > .gitignore");
        project.commit("1");
        project
    }

    fn sh(&self, script: &str) -> String {
        let sh = Cmd::new(["sh", "-ec", script]).directory(self.0.path()).isolated();
        sh.env("GIT_CONFIG_GLOBAL", "/dev/null").checked().unwrap().text()
    }

    fn commit(&self, text: &str) {
        self.sh(&format!(
            "printf {text} > file; git add .; git -c user.name=a -c user.email=a@b commit -qm c"
        ));
    }

    fn candidate(&self) -> Result<Candidate, Error> {
        Candidate::new(self.0.path().into(), self.0.path().join("target"))
    }

    fn run(&self, checks: &[Check], names: &[&str]) -> Vec<Record> {
        let options =
            Options { checks: names.iter().map(|&name| name.into()).collect(), ..Options::default() };
        let candidate = self.candidate().unwrap();
        candidate.run(checks, &options).unwrap();
        candidate.records(checks).unwrap()
    }
}

fn outcomes(records: &[Record]) -> Vec<Outcome> {
    records.iter().map(|record| record.outcome).collect()
}

#[test]
fn the_real_checks_are_valid_tasks() {
    for command in CHECKS.iter().map(|check| check.command) {
        assert!(crate::cli::Cli::try_parse_from(command.split(' ').skip(1)).is_ok(), "{command}");
    }
}

#[test]
fn a_dirty_tree_is_refused() {
    for (script, seen) in [("echo > file", " M file"), ("touch new", "?? new"), ("git rm file", "D  file")] {
        let project = Project::new();
        project.sh(script);
        assert!(project.candidate().err().unwrap().to_string().ends_with(seen), "{script}");
    }
}

#[test]
fn a_second_run_at_the_same_time_is_refused() {
    let project = Project::new();
    let _first = project.candidate().unwrap().lock().unwrap();
    assert!(matches!(project.candidate().unwrap().lock(), Err(Error::Usage(_))));
}

#[test]
fn it_resumes_with_the_checks_that_have_no_whole_result() {
    let project = Project::new();
    project.candidate().unwrap().run(&TWO, &Options { status: true, ..Options::default() }).unwrap();
    assert_eq!(outcomes(&project.run(&TWO, &["a"])), [Passed, NotRun]);
    for (script, trace) in [("", "11"), ("", "11"), ("truncate -s -3 target/*/b.json", "111")] {
        project.sh(script);
        assert_eq!(outcomes(&project.run(&TWO, &[])), [Passed, Passed]);
        assert_eq!(project.sh("cat target/trace"), trace);
    }
}

#[test]
fn neither_a_result_nor_the_clone_of_another_commit_counts() {
    let project = Project::new();
    project.run(&TWO, &[]);
    project.commit("2");
    project.sh("cp -r target/$(git rev-parse HEAD~) target/$(git rev-parse HEAD)");
    assert_eq!(outcomes(&project.run(&TWO, &["b"])), [NotRun, Passed]);
    assert_eq!(project.sh("cat target/trace"), "112");
}

#[test]
fn the_clone_is_fresh_for_the_first_check_and_unchanged_for_all() {
    let project = Project::new();
    let checks = [
        Check::new("build", r#"mkdir "$CARGO_TARGET_DIR""#),
        Check::new("change", "mv file target/"),
        Check::new("read", "cat file"),
    ];
    project.run(&checks, &["build"]);
    assert_eq!(outcomes(&project.run(&checks, &["build", "change", "read"])), [Passed; 3]);
}

#[test]
fn a_failure_stands_until_its_check_is_named_and_keeps_its_log() {
    let (project, checks) = (Project::new(), [Check::new("a", "cat ../mended")]);
    project.run(&checks, &[]);
    project.sh("echo fine > target/mended");
    assert_eq!(outcomes(&project.run(&checks, &[])), [Failed]);
    assert_eq!(outcomes(&project.run(&checks, &["a"])), [Passed]);
    assert!(
        project.sh("cat target/*/a.1.log target/*/a.2.log").ends_with("No such file or directory\nfine\n")
    );
}

#[test]
fn only_a_check_that_has_done_all_its_work_passes() {
    let checks = [
        Check::new("fails", "false"),
        Check::new("tests", "echo 5 passed, 0 failed, 10 skipped"),
        Check::new("bench", "echo '# skipped: no peer'"),
        Check::new("row", "echo 'job.peak: skipped, because'"),
        Check::new("omitted", "true"),
        Check::new("whole", "echo 5 passed, 0 failed, 0 skipped"),
    ];
    let records = Project::new().run(&checks, &["fails", "tests", "bench", "row", "whole"]);
    assert_eq!(outcomes(&records), [Failed, Incomplete, Incomplete, Incomplete, NotRun, Passed]);
    let code = |records: &[Record]| results::verdict(records).err().map_or(0, |error| error.exit_code());
    assert_eq!(Vec::from_iter(records.chunks(1).map(code)), [1, 3, 3, 3, 1, 0]);
    assert_eq!(Vec::from_iter(records.chunks(2).map(code)), [1, 3, 1]);
}

#[test]
fn the_table_and_the_json_have_commit_result_duration_and_log() {
    let project = Project::new();
    let mut records = project.run(&[Check::new("a", "echo skipped: no gcc")], &[]);
    assert!(records[0].seconds.replace(3725).is_some());
    let commit = project.sh("printf $(git rev-parse HEAD)");
    let log = format!("{}/target/{commit}/a.1.log", project.0.path().display());
    assert_eq!(
        results::table(&records),
        format!(
            "a: skipped: no gcc\n\
             CHECK          COMMIT    RESULT          TIME  LOG\n\
             a              {commit:.8}  incomplete   1:02:05  {log}\n"
        )
    );
    let expected = serde_json::json!({
        "check": "a", "commit": commit, "result": "incomplete", "seconds": 3725, "log": log,
        "notes": ["skipped: no gcc"],
    });
    assert_eq!(records[0].to_json(), expected);
}

#[test]
fn each_part_of_the_long_tests_is_a_check() {
    for part in <crate::test::Part as clap::ValueEnum>::value_variants() {
        assert!(CHECKS.iter().any(|check| check.command.ends_with(&part.flag())), "{part:?}");
    }
}
