//! The worlds of a job: the ranks that `ssirun` started, and those of each spawn. Each world has its own agents. Pure.
//!
//! Agents number the ranks within their world. The job numbers those of a new world on from the last.

use crate::protocol::{LaunchPlan, PlanApp, WorldRank, WorldSize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// One MPI_COMM_WORLD of the job.
pub struct World {
    pub agents: Range<u32>,
    /// For each rank, its index into `agents`.
    placement: Vec<u32>,
    apps: Vec<PlanApp>,
    running: usize,
}

impl World {
    /// The program that a rank of this world runs.
    pub fn app_of(&self, rank: u32) -> Option<&PlanApp> {
        self.apps.iter().rfind(|app| app.first_rank <= rank)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("rank {} of world {} does not exist, or has ended", .0.rank, .0.world)]
pub struct NoSuchRank(WorldRank);

#[derive(Default)]
pub struct Worlds {
    /// The first world, and the spawned worlds that still run.
    live: BTreeMap<u32, World>,
    /// The number of worlds ever started.
    pub count: u32,
    /// The total number of ranks in all worlds ever started.
    pub ranks: u32,
}

impl Worlds {
    /// Adds the next world, whose agents are numbered from `first_agent`.
    pub fn add(&mut self, plan: &LaunchPlan, first_agent: u32) {
        let world = World {
            agents: first_agent..first_agent + plan.nodes.len() as u32,
            placement: plan.placement.clone(),
            apps: plan.apps.clone(),
            running: plan.placement.len(),
        };
        self.live.insert(self.count, world);
        self.count += 1;
        self.ranks += plan.placement.len() as u32;
    }

    pub fn get(&self, world: u32) -> Option<&World> {
        self.live.get(&world)
    }

    pub fn sizes(&self) -> impl Iterator<Item = WorldSize> {
        self.live
            .iter()
            .map(|(number, world)| WorldSize { world: *number, ranks: world.placement.len() as u32 })
    }

    /// Counts the exit of a rank. Returns its world if that was a spawned one and is over now.
    pub fn rank_ended(&mut self, number: u32) -> Option<World> {
        let world = self.live.get_mut(&number)?;
        world.running = world.running.saturating_sub(1);
        if world.running == 0 && number != 0 { self.live.remove(&number) } else { None }
    }

    pub fn agent_of(&self, member: WorldRank) -> Result<u32, NoSuchRank> {
        let agent = |world: &World| Some(world.agents.start + world.placement.get(member.rank as usize)?);
        self.get(member.world).and_then(agent).ok_or(NoSuchRank(member))
    }

    pub fn agents_of(&self, members: impl Iterator<Item = WorldRank>) -> Result<BTreeSet<u32>, NoSuchRank> {
        let mut agents = BTreeSet::new();
        for member in members {
            if member.rank == WorldRank::ALL {
                agents.extend(
                    self.get(member.world).ok_or(NoSuchRank(WorldRank { rank: 0, ..member }))?.agents.clone(),
                );
            } else {
                agents.insert(self.agent_of(member)?);
            }
        }
        Ok(agents)
    }
}
