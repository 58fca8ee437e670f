//! The state machine that saves and resumes a job. Does no I/O.
//!
//! ```text
//!  Restore -> Connect -> claim -> running -> Pause -> Freeze -> Inspect -> Write -> commit -> End
//!                                    ^---------'--------'---------'---------'--------'  Continue
//! ```
//!
//! Each step is a barrier over all containers. The *claim* and the *commit* replace the job's record. A save
//! after which the job runs on has an *advance* in the place of the commit, and then `Continue`.
//!
//! Invariant: `Continue` is ordered only while the record is known to say that the job runs. So if a commit fails in a
//! way that may have taken effect, the job is claimed again first, and is ended if that fails too.

use crate::protocol::saving::{Obstacle, Step, StepOrder, StepReply};
use base::Time;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// How long a save is tried again while its obstacle is one that usually passes.
const TRANSIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for any other obstacle. A library may have a file of /proc open just then, for example.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(50);
const PERSISTENT_RETRY: Duration = Duration::from_secs(1);
/// An obstacle that has lasted this long is reported, because the job may be killed before the save is given up.
const OBSTACLE_REPORT: Duration = Duration::from_millis(500);
/// The same for a step that has not ended.
const STEP_REPORT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub enum Event {
    /// Save the job, or with `is_check` only find out whether that would work.
    Request {
        is_check: bool,
    },
    /// Save a job with `--every`, and let it run on.
    SaveAndContinue,
    /// Instead of [`Event::Stored`]: the advance has succeeded, but later changes could not be undone.
    Unprotected(String),
    Reply(u32, StepReply),
    /// The outcome of [`Effect::Commit`], [`Effect::Advance`] or [`Effect::Claim`], which must be the next event.
    Stored(Result<(), StoreFailure>),
    /// The job has finished or is being aborted, for example because a container is lost.
    Ending,
    Tick,
}

#[derive(Clone, Debug)]
pub struct StoreFailure {
    pub text: String,
    /// The record may have been replaced nevertheless.
    pub is_undecided: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Order(u32, StepOrder),
    /// Record that the job is saved in the images of this attempt.
    Commit(u64),
    /// Record that the job runs, and would go back to the images of this attempt.
    Advance(u64),
    /// Record that the job runs.
    Claim,
    DiscardImages,
    /// This holds the save up, which is not given up yet.
    Delayed(String),
    /// A request is done with, and the job runs on: it has succeeded, or this is the obstacle.
    Answer(Result<(), String>),
    /// The containers have been told to end.
    Over(Outcome),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Saved,
    /// A request came during the resume, so the job stays saved.
    StillSaved,
    /// No rank has run. The reason is absent if it is that of [`Event::Ending`].
    NotResumed(Option<String>),
    /// Nobody knows whether the commit has taken effect.
    Undecided(String),
}

#[derive(Debug)]
enum State {
    Running,
    Awaiting(Step, BTreeMap<u32, StepReply>),
    Committing,
    Advancing,
    /// The commit has failed for this reason, and the claim undoes it.
    Reclaiming(String),
    Claiming,
    /// The claim of a resume has failed for this reason, and a commit undoes it.
    Unclaiming(String),
    Over,
}

/// Of several requests, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Goal {
    Check,
    Continue,
    End,
}

#[derive(Debug)]
struct Request {
    goal: Goal,
    began: Time,
    /// When to begin the next attempt, while the job runs.
    retry: Time,
}

#[derive(Debug)]
pub struct SaveMachine {
    /// The node of each container, for messages.
    names: Vec<String>,
    state: State,
    request: Option<Request>,
    attempt: u64,
    /// Until then, a save is tried again whatever its obstacle is.
    persists_until: Time,
    /// When to report the present step of a save as slow.
    slow_at: Option<Time>,
}

impl SaveMachine {
    /// For a job that starts afresh. Its attempts follow `attempt`, which should be random.
    pub fn new(names: Vec<String>, attempt: u64) -> SaveMachine {
        SaveMachine {
            names,
            state: State::Running,
            request: None,
            attempt,
            persists_until: Time(0),
            slow_at: None,
        }
    }

