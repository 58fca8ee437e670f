//! Creating a cluster's first table, and joining an existing cluster.

use crate::command::{Command, Operation};
use crate::handle::ATTEMPT_INTERVAL;
use crate::rpc::{ChangeRequest, ReplyBody, Request, RequestBody, RpcReply};
use crate::runtime::random_number;
use crate::table::Table;
use crate::table_file;
use crate::timeouts::Timeouts;
use crate::wire::{Node, View};
use crate::{Error, table};
use base::{NodeId, PidRegions};
use bytes::Bytes;
use fabric::{Endpoint, Message, Priority, service};
use prost::Message as _;
use replog::Voters;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The directory of the table's Raft log, within a node's state directory.
pub fn log_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("clms")
}

/// Writes the first view of a new cluster, whose node 1 is `first` (its id is ignored), and creates its Raft log.
///
/// # Errors
/// [`Error::Refused`] if there is a table already, or if `first` or `pid_region` cannot be used; [`Error::Store`];
/// [`Error::Log`].
pub fn init_table(state_dir: &Path, cluster: &str, first: Node, pid_region: u32) -> Result<View, Error> {
    init_table_with(state_dir, cluster, first, pid_region, Timeouts::FAST)
}

/// As [`init_table`], with other timeouts than [`Timeouts::FAST`].
///
/// # Errors
/// The same, and [`Error::Refused`] if the timeouts' relations do not hold.
pub fn init_table_with(
    state_dir: &Path,
    cluster: &str,
    first: Node,
    pid_region: u32,
    timeouts: Timeouts,
) -> Result<View, Error> {
    timeouts.check().map_err(|error| Error::Refused(error.to_string()))?;
    if PidRegions::new(pid_region).is_none() {
        let why =
            format!("a home region of {pid_region} pids: it must be a power of two from 512 to 1048576");
        return Err(Error::Refused(why));
    }
    if cluster.is_empty() || cluster.len() > table::NAME_BYTES_MAX {
        return Err(Error::Refused(format!("invalid cluster name {cluster:?}")));
    }
    table::check_row(&first).map_err(Error::Refused)?;
    let path = table_file::path(state_dir);
    if path.exists() {
        return Err(Error::Refused(format!(
            "{} exists: this machine is in a cluster already",
            path.display()
        )));
    }
    let view = View { timeouts: Some(timeouts), ..table::initial_view(cluster, &first, pid_region) };
    remove_leftover(state_dir)?;
    replog::create(&log_dir(state_dir), NodeId(1), |first| Some(Voters::of([first])))?;
    table_file::save(state_dir, &Table::from_view(view.clone()))?;
    Ok(view)
}

/// Adds nodes to the first view of a cluster that has never run, which spares each a transition. They are numbered in order.
/// Each needs the returned view: see [`persist_joined`].
///
/// # Errors
/// [`Error::Refused`] if the cluster has run, or for a row that could not join; [`Error::Store`].
pub fn add_founders(state_dir: &Path, rows: &[Node]) -> Result<View, Error> {
    let mut view = saved_view(state_dir)?;
    if view.epoch > 1 {
        return Err(Error::Refused("the cluster has run already: further nodes must join it".into()));
    }
    for row in rows {
        table::rules::join(&mut view, row).map_err(Error::Refused)?;
    }
    table_file::save(state_dir, &Table::from_view(view.clone()))?;
    Ok(view)
}

/// Joins the cluster as `row` (its id is ignored), through the member at `seed`. The node is DOWN in the view until its
/// membership starts. Joining again under the same name gives the same id.
///
/// # Errors
/// [`Error::Refused`] with the cluster's reason; [`Error::Undecided`] if the join was not committed in time.
pub async fn join(
    endpoint: &Endpoint,
    seed: SocketAddr,
    row: Node,
    deadline: Duration,
) -> Result<(NodeId, View), Error> {
    let end = Instant::now() + deadline;
    let sender = endpoint.local().node.0;
    let command = Some(Command { at_ms: 0, act: Some(Operation::Join(row)) });
    let body =
        Some(RequestBody::Change(ChangeRequest { command, session: random_number(), forwarded: false }));
    let head = Bytes::from(Request { sender, incarnation: 0, epoch: 0, ask: body }.encode_to_vec());
    let mut attempts = tokio::time::interval(ATTEMPT_INTERVAL);
    let mut last = format!("{seed} did not answer");
    loop {
        attempts.tick().await;
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Error::Undecided(last));
        }
        let message = Message { head: head.clone(), bulk: Bytes::new() };
        let call = endpoint.call_address(seed, service::MEMBERSHIP, Priority::Control, message, left);
        match call.await {
            Ok(reply) => match RpcReply::decode(reply.head).map_err(|e| Error::Malformed(e.to_string()))?.say
            {
                Some(ReplyBody::Decided(decided)) => {
                    let view = decided.view.ok_or_else(|| Error::Malformed("no view".into()))?;
                    return Ok((NodeId(decided.outcome.unwrap_or_default().node), view));
                }
                Some(ReplyBody::Refused(why)) => return Err(Error::Refused(why)),
                _ => last = format!("the cluster of {seed} has no quorum"),
            },
            // A member that is starting has no services yet; every other refusal is final.
            Err(error @ fabric::Error::Refused { why, .. }) if why != fabric::Refusal::NoService => {
                return Err(Error::Refused(error.to_string()));
            }
            Err(error) => last = error.to_string(),
        }
    }
}

/// Removes the Raft log. A log without a table is left over from another cluster, or from a failed attempt.
pub(crate) fn remove_leftover(state_dir: &Path) -> Result<(), Error> {
    let path = log_dir(state_dir);
    match std::fs::remove_dir_all(&path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::Store { action: "remove", path, source })
        }
        _ => Ok(()),
    }
}

/// Saves the view that [`join`] returned, for [`Membership::start`](crate::Membership::start).
///
/// # Errors
/// [`Error::Store`].
pub fn persist_joined(state_dir: &Path, view: &View) -> Result<(), Error> {
    if !table_file::path(state_dir).exists() {
        remove_leftover(state_dir)?;
    }
    table_file::save(state_dir, &Table::from_view(view.clone()))
}

/// The newest committed table on disk: the view and the last transitions.
///
/// # Errors
/// The table is missing or corrupt.
pub fn saved_table(state_dir: &Path) -> Result<Table, Error> {
    table_file::load(state_dir)
}

/// The newest committed view on disk, for commands that work without a daemon.
///
/// # Errors
/// The table is missing or corrupt.
pub fn saved_view(state_dir: &Path) -> Result<View, Error> {
    Ok(table_file::load(state_dir)?.view().clone())
}
