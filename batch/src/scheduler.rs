//! The built-in scheduler: jobs start in order, with EASY backfill. Does no I/O.
//!
//! A job that may not or cannot run is skipped. The first that only lacks free resources gets a reservation, and a later
//! job starts ahead of it only if it ends before that reservation or leaves the reserved resources alone.
//!
//! Invariant: no start moves the first waiting job's reservation to a later time.

use crate::allocation::Room;
use crate::job::{Job, NodeAllocation};
use crate::queue::{Queue, RunningTotals};
use crate::wire::{JobStart, Operation, Request};
use base::NodeId;
use membership::View;
use std::collections::{BTreeMap, BTreeSet};

/// How many different requests behind the first waiting job are tried in one pass, and how many jobs get an estimate.
const DEPTH: usize = 1_000;

/// The result of one scheduling pass.
#[derive(Default)]
pub struct StartPlan {
    /// A start request for each job that can start now.
    pub starts: Vec<Request>,
    /// The first job that waits for free resources.
    pub next: Option<u64>,
    /// When that job starts at the latest; `None` if that depends on a job without a time limit.
    pub reserved_for: Option<u64>,
}

/// The nodes' resources at one time, and the jobs that will free some of them later.
#[derive(Clone)]
struct Timeline<'a> {
    time: u64,
    room: Room<'a>,
    /// The jobs with a time limit, by their latest end and their number.
    ends: BTreeMap<(u64, u64), (&'a Job, Vec<NodeAllocation>)>,
    kill_delay: u64,
}

impl<'a> Timeline<'a> {
    fn now(queue: &'a Queue, idle: &Room<'a>, time: u64) -> Timeline<'a> {
        let kill_delay = queue.settings().kill_delay_seconds().into();
        let mut timeline = Timeline { time, room: idle.clone(), ends: BTreeMap::new(), kill_delay };
        queue.active().for_each(|job| timeline.add(job, job.started.unwrap_or(time), &job.slots));
        timeline
    }

    /// When a job that starts at `start` has ended at the latest.
    fn end_of(&self, job: &Job, start: u64) -> Option<u64> {
        Some(start.saturating_add(job.walltime?).saturating_add(self.kill_delay))
    }

    fn add(&mut self, job: &'a Job, start: u64, slots: &[NodeAllocation]) {
        self.room.occupy(job, slots);
        if let Some(end) = self.end_of(job, start) {
            self.ends.insert((end, job.number), (job, slots.to_vec()));
        }
    }

    /// Lets time pass until `job` fits, and adds it. False if that needs the end of a job without a time limit.
    fn wait_for_room(&mut self, job: &'a Job) -> bool {
        let mut free_cores = self.room.free_cores();
        loop {
            if free_cores >= job.cores().into()
                && let Some(slots) = self.room.allocate(job)
            {
                self.add(job, self.time, &slots);
                return true;
            }
            let Some(((end, _), (ended, slots))) = self.ends.pop_first() else { return false };
            self.time = self.time.max(end);
            self.room.release(ended, &slots);
            free_cores = self.room.free_cores();
        }
    }
}

/// What is set aside for the first waiting job.
struct Reservation<'a> {
    job: &'a Job,
    /// `None` if the job waits for one without a time limit.
    time: Option<u64>,
    /// The resources at that time, with the job's own taken.
    room: Room<'a>,
}

impl<'a> Reservation<'a> {
    fn new(job: &'a Job, present: &Timeline<'a>) -> Reservation<'a> {
        let mut future = present.clone();
        if future.wait_for_room(job) {
            return Reservation { job, time: Some(future.time), room: future.room };
        }
        // Any running job may be the next to end, so everything that this one could use is kept for it.
        let mut room = present.room.clone();
        room.occupy_everywhere(job);
        Reservation { job, time: None, room }
    }

    /// Finds resources for a later job that do not delay the reserved one.
    fn backfill(&mut self, job: &Job, present: &Timeline<'a>) -> Option<Vec<NodeAllocation>> {
        if present.end_of(job, present.time).zip(self.time).is_some_and(|(end, reserved)| end <= reserved) {
            return present.room.allocate(job);
        }
        let slots = present.room.common(&self.room).allocate(job)?;
        self.room.occupy(job, &slots);
        Some(slots)
    }
}

fn start_request(job: &Job, mut slots: Vec<NodeAllocation>, view: &View) -> Request {
    for slot in &mut slots {
        slot.incarnation = view.node(NodeId(slot.node)).map_or(0, |node| node.incarnation);
    }
    let incarnation = slots.first().map_or(0, |first| first.incarnation);
    Request::new(job.number, Operation::Start(JobStart { slots, incarnation, external: false }))
}

/// Plans at most `most` starts. Once a job stays, so do all later jobs of its shape, and they are not visited. So the
/// cost depends neither on the size of an array nor on the length of the queue.
pub fn plan(queue: &Queue, view: &View, now: u64, most: usize) -> StartPlan {
    let (mut plan, mut started, idle) = (StartPlan::default(), RunningTotals::default(), Room::usable(view));
    let mut present = Timeline::now(queue, &idle, now);
    let (mut firsts, mut followers) = (queue.first_of_each_shape().peekable(), BTreeSet::<u64>::new());
    let (mut reservation, mut tried) = (None::<Reservation<'_>>, 0);
    let mut free_cores = present.room.free_cores();
    while !queue.is_external() && plan.starts.len() < most && tried < DEPTH {
        let first = firsts.next_if(|first| followers.first().is_none_or(|follower| first < follower));
        let Some(job) = first.or_else(|| followers.pop_first()).and_then(|number| queue.job(number)) else {
            break;
        };
        tried += usize::from(reservation.is_some());
        let has_cores = free_cores >= job.cores().into();
        if reservation.is_some() && !has_cores || queue.obstacle(job, now, &started).is_some() {
            continue;
        }
        started.add(job);
        let slots = match &mut reservation {
            // The later job must not use up a limit of their common user either.
            Some(reserved) if queue.obstacle(reserved.job, now, &started).is_some() => None,
            Some(reserved) => reserved.backfill(job, &present),
            None => present.room.allocate(job),
        };
        if let Some(slots) = slots {
            present.add(job, now, &slots);
            free_cores = present.room.free_cores();
            followers.extend(queue.next_of_shape(job));
            plan.starts.push(start_request(job, slots, view));
        } else {
            started.remove(job);
            if reservation.is_none() && idle.allocate(job).is_some() {
                let reserved = reservation.insert(Reservation::new(job, &present));
                (plan.next, plan.reserved_for) = (Some(job.number), reserved.time);
            }
        }
        if reservation.is_some() && (free_cores == 0 || !queue.settings().backfills()) {
            break;
        }
    }
    plan
}

/// When the first waiting jobs would start in strict order, if every job ran to its time limit.
pub fn estimates(queue: &Queue, view: &View, now: u64) -> BTreeMap<u64, u64> {
    let (idle, none) = (Room::usable(view), RunningTotals::default());
    let mut timeline = Timeline::now(queue, &idle, now);
    let waiting = std::iter::successors(queue.next_queued(0), |job| queue.next_queued(job.number + 1));
    let may_run = |job: &&Job| queue.obstacle(job, now, &none).is_none() && idle.allocate(job).is_some();
    let jobs = waiting.take(if queue.is_external() { 0 } else { DEPTH }).filter(may_run);
    jobs.map_while(|job| timeline.wait_for_room(job).then_some((job.number, timeline.time))).collect()
}
