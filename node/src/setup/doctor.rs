//! The checks of `ssi doctor`. Setting up and starting a node runs them too, and prints only the problems.

pub mod host;
pub mod network;

use crate::note;
use serde::Serialize;

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    /// The check passed.
    Ok,
    /// The node runs, but lacks a feature.
    Warning,
    /// The node cannot run or take part.
    Failed,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The check's name.
    pub check: &'static str,
    pub status: CheckStatus,
    /// A description of the result.
    pub detail: String,
    /// The remedy, if the check did not pass.
    pub remedy: Option<String>,
}

impl Finding {
    pub(crate) fn ok(check: &'static str, detail: impl Into<String>) -> Finding {
        Finding { check, status: CheckStatus::Ok, detail: detail.into(), remedy: None }
    }

    pub(crate) fn warning(
        check: &'static str,
        detail: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { check, status: CheckStatus::Warning, detail: detail.into(), remedy: Some(remedy.into()) }
    }

    pub(crate) fn failed(
        check: &'static str,
        detail: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { status: CheckStatus::Failed, ..Finding::warning(check, detail, remedy) }
    }

    /// The finding and its remedy in one line.
    pub fn line(&self) -> String {
        match &self.remedy {
            Some(remedy) => format!("{}; {remedy}", self.detail),
            None => self.detail.clone(),
        }
    }
}

/// Prints the problems among `findings` to standard error.
pub fn warn(findings: &[Finding]) {
    for finding in findings.iter().filter(|finding| finding.status != CheckStatus::Ok) {
        note!("ssi: warning: {}", finding.line());
    }
}
