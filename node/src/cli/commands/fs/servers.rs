//! `ssi fs drain` and `ssi fs replace`, and the filesystem checks of the commands that change the membership.

use super::status::StatusReport;
use crate::cli::commands::{CommandResult, find_node, print_json};
use crate::client::files::survey::{administer, overview, survey, wait};
use crate::client::files::{call, health, overview_within};
use crate::client::view;
use crate::error::FilesError;
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::View;
use clap::Args;
use lustre_like_fs::admin::{Call, MetadataRole, NodeStatus, Overview, Request, StoreState, SurveyDepth};
use lustre_like_fs::health::HealthProblemKind;
use lustre_like_fs::local::{self as files, CallError};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Long enough for the metadata servers to elect a leader, and for that leader to check its Raft group.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
#[command(
    after_help = "Returns when the node is empty; `ssi rmnode` then succeeds. The work goes on if this command is interrupted."
)]
pub struct Drain {
    /// Name or number of the node.
    node: String,
    /// Use the node again. What has moved stays where it is.
    #[arg(long)]
    cancel: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The node must be UP, and the directory of each lost store missing or empty. Returns when the copies are rebuilt."
)]
pub struct Replace {
    /// Name or number of the node.
    node: String,
    /// Replace it although files have their only copy of some data there. That data is lost.
    #[arg(long)]
    discard_data: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn status_of(overview: &Overview, node: u32) -> NodeStatus {
    overview.nodes.iter().copied().find(|status| status.node == node).unwrap_or_default()
}

/// Fetches the filesystem's overview with a timeout, whereas other requests wait indefinitely for the metadata server.
fn overview_soon(sockets: &SocketPaths) -> Result<Overview, Error> {
    overview_within(sockets, LEADER_TIMEOUT)
}

/// Waits until the cluster's voters `have_changed` and the metadata replicas have moved to them, so that a former voter may
/// be switched off. False on timeout.
pub fn await_metadata(sockets: &SocketPaths, have_changed: impl Fn(&View) -> bool) -> bool {
    let started = Instant::now();
    let followed = wait(|| {
        let (table, _) = view(sockets)?;
        let left = LEADER_TIMEOUT.saturating_sub(started.elapsed());
        if left.is_zero() {
            return Ok(Ok(false));
        }
        Ok(match have_changed(&table) && overview_within(sockets, left)?.settled_epoch >= table.epoch {
            false => Err("moving the metadata".into()),
            true => Ok(true),
        })
    });
    followed.unwrap_or(false)
}

/// Whether the metadata is known to depend on `node` alone.
pub fn has_only_metadata(sockets: &SocketPaths, node: u32) -> bool {
    overview_soon(sockets).is_ok_and(|overview| {
        let has_follower = overview.nodes.iter().any(|status| status.metadata() == MetadataRole::Follower);
        status_of(&overview, node).metadata() == MetadataRole::Leader && !has_follower
    })
}

/// How many files have data on `node`, which may be DOWN, of which no other copy can be read now.
///
/// # Errors
/// The metadata server cannot be reached.
pub fn only_on(sockets: &SocketPaths, node: u32) -> Result<u64, Error> {
    overview_soon(sockets)?;
    Ok(survey(sockets, SurveyDepth::Count, node)?.only_on_node)
}

impl Drain {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let node = find_node(&view(sockets)?.0, &self.node)?.id;
        let moved = if self.cancel {
            administer(sockets, Call::Undrain(node)).map(|_| 0)?
        } else {
            let files = drain(sockets, node)?;
            if overview(sockets)?.nodes.iter().all(|status| status.metadata() != MetadataRole::Follower) {
                note!(
                    "warning: no node can take over the metadata now, so the filesystem stops if its leader fails; \
                     add a node, or run `ssi fs drain --cancel {node}`"
                );
            }
            files
        };
        match (self.json, self.cancel) {
            (true, _) => {
                return print_json(
                    &serde_json::json!({"node": node, "drained": !self.cancel, "files": moved}),
                );
            }
            (false, true) => say!("node {node} takes data again")?,
            (false, false) => {
                say!("node {node} is empty; {moved} files had data there. Remove it with `ssi rmnode`")?
            }
        }
        Ok(0)
    }
}

/// Moves all file data off `node`. Returns how many files had a copy there.
fn drain(sockets: &SocketPaths, node: u32) -> Result<u64, Error> {
    let is_other =
        |status: &NodeStatus| status.node != node && status.store() == StoreState::Up && !status.draining;
    if !overview(sockets)?.nodes.iter().any(is_other) {
        return Err(FilesError::NoOtherStore { node }.into());
    }
    let files = survey(sockets, SurveyDepth::Count, node)?.on_node;
    let request = files::Call::Admin(Request { call: Some(Call::Drain(node)) });
    match crate::client::files::try_call(sockets, request, "checking that the other stores have room")? {
        Err(CallError::Failed { errno: libc::ENOSPC, .. }) => {
            return Err(FilesError::NoRoom { node }.into());
        }
        Err(CallError::Failed { errno: libc::EPERM, .. }) => {
            return Err(FilesError::NotOwner.into());
        }
        drained => drained?,
    };
    let mut warned = BTreeSet::new();
    wait(|| {
        // The drain waits for as long as the other stores are full.
        for cause in health(sockets, LEADER_TIMEOUT)?.causes {
            if cause.kind() == HealthProblemKind::LowSpace && cause.node != node && warned.insert(cause.node)
            {
                note!("warning: {}, so the drain may wait: {}", cause.what, cause.remedy);
            }
        }
        // Clients learn where new objects may go when they next call the server.
        let _ = call(sockets, files::Call::SyncCluster(()), "waiting for the disks");
        let (findings, status) =
            (survey(sockets, SurveyDepth::Count, node)?, status_of(&overview(sockets)?, node));
        let serves = status.store() == StoreState::Up;
        if !serves && findings.only_on_node > 0 {
            let files = findings.only_on_node;
            return Err(FilesError::OnlyCopyOutOfService { node, files }.into());
        }
        Ok(match findings.on_node {
            0 if status.metadata() != MetadataRole::None => Err("moving the metadata".into()),
            0 if serves && status.stale_copies > 0 => Err("removing the old copies".into()),
            0 => Ok(files),
            left => Err(format!("{left} of {files} files are left on node {node}")),
        })
    })
}

impl Replace {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let node = find_node(&view(sockets)?.0, &self.node)?.id;
        let has_failed = wait(|| {
            let is_alive = find_node(&view(sockets)?.0, &self.node)?.state() < admin::wire::NodeState::Down;
            Ok(match status_of(&overview_soon(sockets)?, node).store() {
                StoreState::Down if !is_alive => {
                    return Err(FilesError::NodeDown { node }.into());
                }
                StoreState::Down => Err(format!("node {node} is starting")),
                state => Ok(state == StoreState::Failed),
            })
        })?;
        let lost = if has_failed && !self.discard_data { only_on(sockets, node)? } else { 0 };
        if lost > 0 {
            return Err(FilesError::OnlyCopyOnLostStore { node, lost }.into());
        }
        if !call(sockets, files::Call::ReplaceStores(node), "waiting for the node")?.replaced {
            return Err(FilesError::NoMissingStore { node }.into());
        }
        let report = wait(|| {
            let report = StatusReport::fetch(sockets)?;
            let is_done = status_of(&report.overview, node).store() != StoreState::Failed
                && report.overview.has_metadata_copies
                && report.health.degraded == 0;
            Ok(if is_done { Ok(report) } else { Err(report.summary()) })
        });
        report?.print(self.json)
    }
}
