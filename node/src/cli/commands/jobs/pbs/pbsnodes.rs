//! `pbsnodes`, with the output of OpenPBS.

use super::attributes::{self, Attributes, joined};
use crate::cli::commands::{CommandResult, find_node};
use crate::client::jobs::connect;
use crate::client::view;
use crate::say;
use admin::SocketPaths;
use admin::wire::{Node, NodeState};
use batch::{Job, ListingFilter, NodeUsage};
use clap::Args;
use serde_json::json;
use std::path::Path;

/// Arguments of `pbsnodes`.
#[derive(Debug, Args)]
#[command(
    after_help = "A drained node is offline; `ssi node drain` changes that. The totals include all users' jobs, but \
    users see only the ids of their own."
)]
pub struct Pbsnodes {
    /// Show all nodes, which is the default.
    #[arg(short = 'a', short_alias = 'v', action = clap::ArgAction::Count)]
    _all: u8,
    /// List the nodes that are down or offline.
    #[arg(short)]
    list: bool,
    /// Show a line for each node with its free and total resources; -j means the same.
    #[arg(short = 'S', short_alias = 'j', action = clap::ArgAction::Count)]
    summary: u8,
    /// Show the attributes in this format.
    #[arg(short = 'F', value_parser = ["json"], ignore_case = true)]
    format: Option<String>,
    /// The same as -F json.
    #[arg(long)]
    json: bool,
    /// Only these nodes.
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

struct NodeRow<'a> {
    node: &'a Node,
    usage: NodeUsage,
    /// The jobs on this node, with the cores that each has here.
    jobs: Vec<(&'a Job, u32)>,
}

impl NodeRow<'_> {
    fn state(&self) -> &'static str {
        match (self.node.state() == NodeState::Up, self.node.draining) {
            (false, true) => "down,offline",
            (false, false) => "down",
            (true, true) => "offline",
            _ if self.usage.exclusive => "job-exclusive",
            _ if self.usage.cores >= self.node.cpus => "job-busy",
            _ => "free",
        }
    }

    /// An entry for each core in use.
    fn cores(&self) -> Vec<String> {
        let jobs =
            self.jobs.iter().flat_map(|(job, cores)| std::iter::repeat_n(job.full_id(), *cores as usize));
        jobs.enumerate().map(|(core, id)| format!("{id}/{core}")).collect()
    }

    fn attributes(&self, as_json: bool) -> Attributes {
        let Node { name, cpus, memory_bytes, .. } = self.node;
        let ids: Vec<String> = self.jobs.iter().map(|(job, _)| job.full_id().to_string()).collect();
        let jobs = if as_json && !ids.is_empty() {
            json!(ids)
        } else {
            json!(joined(self.cores().into_iter(), ", "))
        };
        let (has_gpus, class) =
            (batch::gpus_of(self.node) > 0, self.node.info.iter().find(|own| own.key == "class"));
        vec![
            ("Mom", json!(name)),
            ("ntype", json!("PBS")),
            ("state", json!(self.state())),
            ("pcpus", json!(cpus)),
            ("jobs", jobs),
            ("resources_available.arch", json!("linux")),
            ("resources_available.class", json!(class.map(|class| &class.value))),
            ("resources_available.host", json!(name)),
            ("resources_available.mem", json!(format!("{}kb", memory_bytes >> 10))),
            ("resources_available.ncpus", json!(cpus)),
            ("resources_available.ngpus", json!(has_gpus.then(|| batch::gpus_of(self.node)))),
            ("resources_available.vnode", json!(name)),
            ("resources_assigned.mem", json!(format!("{}kb", self.usage.memory >> 10))),
            ("resources_assigned.ncpus", json!(self.usage.cores)),
            ("resources_assigned.ngpus", json!(has_gpus.then_some(self.usage.gpus))),
            ("comment", json!(crate::cli::commands::cluster::nodes::drain_reason(self.node))),
            ("sharing", json!("default_shared")),
        ]
    }

    fn summary(&self) -> String {
        let NodeRow { node, usage, jobs } = self;
        let suspended = jobs.iter().filter(|(job, _)| job.state() == batch::State::Suspended).count() as u32;
        let rounded = |bytes: u64| {
            if bytes >> 30 > 0 { format!("{}gb", bytes >> 30) } else { format!("{}mb", bytes >> 20) }
        };
        format!(
            "{:15} {:15} {:6} {:5} {suspended:6} {:>12} {:>7}     0/0 {:>7} {}",
            node.name,
            self.state(),
            usage.jobs,
            usage.jobs.saturating_sub(suspended),
            format!(
                "{}/{}",
                rounded(node.memory_bytes.saturating_sub(usage.memory)),
                rounded(node.memory_bytes)
            ),
            format!("{}/{}", node.cpus.saturating_sub(usage.cores), node.cpus),
            format!("{}/{}", batch::gpus_of(node).saturating_sub(usage.gpus), batch::gpus_of(node)),
            joined(jobs.iter().map(|(job, _)| job.full_id().to_string()), ",").as_deref().unwrap_or("--"),
        )
    }
}

impl Pbsnodes {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (view, mut queue) = (view(&sockets)?.0, connect(&sockets)?);
        let usage = queue.usage()?;
        let mut jobs = queue.list(ListingFilter { ended: false, subjobs: true })?;
        jobs.retain(|job| !job.slots.is_empty());
        let mut nodes =
            self.nodes.iter().map(|name| find_node(&view, name)).collect::<Result<Vec<_>, _>>()?;
        if nodes.is_empty() {
            nodes.extend(&view.nodes);
        }
        let mut rows = nodes.into_iter().map(|node| {
            let jobs = jobs
                .iter()
                .filter_map(|job| Some((job, job.slots.iter().find(|slot| slot.node == node.id)?.cores)));
            NodeRow { node, usage: usage.get(&node.id).copied().unwrap_or_default(), jobs: jobs.collect() }
        });
        if self.json || self.format.is_some() {
            attributes::print_objects(
                "nodes",
                rows.map(|row| (row.node.name.clone(), row.attributes(true))),
            )?;
        } else if self.list {
            rows.filter(|row| row.node.draining || row.node.state() != NodeState::Up)
                .try_for_each(|row| say!("{:20} {}", row.node.name, row.state()))?;
        } else if self.summary > 0 {
            say!("{:56}mem       ncpus   nmics   ngpus", "")?;
            say!(
                "vnode           state           njobs   run   susp      f/t        f/t     f/t     f/t   jobs"
            )?;
            say!(
                "--------------- --------------- ------ ----- ------ ------------ ------- ------- ------- -------"
            )?;
            rows.try_for_each(|row| say!("{}", row.summary()))?;
        } else {
            rows.try_for_each(|row| attributes::print_list(&row.node.name, "     ", &row.attributes(false)))?;
        }
        Ok(0)
    }
}
