//! `ssi fs status`.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::clocks;
use crate::client::files::health;
use crate::client::files::stores::survey_stores;
use crate::client::files::survey::{as_json, describe, overview, wait};
use crate::units::format_bytes;
use crate::{Error, say};
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::admin::{MetadataRole, NodeStatus, Overview, StoreState};
use lustre_like_fs::health::{Health, HealthLevel, HealthProblem, HealthProblemKind, StoreStatus};
use lustre_like_fs::local::WorkerStatus;
use std::time::Duration;

/// Long enough for the metadata servers to elect a leader.
const METADATA_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of files with problems that are listed; the rest are only counted. `--json` lists all unavailable files.
const LISTED_MAX: usize = 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 0 if the metadata and every file have their copies and no program waits for them, and otherwise with 1. Warnings do not count."
)]
pub struct Status {
    /// Wait until the metadata and every file have their copies.
    #[arg(long)]
    wait: bool,
    /// Also show the state, backlog and last error of the leader's background work.
    #[arg(long)]
    verbose: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The filesystem's state, as `ssi fs status` shows it.
pub struct StatusReport {
    pub overview: Overview,
    pub health: Health,
}

impl StatusReport {
    pub fn fetch(sockets: &SocketPaths) -> Result<StatusReport, Error> {
        // Connecting waits for a data daemon that is restarting.
        admin::Client::connect(&sockets.data_socket())?;
        let health = wait(|| {
            let health = health(sockets, METADATA_TIMEOUT)?;
            Ok(if health.is_counting {
                Err(format!("counting the files: {} so far", health.files))
            } else {
                Ok(health)
            })
        })?;
        let mut report = StatusReport { overview: Overview::default(), health };
        if report.has_metadata() {
            report.overview = overview(sockets)?;
        }
        Ok(report)
    }

    fn has_metadata(&self) -> bool {
        !self.health.causes.iter().any(|cause| cause.kind() == HealthProblemKind::NoMetadata)
    }

    fn is_healthy(&self) -> bool {
        self.overview.has_metadata_copies && self.health.verdict() < HealthLevel::Error
    }

    pub fn summary(&self) -> String {
        if !self.has_metadata() {
            return "nothing is known of the files until the metadata server answers".into();
        }
        let Health { files, degraded, unavailable, damaged, .. } = self.health;
        let metadata = if self.overview.has_metadata_copies { "has its copies" } else { "lacks a copy" };
        match degraded + unavailable {
            0 if damaged > 0 => format!("the metadata {metadata}; of {files} files, {damaged} are damaged"),
            0 => format!("the metadata {metadata}; all {files} files have their copies"),
            _ => format!(
                "the metadata {metadata}; of {files} files, {degraded} lack a copy and {unavailable} are unavailable"
            ),
        }
    }

    /// How much is left to copy, and for how long.
    fn rebuild(&self) -> Option<String> {
        let rebuild = self.health.rebuild.filter(|rebuild| rebuild.bytes_left > 0)?;
        let pace = rebuild.seconds_left().map(|seconds| {
            let left = humantime::format_duration(Duration::from_secs(seconds));
            format!(", at {}/s; about {left} left", format_bytes(rebuild.bytes_per_second))
        });
        Some(format!("rebuilding: {} to copy{}", format_bytes(rebuild.bytes_left), pace.unwrap_or_default()))
    }

    pub fn progress(&self) -> String {
        let damage =
            (self.health.damaged > 0).then(|| "for the damaged files, run `ssi fs check --repair`".into());
        Vec::from_iter([Some(self.summary()), damage, self.rebuild()].into_iter().flatten()).join("; ")
    }

