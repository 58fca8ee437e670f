//! Chooses the waiting jobs that Maui may start. Does no I/O.
//!
//! Invariant: the queue accepts the starts of any of the offered jobs, in any order, on any nodes that their [`Tasks`]
//! allow. Maui defers a job for an hour if its start is refused, or if the usable nodes are too few for it.

use super::tasks::{Tasks, place};
use crate::allocation::Room;
use crate::job::{Job, NodeAllocation, State, WaitReason};
use crate::queue::{Queue, RunningTotals};
use base::NodeId;
use membership::View;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// How many subjobs of an array are offered beyond those that fit now, so that one array cannot fill Maui's table.
const WAITING_SUBJOBS_MAX: u32 = 32;

/// How a job is offered.
#[derive(Debug, Default)]
pub struct Offer {
    pub tasks: Tasks,
    /// The job's nodes, if the queue has chosen them.
    pub pinned: Vec<NodeAllocation>,
    /// The [`Job::placement_key`] for which this was made.
    pub request: Vec<u8>,
}

/// Each waiting job's offer, or why it has none, by the job's number.
pub type Offers = BTreeMap<u64, Result<Arc<Offer>, WaitReason>>;

struct Planner<'a> {
    view: &'a View,
    idle: Room<'a>,
    /// What is free now. Maui gives the cores and the memory of a suspended job to others.
    present: Room<'a>,
    /// The jobs that run, in the order of their latest ends.
    running: Vec<&'a Job>,
    /// The nodes with a suspended job. They can look idle to Maui, but no exclusive job may have them.
    suspended_on: BTreeSet<NodeId>,
    turn: usize,
}

impl<'a> Planner<'a> {
    fn new(queue: &'a Queue, view: &'a View, turn: usize) -> Planner<'a> {
        let (suspended, mut running): (Vec<&Job>, Vec<&Job>) =
            queue.active().partition(|job| job.state() == State::Suspended);
        running.sort_by_key(|job| job.started.unwrap_or(0).saturating_add(job.walltime.unwrap_or(u64::MAX)));
        let (mut present, mut suspended_on) = (Room::usable(view), BTreeSet::new());
        running.iter().for_each(|job| present.occupy(job, &job.slots));
        for job in suspended {
            for slot in &job.slots {
                present.occupy(job, &[NodeAllocation { cores: 0, memory: 0, ..slot.clone() }]);
                suspended_on.insert(NodeId(slot.node));
            }
        }
        Planner { view, idle: Room::usable(view), present, running, suspended_on, turn }
    }

    fn place(&self, job: &Job, room: &Room<'_>, turn: usize) -> Option<Vec<NodeAllocation>> {
        let cores_on = |node| if job.exclusive && self.suspended_on.contains(&node) { 0 } else { u32::MAX };
        (room.free_cores() >= job.cores().into()).then(|| place(job, room, turn, cores_on))?
    }

    /// The nodes that will be free first. Among those that are free now the choice changes with each poll, because
    /// Maui may have reserved some of them.
    fn earliest(&self, job: &Job) -> Option<Vec<NodeAllocation>> {
        self.place(job, &self.present, self.turn).or_else(|| {
            let mut future = self.present.clone();
            self.running.iter().find_map(|ended| {
                future.release(ended, &ended.slots);
                self.place(job, &future, 0)
            })
        })
    }

    fn pin(&self, job: &Job, pinned: Vec<NodeAllocation>) -> Arc<Offer> {
        Arc::new(Offer {
            tasks: Tasks::pinned(job, &pinned, self.view),
            pinned,
            request: job.placement_key(),
        })
    }

    /// Fails if the job would not fit on the usable nodes even if only the suspended jobs were left on them.
    fn offer(&self, job: &Job) -> Result<Arc<Offer>, WaitReason> {
        let example = self.place(job, &self.idle, 0).ok_or_else(|| {
            place(job, &self.idle, 0, |_| u32::MAX).map_or(WaitReason::Nodes, |_| WaitReason::Resources)
        })?;
        Ok(
            match Tasks::unpinned(job, &example, self.view)
                .filter(|_| !job.exclusive || self.suspended_on.is_empty())
            {
                Some(tasks) => Arc::new(Offer { tasks, ..Offer::default() }),
                None => self.pin(job, self.earliest(job).unwrap_or(example)),
            },
        )
    }
}

/// Where a limit allows only some of several jobs, those are offered that fit now, and the first that does not. So no
/// node idles for a limit, and no large job starves. `turn` counts the polls.
pub fn offers(queue: &Queue, view: &View, now: u64, turn: usize) -> Offers {
    let planner = Planner::new(queue, view, turn);
    let (mut offers, mut offered, mut planned) =
        (Offers::new(), RunningTotals::default(), planner.present.clone());
    // The offer for each request, and whether such a job may still fit into `planned`.
    let mut known = HashMap::new();
    let (mut later, mut has_first_waiting) = (Vec::new(), false);
    for job in std::iter::successors(queue.next_queued(0), |job| queue.next_queued(job.number + 1)) {
        if let Some(reason) = queue.obstacle(job, now, &offered) {
            offers.insert(job.number, Err(reason));
            continue;
        }
        let (offer, may_fit) = known.entry(job.placement_key()).or_insert_with(|| (planner.offer(job), true));
        let Ok(offer) = offer else {
            offers.insert(job.number, offer.clone());
            continue;
        };
        let (mut offer, slots) =
            (offer.clone(), may_fit.then(|| planner.place(job, &planned, turn)).flatten());
        *may_fit = slots.is_some();
        if let Some(slots) = slots {
            planned.occupy(job, &slots);
            if !offer.pinned.is_empty() {
                offer = planner.pin(job, slots);
            }
        } else if std::mem::replace(&mut has_first_waiting, true) {
            later.push((job, offer));
            continue;
        }
        offered.add(job);
        offers.insert(job.number, Ok(offer));
    }
    let mut waiting = HashMap::new();
    for (job, offer) in later {
        let count = waiting.entry(job.full_id().number.0).or_insert(0);
        *count += 1;
        let obstacle = queue
            .obstacle(job, now, &offered)
            .or((*count > WAITING_SUBJOBS_MAX).then_some(WaitReason::Order));
        if obstacle.is_none() {
            offered.add(job);
        }
        offers.insert(job.number, obstacle.map_or(Ok(offer), Err));
    }
    offers
}
