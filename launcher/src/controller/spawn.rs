//! Turns the spawn request of a rank into programs with nodes, an environment and a directory.

use crate::arch::{self, ProgramBuilds};
use crate::hosts::{self, Host, Resolver};
use crate::placement::{self, PlacementOptions, ProgramDemand};
use crate::protocol::{PlanApp, SpawnApp};
use crate::universe::{self, RanksByNode};
use crate::{App, LaunchSpec, RANKS_MAX, registry, rpc};
use admin::wire::{NodeState, RequestKind, View};
use base::NodeId;
use base::limits::TASKS_PER_CLIENT_MAX;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The keys of the MPI_Info that have an effect.
pub const HINTS: [&str; 4] = ["host", "hostfile", "wdir", "path"];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "there are not enough free slots for {0} more ranks; spawn fewer, give the job more, or pass --oversubscribe"
    )]
    TooFewSlots(u32),
    #[error(
        "a job can start at most {TASKS_PER_CLIENT_MAX} job agents, one for each node of each spawn; reuse the spawned ranks"
    )]
    TooManyAgents,
    #[error("none of the requested nodes is up and can run the program")]
    NoNode,
    #[error("ssid has no view of the cluster yet")]
    NoView,
    #[error(transparent)]
    Hosts(#[from] hosts::Error),
    #[error(transparent)]
    Placement(#[from] placement::Error),
    #[error(transparent)]
    Arch(#[from] arch::Error),
    #[error(transparent)]
    Registry(#[from] rpc::Error),
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error(transparent)]
    Job(#[from] crate::Error),
}

/// Places the programs of one request. The cores that it chose by load stay reserved while it lives.
pub struct SpawnPlacer<'a> {
    launch: &'a LaunchSpec,
    /// The program and the node of the rank that asks.
    parent: (&'a PlanApp, NodeId),
    running: RanksByNode,
    /// The cores that the batch job's other launches occupy, by node.
    others: BTreeMap<u32, u64>,
    view: View,
    registry: registry::Client,
}

fn os(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).into()
}

impl<'a> SpawnPlacer<'a> {
    /// `job` is the id of `launch`.
    pub fn new(
        launch: &'a LaunchSpec,
        job: u64,
        socket: &Path,
        parent: (&'a PlanApp, NodeId),
        running: RanksByNode,
    ) -> Result<Self, Error> {
        let view = admin::Client::connect(socket)?.ask(RequestKind::Nodes(()))?.view.ok_or(Error::NoView)?;
        let mut registry = registry::Client::connect(socket)?;
        let turn =
            launch.allocation.as_ref().map(|allocation| registry.take_turn(socket, allocation, Some(job)));
        let others = turn.transpose()?.unwrap_or_default();
        Ok(SpawnPlacer { launch, parent, running, others, view, registry })
    }

    pub fn into_reservation(self) -> registry::Client {
        self.registry
    }

    pub fn app(&mut self, wanted: &SpawnApp) -> Result<App, Error> {
        let (asked, max) =
            (self.running.values().sum::<u32>() as usize + wanted.ranks as usize, RANKS_MAX as usize);
        if asked > max {
            return Err(crate::Error::TooManyRanks { asked, max }.into());
        }
        let command: Vec<OsString> = wanted.argv.iter().map(|word| os(word)).collect();
        let program = command.first().ok_or(crate::Error::NoProgram)?;
        let mut wdir = PathBuf::from(os(&self.parent.0.cwd));
        // Open MPI sends the parent's working directory as the first `wdir` hint; the user's own `wdir` may be relative to it.
        wdir.extend(wanted.hints.iter().filter(|hint| hint.key == "wdir").map(|hint| &hint.value));
        let nodes = self.place(wanted, ProgramBuilds::find(program, &wdir).as_ref(), &wdir)?;
        Ok(App {
            command,
            env: self.environment(wanted),
            wdir: Some(wdir),
            placement: nodes.into_iter().map(|node| (node, self.view.name_of(node.0))).collect(),
        })
    }

    fn environment(&self, wanted: &SpawnApp) -> BTreeMap<OsString, OsString> {
        let split = |pair: &Bytes| {
            let at = pair.iter().position(|byte| *byte == b'=')?;
            Some((os(&pair[..at]), os(&pair[at + 1..])))
        };
        let mut env: BTreeMap<_, _> = self.parent.0.env.iter().chain(&wanted.env).filter_map(split).collect();
        if let Some(directories) = wanted.hint("path") {
            let path = env.entry("PATH".into()).or_insert_with(|| "/bin:/usr/bin".into());
            *path = OsString::from_iter([directories.as_ref(), OsStr::new(":"), path]);
        }
        env
    }

    /// The nodes that the request names, or else the job's. Empty: any.
    fn hosts(&self, wanted: &SpawnApp, wdir: &Path) -> Result<Vec<Host>, Error> {
        let mut resolver = Resolver::new(&self.view, self.parent.1);
        let hosts = match (wanted.hint("host"), wanted.hint("hostfile")) {
            (Some(list), _) => resolver.list("the info key \"host\"", list)?,
            (None, Some(file)) => resolver.file(&wdir.join(file))?,
            (None, None) => self.launch.universe.hosts.clone(),
        };
        let Some(allocation) = &self.launch.allocation else { return Ok(hosts) };
        if let Some(host) = hosts.iter().find(|host| !allocation.contains(host.node)) {
            let (node, job) = (host.spelling.clone(), allocation.job.clone());
            return Err(placement::Error::OutsideAllocation { node, job }.into());
        }
        Ok(if hosts.is_empty() { allocation.hosts.clone() } else { hosts })
    }

    fn place(
        &mut self,
        wanted: &SpawnApp,
        builds: Option<&ProgramBuilds>,
        wdir: &Path,
    ) -> Result<Vec<NodeId>, Error> {
        let LaunchSpec { allocation, universe, binding, .. } = self.launch;
        let suitable = arch::suitable(&self.view, builds, None)?;
        let cores_per_rank = binding.map_or(1, |binding| binding.width.max(1));
        let mut hosts = self.hosts(wanted, wdir)?;
        if hosts.is_empty() {
            let (per_node, nodes, cyclic, oversubscribe) = Default::default();
            let policy = PlacementOptions {
                view: &self.view,
                allocation: None,
                per_node,
                nodes,
                cores_per_rank,
                cyclic,
                oversubscribe,
            };
            let mut parts = [ProgramDemand { ranks: Some(wanted.ranks), hosts }];
            policy.restrict(&mut parts, &[suitable])?;
            let nodes = policy.place(&parts, &mut |demand| self.registry.place(demand))?.concat();
            nodes.iter().for_each(|node| *self.running.entry(*node).or_default() += 1);
            return Ok(nodes);
        }
        hosts.retain(|host| {
            // A batch job that has a drained node may finish its work there.
            let is_open = |node: &admin::wire::Node| {
                node.state() == NodeState::Up && (!node.draining || allocation.is_some())
            };
            self.view.nodes.iter().any(|node| node.node_id() == host.node && is_open(node))
                && suitable.as_ref().is_none_or(|nodes| nodes.contains(&host.node))
        });
        if hosts.is_empty() {
            return Err(Error::NoNode);
        }
        let mut limits = RanksByNode::new();
        for host in
            allocation.iter().flat_map(|allocation| &allocation.hosts).chain(&universe.hosts).chain(&hosts)
        {
            if let Some(cores) = host.max_slots.filter(|_| !universe.oversubscribe) {
                let limit = limits.entry(host.node).or_insert(u32::MAX);
                *limit = (cores / cores_per_rank).min(*limit);
            }
        }
        let in_slots =
            |(node, cores): (&u32, &u64)| (NodeId(*node), cores.div_ceil(cores_per_rank.into()) as u32);
        let others = self.others.iter().map(in_slots).collect();
        universe::fill(&hosts, &limits, &others, &mut self.running, wanted.ranks)
            .ok_or(Error::TooFewSlots(wanted.ranks))
    }
}
