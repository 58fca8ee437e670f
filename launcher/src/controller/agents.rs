//! The launcher's connections to its job agents. Those of the first world are in the order of its nodes.

use super::input::StdinForwarder;
use super::tree::{Tree, TreeEvent};
use crate::protocol::{AgentCommand, AgentCommandFrame, Decoder, LaunchPlan, frame, relay};
use crate::{Error, LaunchSpec, agent};
use base::NodeId;
use bytes::Bytes;
use pm::client::{TaskClient, TaskEvent};
use pm::wire::client::Spawn;
use pm::wire::{CgroupLimits, JobAgent, StdioMode, TaskSpec};
use std::collections::BTreeSet;
use std::path::Path;

/// Prefixes of the job's variables that the agent's libraries and commands need too.
const SHARED_VARIABLES: [&str; 7] =
    ["HOME=", "PATH=", "LD_LIBRARY_PATH=", "HWLOC_", "PMIX_MCA_", "SSI_PMIX_LIBRARY=", "PBS_CONF_FILE="];
/// Variables for the agent itself. The ranks are told to expect PMIx's hash store, and hwloc's plugins would only load
/// GPU and X11 libraries.
const OWN_VARIABLES: [&str; 2] = ["PMIX_MCA_gds=hash", "HWLOC_PLUGINS_PATH="];

#[derive(Default)]
pub struct AgentLink {
    pub node: NodeId,
    pub name: String,
    pub world: u32,
    /// The job-wide number of rank 0 of the agent's world.
    pub first_rank: u32,
    /// The agent's ranks, by their job-wide numbers.
    pub ranks: Vec<u32>,
    /// The agent has yet to confirm that it has joined the cgroups of Slurm's step, or has said why not.
    pub is_outside_step: bool,
    pub reports: Decoder,
    pub chunks: Decoder,
}

pub struct Agents {
    pub tasks: TaskClient,
    pub links: Vec<AgentLink>,
    pub alive: BTreeSet<u32>,
    /// Orders are dropped.
    pub is_muted: bool,
    tree: Tree,
    /// A world with more nodes than this starts through relays.
    direct_max: usize,
    /// What a child of this process would inherit.
    here: TaskSpec,
}

impl Agents {
    pub fn open(socket: &Path, here: TaskSpec, direct_max: usize) -> Result<Agents, Error> {
        Ok(Agents {
            tasks: TaskClient::open(socket)?,
            links: Vec::new(),
            alive: BTreeSet::new(),
            is_muted: false,
            tree: Tree::default(),
            direct_max,
            here,
        })
    }

    /// Adds a link for each node of a world.
    pub fn add_world(&mut self, plan: &LaunchPlan, nodes: &[NodeId], first_rank: u32) {
        let first = self.links.len();
        self.links.extend(nodes.iter().zip(&plan.nodes).map(|(node, entry)| AgentLink {
            node: *node,
            name: entry.name.clone(),
            world: plan.world,
            first_rank,
            ..AgentLink::default()
        }));
        (first_rank..)
            .zip(&plan.placement)
            .for_each(|(rank, node)| self.links[first + *node as usize].ranks.push(rank));
    }

