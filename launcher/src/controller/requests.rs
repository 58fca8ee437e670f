//! Serves the requests of running ranks: published values, and new worlds.

use super::Controller;
use super::directory::ReplyAddress;
use super::spawn::{self, HINTS, SpawnPlacer};
use crate::naming::foreign_port;
use crate::protocol::{
    AgentCommand, LaunchPlan, Operation, Reply, Request, ResultCode, Spawn, WorldRank, WorldSize,
};
use crate::universe::RanksByNode;
use base::limits::TASKS_PER_CLIENT_MAX;
use base::{NodeId, Time};
use std::fmt::Display;
use std::time::{Duration, Instant};

/// How long a spawn waits for the slots of earlier spawned ranks. A parent goes on before its children have exited.
const SLOT_TIMEOUT: Duration = Duration::from_secs(3);

/// A spawn that waits for slots.
pub struct WaitingSpawn {
    caller: ReplyAddress,
    request: Spawn,
    deadline: Instant,
}

impl Controller<'_> {
    pub(super) fn on_request(&mut self, agent: u32, Request { id, rank, operation }: Request) {
        let caller = ReplyAddress {
            agent,
            id,
            member: WorldRank { world: self.agents.links[agent as usize].world, rank },
        };
        match operation {
            Some(Operation::Publish(publish)) => match self.directory.publish(caller.member, publish) {
                Ok(outcome) => self.reply(caller, outcome.into()),
                Err(full) => self.refuse(caller, "cannot publish", full),
            },
            Some(Operation::Unpublish(names)) => {
                let outcome = self.directory.unpublish(caller.member, &names.keys);
                self.reply(caller, outcome.into());
            }
            Some(Operation::Lookup(lookup)) => {
                let worlds = || self.worlds.sizes().map(|size| size.world);
                let mut ports =
                    lookup.keys.iter().filter_map(|key| foreign_port(self.plan.job, worlds(), key));
                if let Some(port) = ports.next().filter(|_| lookup.wait) {
                    let why = format!(
                        "no rank of this job has opened the port {port:?}; start both programs with one ssirun, separated by ':'"
                    );
                    self.refuse(caller, "cannot connect", why);
                } else if let Some(reply) = self.directory.lookup(self.now(), caller, lookup) {
                    self.reply(caller, reply);
                }
            }
            Some(Operation::Spawn(_)) if self.saving.is_some() => self.refuse(
                caller,
                "cannot spawn",
                "spawned processes cannot be saved; leave out --checkpoint",
            ),
            Some(Operation::Spawn(request)) => {
                let hints = request.apps.iter().flat_map(|app| &app.hints);
                for hint in hints.filter(|hint| !HINTS.contains(&hint.key.as_str())) {
                    self.warn(agent, format!("MPI_Comm_spawn ignores the info key {:?}", hint.key));
                }
                self.try_spawn(WaitingSpawn { caller, request, deadline: Instant::now() + SLOT_TIMEOUT });
            }
            None => self.refuse(caller, "cannot be served", "its job agent is newer than this ssirun"),
        }
    }

    pub(super) fn request_deadline(&self) -> Option<Instant> {
        let lookups = self.directory.deadline().map(|at| self.start + at.since(Time(0)));
        self.spawns.iter().map(|spawn| spawn.deadline).chain(lookups).min()
    }

    /// Retries the lookups and spawns that are waiting.
    pub(super) fn tick_requests(&mut self, now: Instant) {
        for (caller, reply) in self.directory.due(self.now()) {
            self.reply(caller, reply);
        }
        let has_new_slots = std::mem::take(&mut self.has_new_slots);
        let due: Vec<_> =
            self.spawns.extract_if(.., |spawn| has_new_slots || spawn.deadline <= now).collect();
        due.into_iter().for_each(|spawn| self.try_spawn(spawn));
    }

    /// Frees the slot of a rank that has exited. The agents of a spawned world end with its last rank.
    pub(super) fn release_slot(&mut self, number: u32) {
        self.has_new_slots = true;
        // In an aborted job the agents stay, because they still have to kill the ranks' descendants.
        if let Some(world) =
            self.worlds.rank_ended(number).filter(|_| self.aborted.is_none() && self.code.is_none())
        {
            self.agents.send(world.agents, AgentCommand::Finish(()));
            self.agents.broadcast(AgentCommand::WorldEnded(number));
            self.update_registration();
        }
    }

    fn reply(&mut self, caller: ReplyAddress, reply: Reply) {
        self.agents.send([caller.agent], AgentCommand::Reply(Reply { id: caller.id, ..reply }));
    }

    /// Refuses a rank's request, and prints the reason, because MPI libraries show only an error class.
    fn refuse(&mut self, caller: ReplyAddress, what: &str, why: impl Display) {
        let rank = self.agents.links[caller.agent as usize].first_rank + caller.member.rank;
        self.warn(caller.agent, format!("rank {rank} {what}: {why}"));
        self.reply(caller, ResultCode::Refused.into());
    }

    fn try_spawn(&mut self, waiting: WaitingSpawn) {
        if self.aborted.is_some() || self.code.is_some() {
            return;
        }
        match self.spawn(waiting.caller, &waiting.request) {
            Ok(world) => self.reply(waiting.caller, Reply { world, ..Reply::default() }),
            Err(spawn::Error::TooFewSlots(_))
                if self.worlds.sizes().count() > 1 && Instant::now() < waiting.deadline =>
            {
                self.spawns.push(waiting)
            }
            Err(error) => self.refuse(waiting.caller, "cannot spawn", error),
        }
    }

    fn running_ranks(&self) -> RanksByNode {
        let mut running = RanksByNode::new();
        for link in self.agents.alive.iter().map(|agent| &self.agents.links[*agent as usize]) {
            *running.entry(link.node).or_default() +=
                link.ranks.iter().filter(|rank| self.job.is_alive(**rank)).count() as u32;
        }
        running
    }

    /// Starts a world and returns its number. A rank that cannot be started ends the job, as in the first world.
    fn spawn(&mut self, caller: ReplyAddress, request: &Spawn) -> Result<u32, spawn::Error> {
        let parent = self.worlds.get(caller.member.world).and_then(|world| world.app_of(caller.member.rank));
        let parent = (parent.ok_or(crate::Error::NoProgram)?, self.agents.links[caller.agent as usize].node);
        let mut placer =
            SpawnPlacer::new(self.launch, self.plan.job, self.socket, parent, self.running_ranks())?;
        let apps = request.apps.iter().map(|app| placer.app(app)).collect::<Result<Vec<_>, _>>()?;
        let _reservation = placer.into_reservation();
        let mut plan = LaunchPlan {
            world: self.worlds.count,
            others: self.worlds.sizes().collect(),
            pairs: request.pairs.clone(),
            stdin_rank: None,
            stdin_to_all: false,
            ..self.plan.clone()
        };
        let nodes: Vec<NodeId> = plan.set_apps(&apps, b"")?;
        if self.agents.links.len() + nodes.len() > TASKS_PER_CLIENT_MAX {
            return Err(spawn::Error::TooManyAgents);
        }
        self.agents.broadcast(AgentCommand::WorldStarted(WorldSize {
            world: plan.world,
            ranks: plan.placement.len() as u32,
        }));
        self.job.extend(apps.iter().flat_map(|app| app.placement.iter().cloned()));
        self.agents.add_world(&plan, &nodes, self.worlds.ranks);
        let world = plan.world;
        if let Err(error) = self.start_world(plan, &nodes) {
            self.fail(255, error.to_string());
        }
        self.update_registration();
        Ok(world)
    }
}
