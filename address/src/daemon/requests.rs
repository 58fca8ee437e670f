//! Serves the commands.

use super::{Daemon, inspection};
use crate::record::{InUse, Reservation, Reservations};
use crate::wire::{Add, AddressStatus, Operation, Reply, Request, SERVICE};
use crate::{Cidr, InvalidCidr};
use base::NodeId;
use membership::{Node, NodeState};
use records::Transaction;
use service::Duplicate;
use service::local::{Access, Connection, is_administrator};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// The addresses with a director. Each has its own polls.
const ADDRESSES_MAX: usize = 64;
const PORTS_MAX: usize = 16;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("invalid address {0:?}: {1}")]
    Invalid(String, InvalidCidr),
    #[error("give up to {PORTS_MAX} ports between 1 and 65535")]
    Ports,
    #[error("the cluster has {ADDRESSES_MAX} addresses, which is the maximum")]
    TooMany,
    #[error(transparent)]
    InUse(#[from] InUse),
    #[error("{0} is in use by a host on the network; choose another address")]
    Taken(IpAddr),
    #[error("{0} is the address of {1}; choose another address")]
    OfNode(IpAddr, String),
    #[error("the cluster has no address {0:?}; `ssi address list` shows them")]
    Unknown(String),
    #[error("{0} belongs to service {1}; remove or change that")]
    OfService(IpAddr, String),
    #[error("only the administrator may change or check addresses")]
    NotAdministrator,
    #[error(transparent)]
    Network(#[from] inspection::Error),
    #[error(transparent)]
    Table(#[from] records::Error),
    #[error("this node's ssid does not know the request; upgrade it")]
    UnknownRequest,
}

pub fn serve(daemon: &Arc<Daemon>) -> Result<(), Duplicate> {
    let own = daemon.clone();
    daemon
        .context
        .local
        .register(SERVICE, Access::Cluster, move |connection| converse(own.clone(), connection))
}

async fn converse(daemon: Arc<Daemon>, connection: Connection) {
    let (daemon, may_change) = (&*daemon, is_administrator(connection.peer.uid()));
    let reply = |request: Request| async move {
        let result = handle(daemon, may_change, request.operation).await;
        result.unwrap_or_else(|error| Reply { error: error.to_string(), ..Reply::default() })
    };
    connection.reply_to_each(reply).await;
}

fn parse(text: &str) -> Result<Cidr, Error> {
    text.parse().map_err(|why| Error::Invalid(text.into(), why))
}

async fn current(daemon: &Daemon) -> Result<Reservations, Error> {
    Ok(Reservations::decode(&*daemon.table.read().await?))
}

/// Fails if the nodes cannot have the address, or if it must be free and is not.
async fn check(daemon: &Daemon, cidr: Cidr, is_levelled: bool, must_be_free: bool) -> Result<Reply, Error> {
    let view = daemon.context.view();
    let has_it = |node: &&Node| {
        [node.control_addr(), node.data_addr()]
            .iter()
            .flatten()
            .any(|own| own.ip().to_canonical() == cidr.ip())
    };
    if let Some(node) = view.nodes.iter().find(has_it) {
        return Err(Error::OfNode(cidr.ip(), node.name.clone()));
    }
    let mut findings = inspection::survey(&daemon.context, cidr, is_levelled).await?;
    if must_be_free && findings.is_taken {
        return Err(Error::Taken(cidr.ip()));
    }
    // The cluster knows only the first address of a node that it cannot ask.
    for node in view.nodes.iter().filter(|node| must_be_free && node.state() != NodeState::Up) {
        findings.warnings.push(format!(
            "{}: it is not UP; make sure that none of its interfaces has this address",
            node.name
        ));
    }
    Ok(Reply { warnings: findings.warnings, ..Reply::default() })
}

async fn handle(daemon: &Daemon, may_change: bool, operation: Option<Operation>) -> Result<Reply, Error> {
    match operation.ok_or(Error::UnknownRequest)? {
        Operation::List(is_cached) => {
            let copy = || Reservations::decode(&daemon.table.watch().borrow());
            let reservations = if is_cached { copy() } else { current(daemon).await? };
            let addresses = reservations.0.values().map(|each| status(daemon, each)).collect();
            Ok(Reply { addresses, ..Reply::default() })
        }
        _ if !may_change => Err(Error::NotAdministrator),
        Operation::Add(request) => add(daemon, request).await,
        Operation::Remove(text) => remove(daemon, text).await,
        Operation::Check(text) => {
            let (cidr, copy) = (parse(&text)?, Reservations::decode(&daemon.table.watch().borrow()));
            let is_levelled =
                copy.0.values().any(|each| each.cidr.ip() == cidr.ip() && !each.ports.is_empty());
            check(daemon, cidr, is_levelled, false).await
        }
        Operation::CheckForService(text) => {
            let cidr = parse(&text)?;
            // The table itself refuses an address of another owner.
            check(daemon, cidr, false, current(daemon).await?.check_free(cidr.ip()).is_ok()).await
        }
    }
}

async fn add(daemon: &Daemon, request: Add) -> Result<Reply, Error> {
    let cidr = parse(&request.cidr)?;
    let ports = request.ports.iter().map(|port| u16::try_from(*port).ok().filter(|port| *port > 0));
    let ports = ports.collect::<Option<BTreeSet<u16>>>().filter(|ports| ports.len() <= PORTS_MAX);
    let (ports, mut reservations) = (ports.ok_or(Error::Ports)?, current(daemon).await?);
    reservations.check_free(cidr.ip())?;
    if reservations.0.values().filter(|each| each.service.is_none()).count() >= ADDRESSES_MAX {
        return Err(Error::TooMany);
    }
    let (reply, mut transaction) =
        (check(daemon, cidr, !ports.is_empty(), true).await?, Transaction::default());
    reservations.add(&mut transaction, cidr, ports.into_iter().collect(), request.users);
    daemon.table.commit(transaction).await?;
    Ok(reply)
}

async fn remove(daemon: &Daemon, text: String) -> Result<Reply, Error> {
    let (mut reservations, mut transaction) = (current(daemon).await?, Transaction::default());
    let ip = text.split('/').next().and_then(|ip| ip.parse::<IpAddr>().ok());
    let found = ip.and_then(|ip| reservations.0.get(&ip)).ok_or(Error::Unknown(text))?;
    let ip = found.cidr.ip();
    if let Some(service) = &found.service {
        return Err(Error::OfService(ip, service.clone()));
    }
    reservations.remove(&mut transaction, ip);
    daemon.table.commit(transaction).await?;
    Ok(Reply::default())
}

fn status(daemon: &Daemon, reservation: &Reservation) -> AddressStatus {
    let view = daemon.context.view();
    let name =
        |node: NodeId| view.node(node).map_or_else(|| format!("node {node}"), |node| node.name.clone());
    let (node, backends) =
        daemon.sites.lock().get(&reservation.cidr.ip()).and_then(|site| site.director()).unzip();
    AddressStatus {
        cidr: reservation.cidr.to_string(),
        ports: reservation.ports.iter().copied().map(u32::from).collect(),
        service: reservation.service.clone(),
        users: reservation.users.clone(),
        node: node.map(name),
        backends: backends.unwrap_or_default().into_iter().map(NodeId).map(name).collect(),
    }
}
