//! Runs the real queue and its scheduler on a simulated cluster with a simulated clock, for tests and benchmarks.

use crate::job::{Job, ResourceChunk, Submission};
use crate::queue::Queue;
use crate::scheduler::{self, StartPlan};
use crate::settings::SettingsChange;
use crate::wire::{JobExit, Operation, Reply, Request, VERSION};
use base::Prng;
use membership::{Node, NodeState, View};
use prost::Message;
use replog::StateMachine;
use std::collections::{BTreeMap, BTreeSet};

const NODES: u32 = 16;
const CORES: u32 = 16;
/// The simulated users submit another job whenever fewer than this many wait.
const BACKLOG: usize = 100;

/// A cluster of 16 nodes with 16 cores each, and a seeded source of jobs.
pub struct Simulation {
    queue: Queue,
    view: View,
    prng: Prng,
    time: u64,
    /// The true run time of each waiting job.
    waiting: BTreeMap<u64, u64>,
    /// The running jobs, by their end.
    ends: BTreeSet<(u64, u64)>,
    core_seconds: u64,
}

/// What a run of many jobs has shown.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The share of all cores that jobs occupied, from the first start to the last end.
    pub utilisation: f64,
    /// The number of jobs that started later than a reservation of theirs.
    pub late_starts: usize,
}

impl Simulation {
    /// An idle cluster, whose scheduler either backfills or keeps strict order.
    pub fn new(seed: u64, backfill: bool) -> Simulation {
        let node = |id| Node { id, cpus: CORES, state: NodeState::Up.into(), ..Node::default() };
        let mut simulation = Simulation {
            queue: Queue::default(),
            view: View { nodes: (1..=NODES).map(node).collect(), ..View::default() },
            prng: Prng::new(seed),
            time: 0,
            waiting: BTreeMap::new(),
            ends: BTreeSet::new(),
            core_seconds: 0,
        };
        simulation.apply(Request::new(0, Operation::Upgrade(VERSION)));
        let change = SettingsChange { backfill: Some(backfill), ..SettingsChange::default() };
        simulation.apply(Request::new(0, Operation::ConfigureVersion2(change)));
        simulation
    }

    fn apply(&mut self, request: Request) -> u64 {
        let command = Request { time: self.time, ..request }.encode_to_vec();
        let reply = Reply::decode(self.queue.apply(replog::Index(0), &command)).expect("the queue wrote it");
        assert_eq!(reply.error, "", "the queue refuses a request of the simulation");
        reply.job
    }

    /// Submits a job of one of 60 users. Half of the jobs have one core, three in ten a part of a node, and the rest 1 to
    /// 16 whole nodes. They run for one minute to eight hours, and ask for up to three times as long.
    fn submit(&mut self) {
        let mut below = |bound: u64| self.prng.next_u64() % bound;
        let (count, cores) = match below(10) {
            0..5 => (1, 1),
            5..8 => (1, 2 << below(3)),
            _ => (1 << below(5), CORES),
        };
        let seconds = (60 + below(60)) << below(9);
        let job = Job {
            uid: below(60) as u32,
            chunks: vec![ResourceChunk { count, cores, ranks: cores, node: None }],
            walltime: Some(seconds + below(2 * seconds)),
            ..Job::default()
        };
        let submission = Box::new(Submission { job, ..Submission::default() });
        let number = self.apply(Request::new(0, Operation::Submit(submission)));
        self.waiting.insert(number, seconds);
    }

    fn start(&mut self, plan: StartPlan) {
        for request in plan.starts {
            let number = self.apply(request);
            let seconds = self.waiting.remove(&number).expect("a job starts once");
            self.core_seconds += seconds * self.queue.job(number).map_or(0, |job| u64::from(job.cores()));
            self.ends.insert((self.time + seconds, number));
        }
    }

    fn plan(&self) -> StartPlan {
        scheduler::plan(&self.queue, &self.view, self.time, usize::MAX)
    }

    /// Runs `jobs` jobs to their end.
    pub fn run(mut self, mut jobs: usize) -> Outcome {
        let (mut promises, mut late_starts) = (BTreeMap::new(), 0);
        loop {
            while jobs > 0 && self.waiting.len() < BACKLOG {
                self.submit();
                jobs -= 1;
            }
            let plan = self.plan();
            if let Some((number, time)) = plan.next.zip(plan.reserved_for) {
                promises.entry(number).and_modify(|promised| *promised = time.min(*promised)).or_insert(time);
            }
            let promised = plan.starts.iter().filter_map(|start| promises.remove(&start.job));
            late_starts += promised.filter(|promised| *promised < self.time).count();
            self.start(plan);
            let Some((end, number)) = self.ends.pop_first() else { break };
            self.time = end;
            self.apply(Request::new(
                number,
                Operation::Finish(JobExit { exit_code: Some(0), ..JobExit::default() }),
            ));
        }
        assert!(self.waiting.is_empty(), "jobs wait on an idle cluster");
        Outcome {
            utilisation: self.core_seconds as f64 / (self.time * u64::from(NODES * CORES)) as f64,
            late_starts,
        }
    }

    /// Fills the cluster and the queue with `jobs` jobs in all, and then ends the job that is due first.
    pub fn fill(&mut self, jobs: usize) {
        (0..jobs).for_each(|_| self.submit());
        self.start(self.plan());
        if let Some((end, number)) = self.ends.pop_first() {
            self.time = end;
            self.apply(Request::new(number, Operation::Finish(JobExit::default())));
        }
    }

    /// Makes one scheduling pass without starting anything, and returns the number of jobs that it would start.
    pub fn pass(&self) -> usize {
        self.plan().starts.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(jobs: usize) {
        let [easy, strict] = [true, false].map(|backfill| Simulation::new(1, backfill).run(jobs));
        assert_eq!((easy.late_starts, strict.late_starts), (0, 0));
        assert!(easy.utilisation >= 1.15 * strict.utilisation, "{easy:?} {strict:?}");
    }

    #[test]
    fn backfill_fills_gaps_and_keeps_every_reservation() {
        compare(600);
    }

    #[test]
    #[ignore = "long"]
    fn no_reservation_slips_in_10_000_jobs() {
        compare(10_000);
    }
}
