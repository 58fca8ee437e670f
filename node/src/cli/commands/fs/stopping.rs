//! `ssi node ok-to-stop`, and the same check before `ssi node stop`.

use crate::cli::commands::{CommandResult, find_node, print_json};
use crate::client::files::health_with_sole_copies;
use crate::client::files::overview_within;
use crate::client::files::survey::wait;
use crate::client::view;
use crate::error::FilesError;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::admin::{MetadataRole, Overview, StoreState};
use lustre_like_fs::health::HealthProblemKind;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

const ANSWER_TIME: Duration = Duration::from_secs(15);
/// The check delays `ssi node stop` by at most this long.
const STOP_TIME: Duration = Duration::from_secs(2);

/// Tell whether the filesystem stays available without a node.
#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 0 if all files and the metadata stay available without the node, and otherwise with 1."
)]
pub struct OkToStop {
    /// Name or number of the node [default: this one].
    node: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl OkToStop {
    /// Checks whether the node can stop, and prints the result.
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let (table, local) = view(sockets)?;
        let node = self.node.map_or(Ok(local), |name| find_node(&table, &name).map(|node| node.id))?;
        let reasons = reasons(sockets, node, ANSWER_TIME)?
            .unwrap_or_else(|| vec!["the metadata server cannot tell yet what depends on it".into()]);
        if self.json {
            print_json(&serde_json::json!({"node": node, "ok": reasons.is_empty(), "reasons": reasons}))?;
        } else if reasons.is_empty() {
            say!("node {node} can be stopped")?;
        } else {
            say!("node {node} should not be stopped: {}", reasons.join("; "))?;
        }
        Ok((!reasons.is_empty()).into())
    }
}

/// Warns if other nodes depend on this node's copies of files or metadata.
///
/// # Errors
/// Other nodes depend on them, and the command runs on a terminal without `force`.
pub fn check_stop(sockets: &SocketPaths, force: bool) -> Result<(), Error> {
    dependence(sockets).check(force)
}

/// Whether the other nodes depend on this node's copies of files or metadata.
pub enum Dependence {
    None,
    /// The metadata server has not answered in time.
    Unknown,
    Needed {
        node: u32,
        reasons: Vec<String>,
    },
}

pub fn dependence(sockets: &SocketPaths) -> Dependence {
    // A data daemon that is unreachable serves no files, so stopping it loses nothing.
    if std::os::unix::net::UnixStream::connect(sockets.data_socket()).is_err() {
        return Dependence::None;
    }
    let ((done, reply), asked) = (std::sync::mpsc::channel(), sockets.clone());
    std::thread::spawn(move || {
        let (table, node) = view(&asked).ok()?;
        let has_others =
            table.nodes.iter().any(|other| other.id != node && other.state() < admin::wire::NodeState::Down);
        let reasons = if has_others { reasons(&asked, node, STOP_TIME).ok()?? } else { Vec::new() };
        done.send(if reasons.is_empty() { Dependence::None } else { Dependence::Needed { node, reasons } })
            .ok()
    });
    reply.recv_timeout(STOP_TIME).unwrap_or(Dependence::Unknown)
}

impl Dependence {
    /// See [`check_stop`].
    pub fn check(self, force: bool) -> Result<(), Error> {
        match self {
            Dependence::None => {}
            Dependence::Unknown => {
                note!("ssi: warning: cannot tell whether other nodes need this node's files")
            }
            Dependence::Needed { node, reasons } => {
                let problem = format!(
                    "without node {node}, programs on the other nodes will wait: {}",
                    reasons.join("; ")
                );
                if std::io::stdin().is_terminal() && !force {
                    return Err(FilesError::NodeNeeded { problem, node }.into());
                }
                note!("ssi: warning: {problem}");
            }
        }
        Ok(())
    }
}

/// The reasons why the filesystem needs `node`; `None` if the check times out.
fn reasons(sockets: &SocketPaths, node: u32, timeout: Duration) -> Result<Option<Vec<String>>, Error> {
    let started = Instant::now();
    let health = wait(|| {
        let health = health_with_sole_copies(sockets, timeout)?;
        Ok(if health.is_counting && started.elapsed() < timeout {
            Err("counting the files".into())
        } else {
            Ok(health)
        })
    })?;
    if health.is_counting || health.causes.iter().any(|cause| cause.kind() == HealthProblemKind::NoMetadata) {
        return Ok(None);
    }
    let overview = overview_within(sockets, timeout)?;
    let sole = match health.format {
        0 if overview.nodes.iter().any(|status| status.node == node && status.store() == StoreState::Up) => {
            super::only_on(sockets, node)?
        }
        _ => health.sole_copies.iter().find(|sole| sole.node == node).map_or(0, |sole| sole.files),
    };
    let mut reasons =
        Vec::from_iter((sole > 0).then(|| format!("it has the only current copy of data of {sole} file(s)")));
    if metadata_depends_on(&overview, node) {
        reasons.push("the metadata has no majority without it".into());
    }
    Ok(Some(reasons))
}

/// True if the metadata has no majority without `node`. A member that is copying may stand for a removed voter, which is not listed.
pub fn metadata_depends_on(overview: &Overview, node: u32) -> bool {
    let with = |roles: &'static [MetadataRole]| {
        overview.nodes.iter().filter(move |status| roles.contains(&status.metadata()))
    };
    let voters = || with(&[MetadataRole::Leader, MetadataRole::Follower]);
    voters().any(|status| status.node == node)
        && 2 * (voters().count() - 1)
            <= voters().count() + with(&[MetadataRole::Unreachable, MetadataRole::Copying]).count()
}