    /// Begins to resume the job from the images of `attempt`.
    pub fn resume(names: Vec<String>, attempt: u64) -> (SaveMachine, Vec<Effect>) {
        let mut machine = SaveMachine::new(names, attempt);
        let effects = machine.begin(Step::Restore);
        (machine, effects)
    }

    /// Keeps a save from being given up for an obstacle before `time`.
    pub fn persist_until(&mut self, time: Time) {
        self.persists_until = time;
    }

    /// False while the ranks' output stands still.
    pub fn is_running(&self) -> bool {
        matches!(self.state, State::Running)
    }

    pub fn is_resuming(&self) -> bool {
        matches!(self.state, State::Awaiting(Step::Restore | Step::Connect, _))
    }

    pub fn deadline(&self) -> Option<Time> {
        self.slow_at.into_iter().chain(self.request_deadline()).min()
    }

    fn request_deadline(&self) -> Option<Time> {
        match (&self.state, self.request.as_ref()?) {
            (State::Running, request) => Some(request.retry),
            (State::Awaiting(Step::Pause, _), request) => Some(request.retry + TRANSIENT_TIMEOUT),
            _ => None,
        }
    }

    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        let is_resuming = self.is_resuming();
        match (event, &mut self.state) {
            (_, State::Over) => Vec::new(),
            (Event::Request { is_check: false }, _) if is_resuming => self.end(Outcome::StillSaved),
            (Event::Request { is_check }, _) => self.ask(now, if is_check { Goal::Check } else { Goal::End }),
            (Event::SaveAndContinue, _) => self.ask(now, Goal::Continue),
            (Event::Unprotected(why), _) => self.end(Outcome::Undecided(why)),
            (Event::Tick, _) => self.tick(now),
            (Event::Ending, _) if is_resuming => self.end(Outcome::NotResumed(None)),
            (Event::Ending, _) => {
                self.request = None;
                if self.is_running() { Vec::new() } else { self.run_on() }
            }
            (Event::Reply(container, reply), State::Awaiting(step, replies))
                if (reply.step(), reply.attempt) == (*step, self.attempt) =>
            {
                replies.insert(container, reply);
                if replies.len() < self.names.len() {
                    return Vec::new();
                }
                let (step, replies) = (*step, std::mem::take(replies));
                self.slow_at = Some(now + STEP_REPORT);
                self.finish_step(now, step, &Vec::from_iter(replies.into_values()))
            }
            (Event::Reply(..), _) => Vec::new(),
            (Event::Stored(result), _) => self.stored(result),
        }
    }

    fn ask(&mut self, now: Time, goal: Goal) -> Vec<Effect> {
        let request = self.request.get_or_insert(Request { goal, began: now, retry: now });
        request.goal = request.goal.max(goal);
        self.tick(now)
    }

    fn has_goal(&self, goal: Goal) -> bool {
        self.request.as_ref().is_some_and(|request| request.goal == goal)
    }

    fn tick(&mut self, now: Time) -> Vec<Effect> {
        match self.request_deadline() {
            Some(deadline) if deadline <= now && self.is_running() => {
                self.attempt = self.attempt.wrapping_add(1);
                self.slow_at = Some(now + STEP_REPORT);
                self.begin(Step::Pause)
            }
            Some(deadline) if deadline <= now => {
                self.give_up("its output is not being read, or a node is stalled".into())
            }
            _ => Vec::from_iter(self.slow_at.take_if(|at| *at <= now).and_then(|_| self.slow_step())),
        }
    }

    fn slow_step(&self) -> Option<Effect> {
        let State::Awaiting(step, replies) = &self.state else { return None };
        let (_, name) = (0..).zip(&self.names).find(|(index, _)| !replies.contains_key(index))?;
        let work = match step {
            Step::Pause => "its output is still being written",
            Step::Freeze => "its ranks are still being stopped, or its files synced",
            Step::Inspect => "its processes and their files are still being inspected",
            Step::Write => "its image is still being written",
            _ => return None,
        };
        Some(Effect::Delayed(format!("{name}: {work}")))
    }

    fn order_all(&self, step: Step) -> Vec<Effect> {
        (0..self.names.len() as u32)
            .map(|index| Effect::Order(index, StepOrder::new(step, self.attempt)))
            .collect()
    }

    fn begin(&mut self, step: Step) -> Vec<Effect> {
        self.state = State::Awaiting(step, BTreeMap::new());
        self.order_all(step)
    }

    fn run_on(&mut self) -> Vec<Effect> {
        self.state = State::Running;
        self.order_all(Step::Continue)
    }

    fn end(&mut self, outcome: Outcome) -> Vec<Effect> {
        (self.state, self.slow_at) = (State::Over, None);
        [self.order_all(Step::End), vec![Effect::Over(outcome)]].concat()
    }

    fn answer(&mut self, answer: Result<(), String>) -> Vec<Effect> {
        self.request = None;
        [self.run_on(), vec![Effect::DiscardImages, Effect::Answer(answer)]].concat()
    }

    fn give_up(&mut self, why: String) -> Vec<Effect> {
        self.answer(Err(why))
    }

    fn retry(&mut self, now: Time, obstacle: Obstacle) -> Vec<Effect> {
        let timeout = if obstacle.is_transient { TRANSIENT_TIMEOUT } else { RETRY_TIMEOUT };
        let Some(request) = &mut self.request else { return self.give_up(obstacle.text) };
        let waited = now.since(request.began);
        request.retry = match () {
            () if waited < timeout => now + RETRY_MIN.max(waited / 4),
            () if request.goal == Goal::End && now < self.persists_until => {
                self.persists_until.min(now + PERSISTENT_RETRY)
            }
            () => return self.give_up(obstacle.text),
        };
        self.run_on()
            .into_iter()
            .chain((waited >= OBSTACLE_REPORT).then_some(Effect::Delayed(obstacle.text)))
            .collect()
    }

    fn finish_step(&mut self, now: Time, step: Step, replies: &[StepReply]) -> Vec<Effect> {
        let obstacles =
            replies.iter().zip(&self.names).filter_map(|(reply, name)| Some((reply.obstacle.clone()?, name)));
        let worst = obstacles.min_by_key(|(obstacle, _)| obstacle.is_transient);
        let worst =
            worst.map(|(obstacle, name)| Obstacle { text: format!("{name}: {}", obstacle.text), ..obstacle });
        match (step, worst) {
            (Step::Restore | Step::Connect, Some(obstacle)) => {
                self.end(Outcome::NotResumed(Some(obstacle.text)))
            }
            (Step::Write, Some(obstacle)) => self.give_up(obstacle.text),
            (_, Some(obstacle)) => self.retry(now, obstacle),
            (Step::Pause, None) => self.begin(Step::Freeze),
            (Step::Freeze, None) => self.begin(Step::Inspect),
            (Step::Inspect, None) => match write_orders(self.attempt, replies) {
                Err(obstacle) => self.retry(now, obstacle),
                Ok(_) if self.has_goal(Goal::Check) => self.answer(Ok(())),
                Ok(all) => {
                    self.state = State::Awaiting(Step::Write, BTreeMap::new());
                    (0..).zip(all).map(|(index, order)| Effect::Order(index, order)).collect()
                }
            },
            (Step::Write, None) if self.has_goal(Goal::Continue) => {
                self.state = State::Advancing;
                vec![Effect::Advance(self.attempt)]
            }
            (Step::Write, None) => {
                self.state = State::Committing;
                vec![Effect::Commit(self.attempt)]
            }
            (Step::Restore, None) => self.begin(Step::Connect),
            (Step::Connect, None) => {
                self.state = State::Claiming;
                vec![Effect::Claim]
            }
            (Step::Continue | Step::End, None) => Vec::new(),
        }
    }

    fn stored(&mut self, result: Result<(), StoreFailure>) -> Vec<Effect> {
        match (std::mem::replace(&mut self.state, State::Over), result) {
            (State::Advancing, Ok(())) => self.answer(Ok(())),
            (State::Committing, Ok(())) => self.end(Outcome::Saved),
            (State::Committing | State::Advancing, Err(failure)) if failure.is_undecided => {
                self.state = State::Reclaiming(failure.text);
                vec![Effect::Claim]
            }
            (State::Committing | State::Advancing, Err(StoreFailure { text, .. }))
            | (State::Reclaiming(text), Ok(())) => self.give_up(text),
            (State::Reclaiming(text), Err(_)) => self.end(Outcome::Undecided(text)),
            (State::Claiming, Ok(())) => [self.run_on(), vec![Effect::DiscardImages]].concat(),
            (State::Claiming, Err(failure)) if failure.is_undecided => {
                self.state = State::Unclaiming(failure.text);
                vec![Effect::Commit(self.attempt)]
            }
            (State::Claiming, Err(StoreFailure { text, .. })) | (State::Unclaiming(text), _) => {
                self.end(Outcome::NotResumed(Some(text)))
            }
            (state, _) => {
                self.state = state;
                Vec::new()
            }
        }
    }
}

