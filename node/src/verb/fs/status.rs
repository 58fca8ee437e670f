//! `ssi fs status`.

use super::survey::{as_json, describe, overview, survey, wait};
use crate::verb::{Outcome, print_json, print_table};
use crate::{Error, say};
use admin::Place;
use clap::Args;
use lustre_like_fs::admin::{Depth, Findings, MetadataRole, NodeStatus, Overview, StoreState};

/// More unavailable files are only counted; `--json` has them all.
const LISTED_MAX: usize = 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 0 if the metadata and every file have their copies, and otherwise with 1."
)]
pub struct Status {
    /// Wait until they have.
    #[arg(long)]
    wait: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub struct Report {
    pub overview: Overview,
    pub findings: Findings,
}

impl Report {
    pub fn fetch(place: &Place) -> Result<Report, Error> {
        Ok(Report { findings: survey(place, Depth::Count, 0)?, overview: overview(place)? })
    }

    fn is_healthy(&self) -> bool {
        self.overview.has_metadata_copies && self.findings.degraded == 0 && self.findings.unavailable == 0
    }

    pub fn summary(&self) -> String {
        let Findings { files, degraded, unavailable, .. } = self.findings;
        let metadata = if self.overview.has_metadata_copies { "has its copies" } else { "lacks a copy" };
        match degraded + unavailable {
            0 => format!("the metadata {metadata}; all {files} files have their copies"),
            _ => format!(
                "the metadata {metadata}; of {files} files, {degraded} lack a copy and {unavailable} are unavailable"
            ),
        }
    }

    pub fn print(&self, json: bool) -> Outcome {
        let Report { overview, findings } = self;
        if json {
            let row = |node: &NodeStatus| {
                serde_json::json!({"node": node.node, "metadata": node.metadata(), "store": node.store(),
                    "draining": node.draining, "stale_copies": node.stale_copies})
            };
            print_json(
                &serde_json::json!({"healthy": self.is_healthy(), "metadata_has_copies": overview.has_metadata_copies,
                "files": findings.files, "degraded": findings.degraded, "unavailable": findings.unavailable,
                "nodes": overview.nodes.iter().map(row).collect::<Vec<_>>(), "problems": as_json(&findings.problems)}),
            )?;
        } else {
            print_table(
                &["NODE", "METADATA", "STORE", "STALE-COPIES"],
                &overview.nodes.iter().map(row).collect::<Vec<_>>(),
            )?;
            findings
                .problems
                .iter()
                .take(LISTED_MAX)
                .try_for_each(|problem| say!("{}", describe(problem)))?;
            say!("{}", self.summary())?;
        }
        Ok((!self.is_healthy()).into())
    }
}

fn row(node: &NodeStatus) -> Vec<String> {
    let word = |is_none: bool, name: String| if is_none { "-".into() } else { name.to_lowercase() };
    let store = word(node.store() == StoreState::None, format!("{:?}", node.store()));
    vec![
        node.node.to_string(),
        word(node.metadata() == MetadataRole::None, format!("{:?}", node.metadata())),
        if node.draining { format!("{store},draining") } else { store },
        node.stale_copies.to_string(),
    ]
}

impl Status {
    pub fn run(self, place: &Place) -> Outcome {
        let report = wait(|| {
            let report = Report::fetch(place)?;
            Ok(if self.wait && !report.is_healthy() { Err(report.summary()) } else { Ok(report) })
        });
        report?.print(self.json)
    }
}