    /// Starts the agents of the world that was added last.
    pub fn spawn(
        &mut self,
        launch: &LaunchSpec,
        plan: &LaunchPlan,
        input: &mut StdinForwarder,
    ) -> Result<(), Error> {
        let here = self.here.clone();
        let is_shared = |pair: &&Bytes| {
            SHARED_VARIABLES
                .iter()
                .chain(&[base::limits::MINIMUM_BOUNDS_VARIABLE])
                .any(|prefix| pair.starts_with(prefix.as_bytes()))
        };
        // A container also has the task outside, the keeper, and its thread or its restorer.
        let ours = if plan.container.is_some() { 4 } else { 1 };
        let with_agent = |given: CgroupLimits| CgroupLimits {
            processes: given.processes.saturating_add(given.processes.min(1) * ours),
            ..given
        };
        let common = TaskSpec {
            program: format!("/run/ssi/bin/{}", agent::NAME).into(),
            env: OWN_VARIABLES
                .map(Bytes::from)
                .into_iter()
                .chain(plan.apps[0].env.iter().filter(is_shared).cloned())
                // libpmix crashes if it finds no home directory in HOME or the user database. An earlier HOME entry overrides this fallback.
                .chain(["HOME=/".into()])
                .collect(),
            cwd: if here.cwd.is_empty() { Vec::new() } else { "/".into() },
            stdio: StdioMode::Pipes.into(),
            channel_env: "SSI_AGENT_FD".into(),
            local_view: launch.local_view,
            allowance: launch.allowance.map(with_agent),
            accounted_as: vec![launch.command().into()],
            ignored_signals: 0,
            blocked_signals: 0,
            ..here
        };
        // Relays carry no standard input, and a node's limits apply to the tasks of one client.
        let is_direct =
            plan.nodes.len() <= self.direct_max || plan.stdin_to_all || launch.allowance.is_some();
        let mut relayed = Vec::new();
        let prefix = if launch.is_protected() {
            agent::UNDO_AGENT_PREFIX
        } else if launch.is_for_slurm() {
            agent::SLURM_AGENT_PREFIX
        } else if plan.needs_new_agent() {
            agent::NEW_AGENT_PREFIX
        } else {
            ""
        };
        let first = self.links.len() - plan.nodes.len();
        for (index, link) in (0..).zip(&mut self.links[first..]) {
            link.is_outside_step = plan.nodes[index as usize].step_task.is_some();
            let mut spec = TaskSpec {
                argv: vec![
                    agent::NAME.into(),
                    plan.job.to_string().into(),
                    format!("{prefix}{index}").into(),
                ],
                agent: Some(JobAgent { launcher: 0, ranks: link.ranks.len() as u32 }),
                ..common.clone()
            };
            if let Some(checkpoint) = &launch.checkpoint {
                // Only a node of an older release, which ignores the flag, looks for this program.
                (spec.keeps_container, spec.program) = (true, "/a/release/with/saved/jobs".into());
                spec.clocks = checkpoint.saved().and_then(|saved| saved.clocks.get(index as usize).cloned());
            }
            input.describe(first as u32 + index, &mut spec);
            let (agent, spawn) = (first as u32 + index, Spawn { node: link.node.0, spec: Some(spec) });
            if is_direct || input.feeds(agent) {
                input.spawned(agent, self.tree.start(&mut self.tasks, agent, spawn)?);
                self.alive.insert(agent);
            } else {
                relayed.push((agent, spawn));
            }
        }
        let mut plan = plan.clone();
        plan.container.iter_mut().for_each(|container| container.agent_env.clone_from(&common.env));
        let relay = TaskSpec {
            argv: vec![agent::NAME.into(), plan.job.to_string().into(), relay::ARGUMENT.into()],
            agent: Some(JobAgent { launcher: 0, ranks: 0 }),
            ..common
        };
        for group in relayed.chunks(relayed.len().isqrt() + 1) {
            self.tree.start_group(&mut self.tasks, relay.clone(), group)?;
            self.alive.extend(group.iter().map(|(agent, _)| agent));
        }
        self.tree.send(first as u32..self.links.len() as u32, &frame(&plan));
        Ok(())
    }

    pub fn send(&mut self, nodes: impl IntoIterator<Item = u32>, order: AgentCommand) {
        if !self.is_muted {
            self.tree.send(nodes, &frame(&AgentCommandFrame { order: Some(order) }));
        }
    }

    pub fn broadcast(&mut self, order: AgentCommand) {
        self.send(self.alive.clone(), order);
    }

    /// Sends queued orders as far as flow control allows. With `wants_output`, lets the agents send more output.
    pub fn flush(&mut self, wants_output: bool) {
        self.tree.flush(&mut self.tasks, wants_output);
    }

    pub fn receive(&mut self, event: TaskEvent) -> Result<Vec<TreeEvent>, Error> {
        self.tree.receive(&mut self.tasks, event)
    }

    /// Drops an agent. If it still runs, it kills its ranks.
    pub fn forget(&mut self, node: u32) {
        self.alive.remove(&node);
        self.tree.forget(&mut self.tasks, node);
    }
}