/// Pairs the connections that the inspections have found, and returns each container's order to write its image.
fn write_orders(attempt: u64, replies: &[StepReply]) -> Result<Vec<StepOrder>, Obstacle> {
    let all = replies.iter().flat_map(|reply| &reply.connections);
    let ends: HashMap<_, _> = all.map(|end| ((&end.address, &end.peer), end)).collect();
    let mut orders = vec![StepOrder::new(Step::Write, attempt); replies.len()];
    let can_stand_in = |index: &usize| replies.get(*index).is_some_and(|reply| reply.knows_survivors);
    for (index, reply) in replies.iter().enumerate() {
        for own in &reply.connections {
            let bytes =
                match (ends.get(&(&own.peer, &own.address)), own.peer_container().filter(can_stand_in)) {
                    (Some(other), _) => own.undelivered(other),
                    (None, Some(closer)) if own.has_received_end => {
                        orders[closer].survivors.push(own.clone());
                        Some(0)
                    }
                    (None, _) => None,
                };
            orders[index]
                .undelivered
                .push(bytes.ok_or_else(|| Obstacle { text: own.unpaired(), is_transient: true })?);
        }
    }
    Ok(orders)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pm::migrate::checkpoint::container::Connection;

    #[test]
    fn a_step_that_hangs_is_reported_once_with_its_node() {
        let mut machine = SaveMachine::new(vec!["quick".into(), "slow".into()], 0);
        machine.handle(Time(0), Event::Request { is_check: false });
        for (container, step) in [(0, Step::Pause), (1, Step::Pause), (0, Step::Freeze)] {
            machine.handle(Time(0), Event::Reply(container, StepOrder::new(step, 1).reply()));
        }
        let effects = machine.handle(machine.deadline().unwrap(), Event::Tick);
        assert_eq!(
            effects,
            [Effect::Delayed("slow: its ranks are still being stopped, or its files synced".into())]
        );
        assert_eq!(machine.deadline(), None);
    }

    #[test]
    fn a_closed_peer_is_replaced_only_after_its_last_byte_and_by_a_keeper_that_knows_how() {
        let survivors = |has_received_end, knows_survivors| {
            let (address, peer) = ("10.255.0.1:5".into(), "10.255.0.2:6".into());
            let connections = vec![Connection { address, peer, has_received_end, ..Connection::default() }];
            let replies = [
                StepReply { connections, ..StepReply::default() },
                StepReply { knows_survivors, ..StepReply::default() },
            ];
            write_orders(1, &replies).ok().map(|orders| [0, 1].map(|index| orders[index].survivors.len()))
        };
        assert_eq!(
            [survivors(true, true), survivors(false, true), survivors(true, false)],
            [Some([0, 1]), None, None]
        );
    }
}
