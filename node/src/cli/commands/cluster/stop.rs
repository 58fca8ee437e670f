//! `ssi node stop`.

use crate::cli::commands::fs::{Dependence, dependence};
use crate::cli::commands::shared_disks;
use crate::client::services::{cached, leaving};
use crate::config::StateDir;
use crate::error::DaemonError;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{ErrorKind, NodeState, RequestKind, View};
use base::NodeId;
use base::limits::shrinkable;
use std::fmt::Display;
use std::io::IsTerminal;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use volume::catalog::{self, VolumeStatus};

/// How long `ssid` may take to write the node's volumes and files.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a node's processes may take to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const NAMES_MAX: usize = 5;

/// Stops the node. Fails, after the node has stopped, if it could not write everything.
pub fn run(state: &StateDir, sockets: &SocketPaths, force: bool) -> Result<(), Error> {
    let dependence = dependence(sockets);
    let stranded = stranded(sockets, &dependence);
    if let Some((table, local)) = &stranded {
        check_others(sockets, table, *local, force)?;
    }
    dependence.check(force)?;
    let departure = leaving::leave(std::slice::from_ref(sockets));
    shared_disks::leave(sockets)?;
    if let Some((table, local)) = &stranded {
        sync_others(sockets, table, *local);
    }
    let mut losses = departure.losses.clone();
    let unconfirmed =
        || note!("ssi: warning: ssid has not confirmed that the node's volumes and files were written");
    match sockets.ask_within(RequestKind::Stop(()), WRITE_TIMEOUT) {
        Ok(_) => {}
        Err(admin::Error::Refused { why: ErrorKind::Failed, text }) => losses.push(text),
        // ssid may exit with its node before it replies. The wait below shows whether the node has stopped.
        Err(admin::Error::Closed | admin::Error::Broken(_)) => unconfirmed(),
        // An ssid that fails at every start never replies, so signal the supervisor.
        Err(admin::Error::NoDaemon { .. }) if !sockets.in_view && crate::supervisor::signal_stop(state) => {
            unconfirmed();
        }
        Err(error) => return Err(error.into()),
    }
    // Inside the view, this process ends with the node.
    if !sockets.in_view {
        crate::supervisor::wait_until_free(state, EXIT_TIMEOUT)?;
    }
    Ok(DaemonError::unless_lossless(losses)?)
}

/// The cluster table and this node's number, if other nodes run that cannot write without this one. Warns if
/// `ssid` does not say.
fn stranded(sockets: &SocketPaths, dependence: &Dependence) -> Option<(View, u32)> {
    let cannot_tell = |why: &dyn Display| {
        note!(
            "ssi: warning: cannot tell whether the other nodes keep their quorum, which they need to stop services \
             cleanly and to write volumes: {why}"
        );
    };
    // This does not wait for a daemon that is absent. Without a data daemon too, the node has stopped already.
    if UnixStream::connect(sockets.admin_socket()).is_err() {
        if UnixStream::connect(sockets.data_socket()).is_ok() {
            cannot_tell(&"ssid is not running");
        }
        return None;
    }
    let reply =
        sockets.ask_within(RequestKind::Nodes(()), shrinkable(QUERY_TIMEOUT, Duration::from_millis(1)));
    let reply = reply.inspect_err(|error| cannot_tell(error)).ok().filter(|reply| reply.quorum)?;
    let (table, local) = (reply.view?, reply.local);
    let others = || table.nodes.iter().filter(|node| node.id != local);
    let voters = table.nodes.iter().filter(|node| node.voter).count();
    let keeps_quorum =
        2 * others().filter(|node| node.voter && node.state() == NodeState::Up).count() > voters;
    let has_others = others().any(|node| node.state() < NodeState::Down);
    let is_needed = !keeps_quorum || matches!(dependence, Dependence::Needed { .. });
    (has_others && is_needed).then_some((table, local))
}

/// The volumes that are in use on other nodes, or will be once this node's services and exports have moved.
fn volumes_at_risk(sockets: &SocketPaths, own_name: &str) -> Result<Vec<VolumeStatus>, volume::Error> {
    let mut volumes = catalog::list(sockets, QUERY_TIMEOUT)?;
    volumes.retain(|volume| {
        volume.node.as_ref().is_some_and(|node| node != own_name || volume.label.owner.is_some())
    });
    Ok(volumes)
}

/// Says which services and volumes could not stop cleanly after this node. On a terminal, that needs `force`.
fn check_others(sockets: &SocketPaths, table: &View, local: u32, force: bool) -> Result<(), Error> {
    let mut names: Vec<String> = match volumes_at_risk(sockets, &table.name_of(local)) {
        Ok(volumes) => volumes.iter().map(|volume| format!("volume {}", volume.name)).collect(),
        Err(error) => vec![format!("any volume that is in use ({error})")],
    };
    let services = cached(sockets).unwrap_or_default().into_iter();
    let live = services.filter(|service| service.instances.iter().any(|instance| instance.is_live));
    names.extend(live.map(|service| format!("service {}", service.name)));
    if names.is_empty() {
        return Ok(());
    }
    if names.len() > NAMES_MAX {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("and {more} more"));
    }
    let problem = format!(
        "until node {local} is back, the other nodes may be unable to stop services cleanly and to write volumes: {}",
        names.join(", ")
    );
    if std::io::stdin().is_terminal() && !force {
        return Err(DaemonError::OthersStranded { problem }.into());
    }
    note!("ssi: warning: {problem}");
    Ok(())
}

/// Syncs the other nodes' volumes while that is still possible, so that only later writes are at risk.
fn sync_others(sockets: &SocketPaths, table: &View, local: u32) {
    // `check_others` has reported a failure to list them.
    for volume in volumes_at_risk(sockets, &table.name_of(local)).unwrap_or_default() {
        let node =
            table.nodes.iter().find(|node| node.id != local && volume.node.as_ref() == Some(&node.name));
        let (Some(node), Some(path)) = (node, &volume.label.path) else { continue };
        let command = ["/bin/sh", "-c", r#"if [ -b "$0" ]; then sync "$0"; else sync -f "$0"; fi"#, path];
        if let Err(error) = keepalive::task::run(&sockets.admin_socket(), NodeId(node.id), &command, None) {
            note!("ssi: warning: cannot sync volume {} on {}: {error}", volume.name, node.name);
        }
    }
}
