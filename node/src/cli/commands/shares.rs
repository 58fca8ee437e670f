//! `ssi share`: directories of the filesystem that other machines mount by NFS.

mod listing;

pub(super) use listing::findings;

use super::services::{await_settled, call};
use super::{CommandResult, find_node};
use crate::client::jobs::printable;
use crate::client::shares::gateway_of;
use crate::client::{services, view};
use crate::{Error, note, say};
use address::Cidr;
use admin::SocketPaths;
use admin::wire::View;
use base::NodeId;
use clap::{Args, Subcommand};
use keepalive::wire::{Action, Control, Define, LogRequest, Operation, ServiceStatus};
use share::{ClientNetwork, Gateway, LEASE_SECONDS_MIN, ShareName, Squash};
use std::path::Path;
use std::time::Duration;

/// Long enough for a failover of the filesystem, or for another command's change.
const TIMEOUT: Duration = Duration::from_secs(60);
const PARALLEL_PROBES_MAX: usize = 32;

/// The subcommands of `ssi share`.
#[derive(Debug, Subcommand)]
pub enum Share {
    /// Serve a directory of /ssi by NFS 4, as IP:/NAME.
    Add(Add),
    /// List the shares, each with its node, its clients and a line for their /etc/fstab.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Stop serving a share, and release its clients' locks. Its files stay.
    Remove {
        /// The share.
        name: ShareName,
    },
}

/// Arguments of `ssi share add`.
#[derive(Debug, Args)]
pub struct Add {
    /// The name by which clients mount it.
    name: ShareName,
    /// The directory, as the cluster sees it, such as /ssi/lab.
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: String,
    /// An unused address on the nodes' network, or that of another share.
    #[arg(long, value_name = "IP/PREFIX")]
    address: Cidr,
    /// The machines and networks that may mount it. Their user ids are believed.
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',', required = true)]
    clients: Vec<ClientNetwork>,
    /// Refuse all changes.
    #[arg(long)]
    read_only: bool,
    /// Let root on a client act as root, and not as nobody.
    #[arg(long, conflicts_with = "all_squash")]
    no_root_squash: bool,
    /// Let every user of a client act as this user, or as UID:GID.
    #[arg(long, value_name = "USER", value_parser = parse_user)]
    all_squash: Option<Squash>,
    /// The nodes that may serve this address, in order of preference [default: all].
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// For how long a silent client of this address keeps its locks; at least 10 [default: 30].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(2..=120))]
    lease: Option<u32>,
}

fn parse_user(text: &str) -> Result<Squash, &'static str> {
    let ids = match text.split_once(':') {
        Some((user, group)) => crate::sys::user_id(user).zip(crate::sys::group_id(group)),
        None => crate::sys::user_id(text).and_then(|uid| Some((uid, crate::sys::primary_group(uid)?))),
    };
    // To the kernel, the largest id means no change, which would leave the server's own: root.
    let ids = ids.filter(|(uid, gid)| *uid.max(gid) != u32::MAX);
    ids.map(|(uid, gid)| Squash::All { uid, gid }).ok_or("there is no such user; give a name, or UID:GID")
}

impl Share {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = &SocketPaths::find(dir)?;
        admin::restart::wait_in_this_process();
        admin::restart::wait_for(&sockets.admin_socket());
        match self {
            Share::Add(add) => add.run(sockets).map(|()| 0),
            Share::List { json } => listing::print(sockets, json),
            Share::Remove { name } => remove(sockets, &name).map(|()| 0),
        }
    }
}

/// A gateway, and where its service runs.
#[derive(Clone)]
struct Placed {
    gateway: Gateway,
    address: Cidr,
    nodes: Vec<u32>,
}

impl Placed {
    /// All gateways, and a lock that keeps other commands from changing them.
    fn lock_all(sockets: &SocketPaths) -> Result<(Vec<Placed>, dlm::client::Connection), Error> {
        if !rustix::process::geteuid().is_root() {
            return Err(share::Error::NotRoot.into());
        }
        let lock = super::locks::lock::hold(sockets, "ssi share", TIMEOUT);
        let lock = lock.map_err(share::Error::Lock)?.ok_or(share::Error::Busy)?;
        let all = services::current(sockets)?.into_iter().filter_map(|service| {
            let (gateway, definition) = (gateway_of(&service)?, service.definition?);
            Some(Placed {
                gateway,
                address: definition.program.address?.parse().ok()?,
                nodes: definition.nodes,
            })
        });
        Ok((all.collect(), lock))
    }

    fn define(&self, sockets: &SocketPaths, may_replace: bool) -> Result<(), Error> {
        let definition = self.gateway.definition(self.address, self.nodes.clone())?;
        let services = [(self.gateway.service_name(), definition)].into();
        call(sockets, Operation::Define(Define { services, may_replace })).map(drop)
    }
}