    pub fn print(&self, json: bool) -> CommandResult {
        let StatusReport { overview, health } = self;
        if json {
            let row = |node: &NodeStatus| {
                serde_json::json!({"node": node.node, "metadata": node.metadata(), "store": node.store(),
                    "draining": node.draining, "stale_copies": node.stale_copies})
            };
            let cause = |cause: &HealthProblem| {
                serde_json::json!({"cause": cause.kind(), "severity": cause.kind().verdict(),
                    "node": (cause.node != 0).then_some(cause.node), "disk": cause.disk,
                    "what": cause.what, "remedy": cause.remedy})
            };
            let disk = |store: &StoreStatus| {
                serde_json::json!({"node": store.node, "disk": store.disk, "directory": store.directory,
                    "store": store.state(), "draining": store.draining, "files": store.files, "copies": store.copies,
                    "bytes": store.bytes, "stale_copies": store.stale_copies})
            };
            let worker = |worker: &WorkerStatus| {
                serde_json::json!({"name": worker.name, "state": worker.state(), "backlog": worker.backlog,
                    "errors": worker.errors, "last_error": worker.last_error})
            };
            let rebuild = health.rebuild.map(|rebuild| {
                serde_json::json!({"bytes_left": rebuild.bytes_left, "bytes_per_second": rebuild.bytes_per_second,
                    "seconds_left": rebuild.seconds_left()})
            });
            let scrub = serde_json::json!({"interval_s": health.scrub.interval_s, "running": health.scrub.is_running,
                "finished_s": (health.scrub.finished_s != 0).then_some(health.scrub.finished_s)});
            print_json(
                &serde_json::json!({"healthy": self.is_healthy(), "metadata_has_copies": overview.has_metadata_copies,
                "verdict": health.verdict(), "causes": health.causes.iter().map(cause).collect::<Vec<_>>(),
                "files": health.files, "degraded": health.degraded, "unavailable": health.unavailable,
                "unconfirmed": health.unconfirmed, "rebuild": rebuild,
                "workers": health.workers.iter().map(worker).collect::<Vec<_>>(),
                "disks": health.stores.iter().map(disk).collect::<Vec<_>>(),
                "damaged": health.damaged, "slow_requests": health.slow_requests, "format": health.format, "scrub": scrub,
                "nodes": overview.nodes.iter().map(row).collect::<Vec<_>>(), "problems": as_json(&health.problems)}),
            )?;
        } else {
            print_table(
                &["NODE", "METADATA", "STORE", "STALE-COPIES"],
                &overview.nodes.iter().map(row).collect::<Vec<_>>(),
            )?;
            if health.stores.iter().any(|store| store.disk > 0) {
                let head = ["DISK", "STORE", "FILES", "DATA", "STALE-COPIES", "DIRECTORY"];
                let stores = health.stores.iter().filter(|store| store.state() != StoreState::None);
                print_table(&head, &stores.map(disk_row).collect::<Vec<_>>())?;
            }
            health.problems.iter().take(LISTED_MAX).try_for_each(|problem| say!("{}", describe(problem)))?;
            for cause in &health.causes {
                let severity = if cause.kind().verdict() == HealthLevel::Error { "error" } else { "warning" };
                say!("{severity}: {}\n  remedy: {}", cause.what, cause.remedy)?;
            }
            self.rebuild().iter().try_for_each(|line| say!("{line}"))?;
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

fn disk_row(store: &StoreStatus) -> Vec<String> {
    let state = format!("{:?}", store.state()).to_lowercase();
    vec![
        format!("{}:{}", store.node, store.disk),
        if store.draining { format!("{state},draining") } else { state },
        store.files.to_string(),
        format_bytes(store.bytes),
        store.stale_copies.to_string(),
        store.directory.clone(),
    ]
}

fn worker_row(worker: &WorkerStatus) -> Vec<String> {
    vec![
        worker.name.clone(),
        worker.state().into(),
        worker.backlog.map_or("-".into(), |backlog| backlog.to_string()),
        worker.errors.to_string(),
        worker.last_error.as_deref().unwrap_or("-").into(),
    ]
}

impl Status {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let report = wait(|| {
            let report = StatusReport::fetch(sockets)?;
            Ok(if self.wait && !report.is_healthy() { Err(report.progress()) } else { Ok(report) })
        });
        let mut report = report?;
        clocks::add_causes(&mut report.health, &clocks::offsets(sockets));
        if self.json && !report.health.problems.is_empty() && report.health.unavailable > LISTED_MAX as u64 {
            let out = report.health.stores.iter().filter(|store| store.state() != StoreState::Up);
            let all =
                survey_stores(sockets, &report.health, out.map(StoreStatus::store).collect(), 0)?.problems;
            report.health.problems.retain(|problem| !problem.what.starts_with("no copy is in service"));
            report.health.problems.extend(all);
        }
        if self.verbose && !self.json {
            let rows = Vec::from_iter(report.health.workers.iter().map(worker_row));
            print_table(&["WORKER", "STATE", "BACKLOG", "ERRORS", "LAST-ERROR"], &rows)?;
        }
        report.print(self.json)
    }
}
