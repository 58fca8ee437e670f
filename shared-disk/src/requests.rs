//! Serves the commands.

use crate::daemon::{Daemon, Health};
use crate::error::Error;
use crate::wire::{Feature, Operation, Problem, Reply, Request, SERVICE, SpaceStatus};
use crate::{gfs2, lvm, prerequisites, store};
use base::NodeId;
use membership::{Node, View};
use service::Duplicate;
use service::local::{Access, Connection, is_administrator};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::sync::Arc;

pub fn serve(daemon: &Arc<Daemon>) -> Result<(), Duplicate> {
    let own = daemon.clone();
    daemon
        .context
        .local
        .register(SERVICE, Access::Cluster, move |connection| converse(own.clone(), connection))
}

async fn converse(daemon: Arc<Daemon>, mut connection: Connection) {
    let may_change = is_administrator(connection.peer.uid());
    while let Some(Request { operation }) = connection.receive().await {
        let reply = match operation {
            Some(Operation::Status(number)) => status(&daemon, number).await,
            _ if !may_change => Err(Error::NotAdministrator),
            Some(Operation::Enable(number)) => enable(&daemon, number).await,
            Some(Operation::Disable(number)) => disable(&daemon, number).await,
            Some(Operation::ConfirmOff(node)) => confirm_off(&daemon, &node).await,
            Some(Operation::Stop(())) => stop(&daemon).await,
            // A request that lvmlockd has given up must not overtake its next one.
            Some(operation) => tokio::select! {
                biased;
                () = connection.closed() => return,
                reply = lvm::handle(&daemon, &operation) => reply,
            },
            None => Err(Error::UnknownRequest),
        };
        let reply = reply.unwrap_or_else(|error| Reply { error: error.to_string(), ..Reply::default() });
        let _ = connection.send(&reply).await;
    }
}

fn feature(number: i32) -> Result<Feature, Error> {
    Feature::try_from(number).map_err(|_| Error::UnknownRequest)
}

async fn enable(daemon: &Arc<Daemon>, number: i32) -> Result<Reply, Error> {
    let (feature, directory) = (feature(number)?, &daemon.context.state_dir);
    let mut task = daemon.worker(feature).task.lock().await;
    let mut missing = prerequisites::missing(feature, daemon).await;
    missing.extend(crate::fencing::ask_voters(daemon).await);
    if !missing.is_empty() {
        return Err(Error::Missing(feature.name(), missing.iter().map(Problem::to_string).collect()));
    }
    store::reserve(directory)?;
    match feature {
        Feature::Lvm => lvm::check_alone()?,
        Feature::Gfs2 => gfs2::check_alone()?,
    }
    let (marker, parent) = (daemon.marker(feature), directory.clone());
    let create = move || File::create(marker).and_then(|_| File::open(parent)?.sync_all());
    let created = service::task::spawn_blocking(create).await;
    created.unwrap_or_else(|error| Err(error.into())).map_err(Error::file(directory))?;
    task.get_or_insert_with(|| daemon.spawn(feature));
    Ok(Reply::default())
}

fn check_unused(daemon: &Daemon, feature: Feature) -> Result<(), Error> {
    match feature {
        _ if !daemon.marker(feature).exists() => Ok(()),
        Feature::Lvm => lvm::check_unused(daemon),
        Feature::Gfs2 => gfs2::check_unused(),
    }
}

/// Ends a feature's task and processes, unless it is in use.
async fn shut_down(daemon: &Arc<Daemon>, feature: Feature, is_lasting: bool) -> Result<(), Error> {
    let (mut task, marker) = (daemon.worker(feature).task.lock().await, daemon.marker(feature));
    check_unused(daemon, feature)?;
    if let Some(running) = task.take() {
        running.abort();
        let _ = running.await;
        daemon.worker(feature).health.send_replace(Health::Starting);
        let result = match feature {
            Feature::Lvm => lvm::shut_down(daemon).await,
            Feature::Gfs2 => gfs2::shut_down().await,
        };
        // A node that stops without a quorum is not to start lvmlockd again.
        if result.is_err() && (is_lasting || feature == Feature::Gfs2) {
            *task = Some(daemon.spawn(feature));
        }
        result?;
    }
    if is_lasting && marker.exists() {
        fs::remove_file(&marker).map_err(Error::file(&marker))?;
    }
    Ok(())
}