impl Add {
    fn run(mut self, sockets: &SocketPaths) -> Result<(), Error> {
        if self.lease.is_some_and(|lease| lease < LEASE_SECONDS_MIN) {
            note!(
                "ssi: warning: the lease is raised to {LEASE_SECONDS_MIN} s, because Linux cannot keep a shorter one"
            );
            self.lease = Some(LEASE_SECONDS_MIN);
        }
        let (all, lock) = Placed::lock_all(sockets)?;
        let gateways: Vec<_> = all.iter().map(|placed| &placed.gateway).collect();
        if gateways.iter().any(|gateway| gateway.shares.contains_key(&self.name)) {
            return Err(share::Error::Exists(self.name).into());
        }
        let (address, (table, _)) = (self.address, view(sockets)?);
        let existing = all.iter().find(|placed| placed.gateway.ip == address.ip());
        let mut placed = match existing {
            Some(other) if other.address != address => {
                return Err(share::Error::OtherPrefix(other.address).into());
            }
            Some(Placed { gateway, .. }) if self.lease.is_some_and(|lease| lease < gateway.lease_seconds) => {
                return Err(share::Error::ShorterLease(gateway.lease_seconds).into());
            }
            Some(other) => other.clone(),
            None => Placed { gateway: Gateway::new(address.ip(), &gateways), address, nodes: Vec::new() },
        };
        placed.gateway.add(self.name.clone(), self.share(sockets)?)?;
        placed.gateway.lease_seconds = self.lease.unwrap_or(placed.gateway.lease_seconds);
        if !self.nodes.is_empty() {
            let ids = self.nodes.iter().map(|name| find_node(&table, name).map(|node| node.id));
            placed.nodes = ids.collect::<Result<_, _>>()?;
        }
        let (fit, problems) = probe_nodes(sockets, &table, &placed.nodes);
        if fit.is_empty() && !problems.is_empty() {
            return Err(share::Error::NoNode(problems.join("; ")).into());
        }
        problems.iter().for_each(|problem| note!("ssi: warning: {problem}"));
        if existing.is_none() {
            super::addresses::call(sockets, address::wire::Operation::CheckForService(address.to_string()))?;
        }
        if !problems.is_empty() {
            // The server starts on a fit node, and stays there when the others are allowed too.
            Placed { nodes: fit, ..placed.clone() }.define(sockets, existing.is_some())?;
            await_settled(sockets, &[placed.gateway.service_name()])?;
        }
        placed.define(sockets, existing.is_some() || !problems.is_empty())?;
        drop(lock);
        let source = placed.gateway.source(&self.name);
        await_settled(sockets, &[placed.gateway.service_name()])?.into_iter().try_for_each(|mut service| {
            super::services::require_no_problem(&service).inspect_err(|_| {
                if let Some(words) = last_words(sockets, &service) {
                    note!("{}: {words}", share::server::NAME);
                }
            })?;
            service.name.clone_from(&source);
            say!("{}", services::progress::summary(&service))
        })
    }

    fn share(&self, sockets: &SocketPaths) -> Result<share::Share, share::Error> {
        let find = |paths| share::daemon::directories(sockets, paths, TIMEOUT);
        let mut share =
            share::Share::new(&self.directory, &find(Vec::new())?.mount_point, self.clients.clone())?;
        if !find(vec![share.directory.clone()])?.missing.is_empty() {
            return Err(share::Error::NoDirectory(self.directory.clone()));
        }
        share.is_read_only = self.read_only;
        share.squash =
            self.all_squash.unwrap_or(if self.no_root_squash { Squash::None } else { Squash::Root });
        Ok(share)
    }
}

/// Why the server has last ended, which the state of its service lacks. Only root can read that.
fn last_words(sockets: &SocketPaths, service: &ServiceStatus) -> Option<String> {
    service.instances.iter().find_map(|instance| {
        let request = Operation::Log(LogRequest { name: service.name.clone(), node: instance.node });
        let log = call(sockets, request).ok()?.log;
        let log = String::from_utf8_lossy(&log);
        log.lines()
            .rev()
            .find_map(|line| line.strip_prefix(share::server::NAME)?.strip_prefix(": "))
            .map(printable)
    })
}

/// Looks for the server on the nodes that are UP and `allowed`; empty allows all. Returns those that can run it,
/// and a line for each problem of the others.
fn probe_nodes(sockets: &SocketPaths, table: &View, allowed: &[u32]) -> (Vec<u32>, Vec<String>) {
    let nodes = table.nodes.iter().filter(|node| node.state_name() == "UP");
    let nodes: Vec<_> = nodes.filter(|node| allowed.is_empty() || allowed.contains(&node.id)).collect();
    let (mut fit, mut problems) = (Vec::new(), std::collections::BTreeMap::<String, Vec<&str>>::new());
    for group in nodes.chunks(PARALLEL_PROBES_MAX) {
        std::thread::scope(|scope| {
            let probes =
                group.iter().map(|node| scope.spawn(|| share::server::probe(sockets, NodeId(node.id))));
            for (node, probe) in group.iter().zip(Vec::from_iter(probes)) {
                match probe.join().expect("a probe does not panic") {
                    Ok(()) => fit.push(node.id),
                    Err(why) => problems.entry(why.to_string()).or_default().push(&node.name),
                }
            }
        });
    }
    fit.sort_by_key(|node| allowed.iter().position(|id| id == node));
    (fit, problems.iter().map(|(why, names)| format!("{}: {why}", names.join(", "))).collect())
}

fn remove(sockets: &SocketPaths, name: &ShareName) -> Result<(), Error> {
    let (all, _lock) = Placed::lock_all(sockets)?;
    let found = all.into_iter().find(|placed| placed.gateway.shares.contains_key(name));
    let mut placed = found.ok_or_else(|| share::Error::Unknown(name.clone()))?;
    placed.gateway.shares.remove(name);
    let names = [placed.gateway.service_name()];
    if !placed.gateway.shares.is_empty() {
        placed.define(sockets, true)?;
        return await_settled(sockets, &names).map(drop);
    }
    let control = |action: Action| {
        call(sockets, Operation::Control(Control { names: names.to_vec(), action: action.into() }))?;
        await_settled(sockets, &names)?.iter().try_for_each(super::services::require_no_problem)
    };
    // The service goes last, so that an interrupted command can be repeated, and leaves no locks without a share.
    control(Action::Stop)?;
    share::server::forget(sockets, NodeId(view(sockets)?.1), &placed.gateway)?;
    control(Action::Remove)
}
