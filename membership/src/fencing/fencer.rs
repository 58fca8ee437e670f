//! The fencing state machine: which agent runs for which node, and what happens on failure.
//!
//! ```text
//!              a slot is free              all devices of the level succeeded
//!   WAITING ------------------> RUNNING --------------------------------> FENCED (reported once, then forgotten)
//!      ^                         | ^  |                                     ^
//!      |                         | +--+ retry, or the next device           |
//!      |                         |      of the level                        |
//!      +--- all levels failed ---+ level failed: try the next level         |
//!      |    (reported; retried with exponential backoff)                    |
//!      +--- the node has a watchdog device, and its timeout has passed -----+
//! ```
//!
//! Invariant: one agent runs per node, and at most [`RUNNING_MAX`] in all; the result of a superseded run is ignored; an
//! incarnation is reported FENCED at most once.

use super::device::{self, Action, Device, FencePlan};
use base::{Incarnation, NodeId, Time};
use std::collections::BTreeMap;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::fencing_fencer::*;

/// The maximum number of agents that run at once.
pub const RUNNING_MAX: usize = 16;
/// A run with no result this long after its own time limit is abandoned.
pub const SLACK: Duration = Duration::from_secs(5);
/// The initial backoff after all levels have failed. It doubles up to [`PAUSE_MAX`].
pub const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The maximum backoff.
pub const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long the master waits for a watchdog reset before it marks the node FENCED. By the node's own clock, the reset comes
/// within `after` of its lease's end. The margin covers clock drift below 25%, and a device that counts whole seconds.
pub fn watchdog_wait(after: Duration) -> Duration {
    after + after / 4 + Duration::from_secs(1)
}

/// Identifies one run of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u64);

/// An input to the fencer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A timer tick.
    Tick,
    /// This incarnation is DOWN and must be fenced.
    Fence {
        /// The node to fence.
        node: NodeId,
        /// The node's name, which selects its devices.
        name: String,
        /// The incarnation to fence.
        life: Incarnation,
        /// If the node has a watchdog device: the time from now after which it must have been reset (`watchdog_wait`).
        harmless: Option<Duration>,
    },
    /// An agent has exited.
    Ended {
        /// The run that ended.
        run: RunId,
        /// Success, or the reason for the failure.
        result: Result<(), String>,
        /// The agent's exit status, if it has one.
        status: Option<i32>,
    },
    /// Fencing is no longer needed: an operator confirmed that the node is off, it was removed, or a later incarnation started.
    Settled {
        /// The node concerned.
        node: NodeId,
        /// An operator confirmed that the node is off, so it counts as FENCED.
        confirmed: bool,
    },
}

/// An output of the fencer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Run this device's agent.
    Run {
        /// The id to report in [`Event::Ended`].
        run: RunId,
        /// The node's name.
        name: String,
        /// The device and its action.
        device: Device,
    },
    /// Kill this run.
    Kill(RunId),
    /// The incarnation is fenced.
    Fenced {
        /// The fenced node.
        node: NodeId,
        /// The fenced incarnation.
        life: Incarnation,
        /// What fenced the node: the agents of the level, `watchdog` or `operator`.
        by: String,
        /// The exit status of the last agent, if agents fenced it.
        status: Option<i32>,
    },
    /// All levels have failed so far. Fencing is retried later, if the node has any device.
    Failed {
        /// The node that is not fenced.
        node: NodeId,
        /// The incarnation that is not fenced.
        life: Incarnation,
        /// The agent that failed last; empty if there is none.
        by: String,
        /// That agent's exit status, if it has one.
        status: Option<i32>,
        /// Each level's error, or a note that no device is configured.
        why: String,
    },
}

#[derive(Clone, Debug)]
struct AgentRun {
    run: RunId,
    deadline: Time,
}

#[derive(Clone, Debug)]
struct FenceJob {
    name: String,
    life: Incarnation,
    level: usize,
    /// Index into the level's [`device::steps`].
    device: usize,
    tries: u32,
    running: Option<AgentRun>,
    not_before: Time,
    backoff: Duration,
    errors: Vec<String>,
    /// When the node's watchdog device must have reset it.
    harmless_at: Option<Time>,
}

/// The state of all nodes that are being fenced.
#[derive(Clone, Debug)]
pub struct Fencer {
    plan: FencePlan,
    jobs: BTreeMap<NodeId, FenceJob>,
    runs: u64,
}

impl Fencer {
    /// Creates a fencer for `plan`, whose devices must have been validated.
    pub fn new(plan: FencePlan) -> Fencer {
        Fencer { plan, jobs: BTreeMap::new(), runs: 0 }
    }

    /// True if no node is being fenced, so that [`Event::Tick`] would do nothing.
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// True if any device is configured for the node called `name`.
    pub fn can_fence(&self, name: &str) -> bool {
        device::levels(&self.plan, name).iter().any(|level| !level.is_empty())
    }

