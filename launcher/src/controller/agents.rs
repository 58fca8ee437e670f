//! The launcher's connections to its job agents. Agent n is task n; those of the first world are in the order of its nodes.

use super::input::StdinForwarder;
use crate::protocol::{AgentCommand, AgentCommandFrame, Decoder, LaunchPlan, frame};
use crate::{Error, LaunchSpec, agent};
use base::{NodeId, Rope};
use bytes::Bytes;
use pm::client::TaskClient;
use pm::wire::{CHANNEL, CgroupLimits, JobAgent, STDOUT, StdioMode, TaskSpec};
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
    pub reports: Decoder,
    pub chunks: Decoder,
    /// Output that was received and is not acknowledged yet.
    pub unacknowledged: usize,
    unsent: Rope,
}

pub struct Agents {
    pub tasks: TaskClient,
    pub links: Vec<AgentLink>,
    pub alive: BTreeSet<u32>,
    /// What a child of this process would inherit.
    here: TaskSpec,
}

impl Agents {
    pub fn open(socket: &Path, here: TaskSpec) -> Result<Agents, Error> {
        Ok(Agents { tasks: TaskClient::open(socket)?, links: Vec::new(), alive: BTreeSet::new(), here })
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
        input: &StdinForwarder,
    ) -> Result<(), Error> {
        let here = self.here.clone();
        let is_shared =
            |pair: &&Bytes| SHARED_VARIABLES.iter().any(|prefix| pair.starts_with(prefix.as_bytes()));
        let with_agent = |given: CgroupLimits| CgroupLimits {
            processes: given.processes.saturating_add(given.processes.min(1)),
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
        let plan_frame = frame(plan);
        let first = self.links.len() - plan.nodes.len();
        for (index, link) in (0..).zip(&mut self.links[first..]) {
            let spec = TaskSpec {
                argv: vec![agent::NAME.into(), plan.job.to_string().into(), format!("{index}").into()],
                agent: Some(JobAgent { launcher: 0, ranks: link.ranks.len() as u32 }),
                sips: plan.world == 0 && input.sips(index),
                ..common.clone()
            };
            self.alive.insert(self.tasks.spawn(link.node, spec)?);
            link.unsent.push(plan_frame.clone());
        }
        Ok(())
    }

    pub fn send(&mut self, nodes: impl IntoIterator<Item = u32>, order: AgentCommand) {
        let frame = frame(&AgentCommandFrame { order: Some(order) });
        for node in nodes.into_iter().filter(|node| self.alive.contains(node)) {
            self.links[node as usize].unsent.push(frame.clone());
        }
    }

    pub fn broadcast(&mut self, order: AgentCommand) {
        self.send(self.alive.clone(), order);
    }

    /// Sends queued orders as far as flow control allows. With `wants_output`, lets the agents send more output.
    pub fn flush(&mut self, wants_output: bool) {
        for &node in &self.alive {
            let link = &mut self.links[node as usize];
            while !link.unsent.is_empty()
                && let room @ 1.. = self.tasks.input_room(node, CHANNEL)
            {
                link.unsent.advance(self.tasks.input(node, CHANNEL, &link.unsent.piece(0, room)));
            }
            if wants_output && link.unacknowledged > 0 {
                self.tasks.written(node, STDOUT, std::mem::take(&mut link.unacknowledged));
            }
        }
    }

    /// Drops an agent. If it still runs, it kills its ranks.
    pub fn forget(&mut self, node: u32) {
        self.alive.remove(&node);
        self.tasks.forget(node);
    }
}
