//! Forwards our standard input to the agents whose ranks read it.

use crate::protocol::LaunchPlan;
use bytes::Bytes;
use pm::client::{InputSource, PollEntry, TaskClient};
use pm::wire::{STDIN, StartedTask, TaskSpec};
use std::time::Duration;

pub struct StdinForwarder {
    input: InputSource,
    /// The agent that `input` feeds.
    first: Option<u32>,
    is_for_one_rank: bool,
    /// The task of `first`.
    task: Option<u32>,
    /// The other agents that get a copy of the input, each with the bytes that it has not accepted yet. Agent n is task n then.
    others: Vec<(u32, Bytes)>,
}

impl StdinForwarder {
    pub fn new(plan: &LaunchPlan) -> StdinForwarder {
        let first =
            plan.stdin_rank.map(|rank| plan.placement[rank as usize]).or(plan.stdin_to_all.then_some(0));
        // The ranks of a job that can be saved read a copy in its directory.
        let first = first.filter(|_| plan.container.is_none());
        let others = (1..plan.nodes.len() as u32).filter(|_| plan.stdin_to_all && first.is_some());
        let others = others.map(|node| (node, Bytes::new()));
        StdinForwarder {
            input: InputSource::here(false),
            first,
            is_for_one_rank: !plan.stdin_to_all,
            task: None,
            others: others.collect(),
        }
    }

    /// Asks an agent's node to report what its rank has read, so that no more than that is consumed.
    pub fn describe(&self, node: u32, spec: &mut TaskSpec) {
        if self.first == Some(node) && self.others.is_empty() {
            self.input.describe(spec);
        }
    }

    pub fn feeds(&self, node: u32) -> bool {
        self.first == Some(node)
    }

    pub fn spawned(&mut self, node: u32, task: u32) {
        if self.feeds(node) {
            self.task = Some(task);
        }
    }

    pub fn started(&mut self, node: u32, started: &StartedTask) {
        if self.first == Some(node) {
            self.input.begin(started);
        }
    }

    /// Leaves what the rank has not read for our stdin's next reader. Returns a warning if that is impossible.
    pub fn ended(&mut self, node: u32, taken: u64) -> Option<String> {
        let lost = if self.first == Some(node) { self.input.give_back(taken) } else { 0 };
        self.input.loss_warning(lost).filter(|_| self.is_for_one_rank)
    }

    /// Takes the error that ended the input early, if any.
    pub fn take_failure(&mut self) -> Option<String> {
        self.input.take_failure()
    }

    pub fn watch(&self, tasks: &TaskClient) -> Option<PollEntry<'static>> {
        self.input.watch(tasks, self.task?).filter(|_| self.others.iter().all(|(_, rest)| rest.is_empty()))
    }

    pub fn timeout(&self) -> Option<Duration> {
        self.input.timeout()
    }

    pub fn feed(&mut self, ready: &[i32], tasks: &mut TaskClient) {
        let Some(first) = self.task else { return };
        let new = self.input.feed(ready, tasks, first);
        self.others.retain_mut(|(node, rest)| {
            if !new.is_empty() {
                *rest = new.clone();
            }
            *rest = rest.slice(tasks.input(*node, STDIN, rest)..);
            let is_over = rest.is_empty() && self.input.has_ended();
            if is_over {
                tasks.end_input(*node, STDIN);
            }
            !is_over
        });
    }
}