async fn disable(daemon: &Arc<Daemon>, number: i32) -> Result<Reply, Error> {
    shut_down(daemon, feature(number)?, true).await.map(|()| Reply::default())
}

/// A node that stops cleanly is not fenced, so its locks would stay.
async fn stop(daemon: &Arc<Daemon>) -> Result<Reply, Error> {
    let stopped = async {
        check_unused(daemon, Feature::Gfs2)?;
        check_unused(daemon, Feature::Lvm)?;
        shut_down(daemon, Feature::Gfs2, false).await?;
        shut_down(daemon, Feature::Lvm, false).await
    };
    match stopped.await {
        Err(error @ (Error::Mounted(_) | Error::Active(_))) => {
            Ok(Reply { obstacle: Some(error.to_string()), ..Reply::default() })
        }
        result => result.map(|()| Reply::default()),
    }
}

/// A node that was removed has only its number.
pub fn name_of(view: &View, node: u32) -> String {
    view.node(NodeId(node)).map_or_else(|| node.to_string(), |node| node.name.clone())
}

fn is_alive(view: &View, node: u32) -> bool {
    view.node(NodeId(node)).is_some_and(Node::is_alive)
}

async fn confirm_off(daemon: &Daemon, name: &str) -> Result<Reply, Error> {
    let expelled = daemon.update(|state| {
        let view = daemon.context.view();
        let found =
            state.hosts.keys().find(|node| name_of(&view, **node) == name || node.to_string() == name);
        let node = *found.ok_or_else(|| Error::UnknownNode(name.into()))?;
        if is_alive(&view, node) {
            return Err(Error::Alive(name_of(&view, node)));
        }
        state.expel(NodeId(node));
        Ok(Reply::default())
    });
    expelled.await.inspect(|_| tracing::warn!("the administrator has confirmed that node {name} is off"))
}

async fn status(daemon: &Daemon, number: i32) -> Result<Reply, Error> {
    let (feature, view, state) = (feature(number)?, daemon.context.view(), daemon.cached()?);
    let (mut reply, name) = (Reply::default(), |node: u32| name_of(&view, node));
    reply.spaces.extend(state.spaces_of(feature).map(|(title, space)| SpaceStatus {
        name: title.clone(),
        nodes: space.users().into_iter().map(name).collect(),
        unfenced: space.users().into_iter().filter(|node| !is_alive(&view, *node)).map(name).collect(),
        is_changing: feature == Feature::Gfs2 && !space.is_acknowledged(),
    }));
    for node in BTreeSet::from_iter(reply.spaces.iter().flat_map(|space| &space.unfenced)) {
        let remedy =
            format!("start it, or switch it off and run `ssi {} confirm-off {node}`", feature.name());
        reply
            .problems
            .push(Problem::new(format!("{node} keeps its locks until an agent has fenced it"), remedy));
    }
    reply.missing = prerequisites::missing(feature, daemon).await;
    reply.is_enabled = daemon.marker(feature).exists();
    if reply.is_enabled {
        match &*daemon.worker(feature).health.borrow() {
            Health::Starting => {}
            Health::Ready => reply.is_ready = true,
            Health::Failing(why) => {
                reply.problems.push(Problem::new(why, "the node keeps trying, see ssid.log"))
            }
        }
        if feature == Feature::Gfs2 {
            reply.problems.extend(gfs2::problems(daemon.context.node)?);
        }
    }
    Ok(reply)
}
