//! The results of a release's checks: how they are judged, stored and shown.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use serde_json::{Value, json};

use super::{Check, Commit, failed_to};
use crate::error::Error;

/// From the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Passed,
    /// Nothing has failed, but the check has skipped some or all of its work.
    Incomplete,
    Failed,
    NotRun,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Incomplete => "incomplete",
            Self::Failed => "failed",
            Self::NotRun => "not run",
        }
    }
}

/// The latest result of one check on one commit.
#[derive(Debug)]
pub struct Record {
    check: &'static str,
    commit: Commit,
    pub outcome: Outcome,
    pub seconds: Option<u64>,
    pub log: Option<String>,
    /// Why it has not passed.
    pub notes: Vec<String>,
}

impl Record {
    /// Reads the record at `path`. If it is missing, torn, or of another commit, the check has not run.
    pub fn load(path: &Path, check: &Check, commit: &Commit) -> Result<Self, Error> {
        let stored = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => serde_json::from_slice::<Value>(&read.map_err(failed_to("read", path))?).ok(),
        };
        let stored = stored.filter(|stored| stored["commit"] == commit.0).unwrap_or_default();
        let mut ended = [Outcome::Passed, Outcome::Incomplete, Outcome::Failed].into_iter();
        Ok(Self {
            check: check.name,
            commit: commit.clone(),
            outcome: ended.find(|outcome| stored["result"] == outcome.name()).unwrap_or(Outcome::NotRun),
            seconds: stored["seconds"].as_u64(),
            log: stored["log"].as_str().map(str::to_owned),
            notes: serde_json::from_value(stored["notes"].clone()).unwrap_or_default(),
        })
    }

    pub fn save(&self, path: &Path) -> Result<(), Error> {
        fs::write(path, format!("{:#}\n", self.to_json())).map_err(failed_to("write", path))
    }

    pub fn to_json(&self) -> Value {
        json!({
            "check": self.check,
            "commit": self.commit.0,
            "result": self.outcome.name(),
            "seconds": self.seconds,
            "log": self.log,
            "notes": self.notes,
        })
    }
}

/// Judges a check that has exited with 0, as tests and benchmarks also do when they skip, and lists its skips.
pub fn of_success(log: &str) -> (Outcome, Vec<String>) {
    let is_skip = |line: &&str| {
        let is_summary = line.contains(" passed, ") && line.ends_with(" skipped");
        line.starts_with("skipped: ")
            || line.contains(": skipped, ")
            || is_summary && !line.ends_with(" 0 skipped")
    };
    let skips =
        BTreeSet::from_iter(log.lines().map(|line| line.trim_start_matches(['#', ' '])).filter(is_skip));
    let outcome = if skips.is_empty() { Outcome::Passed } else { Outcome::Incomplete };
    (outcome, skips.into_iter().map(str::to_owned).collect())
}

/// The notes, and then one row for each check.
pub fn table(records: &[Record]) -> String {
    let row = |[check, commit, result, time, log]: [&str; 5]| {
        format!("{check:13}  {commit:8.8}  {result:10}  {time:>8}  {log}\n")
    };
    let (mut notes, mut rows) = (String::new(), row(["CHECK", "COMMIT", "RESULT", "TIME", "LOG"]));
    for record in records {
        notes.extend(record.notes.iter().map(|note| format!("{}: {note}\n", record.check)));
        let (time, log) = (record.seconds.map_or("-".into(), clock), record.log.as_deref().unwrap_or("-"));
        rows += &row([record.check, &record.commit.0, record.outcome.name(), &time, log]);
    }
    notes + &rows
}

/// Fails unless every check has passed.
pub fn verdict(records: &[Record]) -> Result<(), Error> {
    match records.iter().map(|record| record.outcome).max() {
        Some(Outcome::Passed) => Ok(()),
        Some(Outcome::Incomplete) => Err(Error::Incomplete),
        _ => Err(Error::TestsFailed),
    }
}

/// A duration as H:MM:SS.
pub fn clock(seconds: u64) -> String {
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}