    /// Nodes that are being fenced.
    pub fn pending(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.jobs.keys().copied()
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => self.expire(now, effects),
            Event::Fence { node, name, life: incarnation, harmless } => {
                self.add_job(node, name, (now, incarnation, harmless), effects);
            }
            Event::Ended { run, result, status } => self.ended(now, run, result, status, effects),
            Event::Settled { node, confirmed } => {
                self.finish_job(node, confirmed.then_some("operator"), effects)
            }
        }
        self.check_watchdogs(now, effects);
        self.start(now, effects);
    }

    fn add_job(
        &mut self,
        node: NodeId,
        name: String,
        (now, incarnation, harmless): (Time, Incarnation, Option<Duration>),
        effects: &mut Vec<Effect>,
    ) {
        if self.jobs.get(&node).is_some_and(|job| job.life >= incarnation) {
            return;
        }
        self.finish_job(node, None, effects);
        if !self.can_fence(&name) && harmless.is_none() {
            let why = format!("no fence device is configured for {name}");
            return effects.push(Effect::Failed {
                node,
                life: incarnation,
                by: String::new(),
                status: None,
                why,
            });
        }
        let job = FenceJob {
            harmless_at: harmless.map(|harmless| now + harmless),
            level: first_level(device::levels(&self.plan, &name)),
            name,
            life: incarnation,
            device: 0,
            tries: 0,
            running: None,
            not_before: now,
            backoff: PAUSE_MIN,
            errors: Vec::new(),
        };
        self.jobs.insert(node, job);
    }

    /// Ends the job for `node`, and reports it as fenced if `by` is given.
    fn finish_job(&mut self, node: NodeId, by: Option<&str>, effects: &mut Vec<Effect>) {
        let Some(job) = self.jobs.remove(&node) else { return };
        effects.extend(job.running.map(|running| Effect::Kill(running.run)));
        if let Some(by) = by {
            effects.push(Effect::Fenced { node, life: job.life, by: by.into(), status: None });
        }
    }

    /// Reports as fenced the nodes whose watchdog must have reset them by now, regardless of their agents.
    fn check_watchdogs(&mut self, now: Time, effects: &mut Vec<Effect>) {
        // A power cycle in several steps is finished first, or the machine would stay off.
        let is_cycling = |job: &FenceJob| {
            let level = device::levels(&self.plan, &job.name).get(job.level);
            (job.running.is_some() || job.device > 0)
                && level.is_some_and(|level| device::steps(level).len() > level.len())
        };
        let reset = |job: &FenceJob| job.harmless_at.is_some_and(|at| now >= at) && !is_cycling(job);
        let nodes: Vec<NodeId> =
            self.jobs.iter().filter(|(_, job)| reset(job)).map(|(&node, _)| node).collect();
        for node in nodes {
            self.finish_job(node, Some("watchdog"), effects);
        }
    }

    fn expire(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let late = self.jobs.values().filter_map(|job| job.running.as_ref());
        let late: Vec<_> =
            late.filter(|running| now >= running.deadline).map(|running| running.run).collect();
        for run in late {
            effects.push(Effect::Kill(run));
            self.ended(now, run, Err("it did not end, and could not be ended".into()), None, effects);
        }
    }

    /// Starts waiting jobs while slots are free.
    fn start(&mut self, now: Time, effects: &mut Vec<Effect>) {
        let mut free = RUNNING_MAX - self.jobs.values().filter(|job| job.running.is_some()).count();
        for job in self.jobs.values_mut() {
            if free == 0 {
                return;
            }
            if job.running.is_some() || now < job.not_before {
                continue;
            }
            let level = device::levels(&self.plan, &job.name).get(job.level);
            // A job without a device waits for the node's watchdog.
            let Some(device) = level.and_then(|level| device::steps(level).into_iter().nth(job.device))
            else {
                continue;
            };
            self.runs += 1;
            let run = RunId(self.runs);
            job.running = Some(AgentRun { run, deadline: now + device.timeout + SLACK });
            effects.push(Effect::Run { run, name: job.name.clone(), device });
            free -= 1;
        }
    }

    fn ended(
        &mut self,
        now: Time,
        run: RunId,
        result: Result<(), String>,
        status: Option<i32>,
        effects: &mut Vec<Effect>,
    ) {
        let mine = |job: &FenceJob| job.running.as_ref().is_some_and(|running| running.run == run);
        let Some((&node, job)) = self.jobs.iter_mut().find(|(_, job)| mine(job)) else { return };
        job.running = None;
        let levels = device::levels(&self.plan, &job.name);
        let level = &levels[job.level];
        let steps = device::steps(level);
        let step = &steps[job.device];
        // A node that cannot be switched on again is fenced all the same.
        let is_optional = step.action == Action::On && job.tries >= step.retries;
        match if is_optional { Ok(()) } else { result } {
            Ok(()) if job.device + 1 < steps.len() => (job.device, job.tries) = (job.device + 1, 0),
            Ok(()) => {
                let agents: Vec<_> = level.iter().map(|device| device.agent.display().to_string()).collect();
                let (incarnation, by) = (job.life, agents.join(", "));
                self.jobs.remove(&node);
                effects.push(Effect::Fenced { node, life: incarnation, by, status });
            }
            Err(_) if job.tries < step.retries => job.tries += 1,
            Err(why) => {
                let by = step.agent.display().to_string();
                job.errors.push(format!("{by}: {why}"));
                (job.device, job.tries) = (0, 0);
                let next = (job.level + 1..levels.len()).find(|at| !levels[*at].is_empty());
                match next {
                    Some(next) => job.level = next,
                    None => {
                        let why = job.schedule_retry(now, levels);
                        effects.push(Effect::Failed { node, life: job.life, by, status, why });
                    }
                }
            }
        }
    }
}

impl FenceJob {
    /// Schedules a retry after all levels have failed, and returns their errors.
    fn schedule_retry(&mut self, now: Time, levels: &[Vec<Device>]) -> String {
        self.level = first_level(levels);
        self.not_before = now + self.backoff;
        self.backoff = (self.backoff * 2).min(PAUSE_MAX);
        std::mem::take(&mut self.errors).join("; ")
    }
}

fn first_level(levels: &[Vec<Device>]) -> usize {
    levels.iter().position(|level| !level.is_empty()).unwrap_or(0)
}

#[cfg(test)]
#[path = "fencer_tests.rs"]
mod tests;
