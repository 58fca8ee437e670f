//! The conversation with Maui: the replies to its polls, the check of its starts, and what it has been told. Does no I/O.
//!
//! Maui defers a job that it has seen running and then finds waiting, or whose start was refused, and it never drops a
//! job's host list. Such a job is therefore *renewed*: one reply lists it as removed, and then as a new job.

use super::offers::{Offers, offers};
use super::records::{self, Owner};
use super::tasks::{Tasks, chunks_on};
use crate::allocation::{CLASS_PROPERTY, gpus_in_table, is_usable, property};
use crate::job::{Job, State};
use crate::queue::Queue;
use crate::wire::{JobStart, NodeUsage};
use base::NodeId;
use membership::View;
use std::collections::{BTreeMap, BTreeSet};

/// A finished job is reported for this many seconds, so that Maui sees how it ended.
const FINISHED_SECONDS: u64 = 600;
/// Maui has room for 4,096 jobs by default, and ignores the rest. So it learns of no more held jobs than this.
const HELD_MAX: usize = 1_000;

/// Why a start is refused before it reaches the queue.
#[derive(Debug, thiserror::Error)]
pub enum BadStart {
    #[error("{0} is not a node that is UP and takes work")]
    Node(String),
    #[error("the job needs {needed} tasks, but TASKLIST has {given}")]
    TaskCount { needed: u32, given: usize },
    #[error("the nodes of TASKLIST do not match the job's chunks, placement, hosts, classes, memory or GPUs")]
    Placement,
    #[error("the tasks on {0} stand for more GPUs than are free there")]
    Gpus(String),
}

/// The records that a query asks for: `TIME:ALL` or `TIME:id:id`. Maui's polls ask for all.
pub struct RecordFilter<'a> {
    since: u64,
    ids: &'a str,
}

impl RecordFilter<'_> {
    pub fn parse(argument: &str) -> Option<RecordFilter<'_>> {
        argument
            .split_once(':')
            .and_then(|(since, ids)| Some(RecordFilter { since: since.parse().ok()?, ids }))
    }

    pub fn is_poll(&self) -> bool {
        self.ids == "ALL"
    }

    fn includes(&self, id: &impl ToString) -> bool {
        self.is_poll() || self.ids.split(':').any(|wanted| wanted == id.to_string())
    }
}

/// What Maui remembers of a job.
#[derive(Clone, Copy, Default)]
struct Known {
    ended_runs: u32,
    has_hosts: bool,
    /// The job is older than this session, so an earlier one may have sent a host list.
    is_inherited: bool,
    was_refused: bool,
}

#[derive(Default)]
pub struct Session {
    polls: usize,
    known: BTreeMap<u64, Known>,
    /// The offers of the last poll.
    pub offers: Offers,
    /// The nodes that the first half of this poll has reported as usable.
    usable: Option<BTreeSet<NodeId>>,
    /// The nodes that have had classes. Maui keeps a node's features until it is given others.
    with_features: BTreeSet<NodeId>,
}

impl Session {
    /// The reply to GETNODES.
    pub fn nodes(&mut self, filter: &RecordFilter<'_>, jobs: &[Job], view: &View, now: u64) -> Vec<String> {
        let mut usage: BTreeMap<u32, NodeUsage> = BTreeMap::new();
        for job in jobs.iter().filter(|job| job.state().is_active()) {
            for slot in &job.slots {
                let used = usage.entry(slot.node).or_default();
                used.gpus += slot.gpus;
                used.exclusive |= job.exclusive;
                if job.state() != State::Suspended {
                    used.cores += slot.cores;
                    used.memory = used.memory.saturating_add(slot.memory);
                }
            }
        }
        if filter.is_poll() {
            self.usable =
                Some(view.nodes.iter().filter(|node| is_usable(node)).map(|node| node.node_id()).collect());
        }
        let with_classes = view.nodes.iter().filter(|node| !property(node, CLASS_PROPERTY).is_empty());
        self.with_features.extend(with_classes.map(|node| node.node_id()));
        let record = |node: &membership::Node| {
            let used = usage.get(&node.id).copied().unwrap_or_default();
            records::node(node, used, self.with_features.contains(&node.node_id()), now)
        };
        view.nodes.iter().filter(|node| filter.includes(&node.name)).map(record).collect()
    }

    /// The reply to GETJOBS.
    pub fn jobs(
        &mut self,
        filter: &RecordFilter<'_>,
        queue: &Queue,
        mut view: View,
        now: u64,
        mut owner: impl FnMut(&Job) -> Owner,
    ) -> Vec<String> {
        if let Some(usable) = self.usable.take_if(|_| filter.is_poll()) {
            view.nodes.iter_mut().for_each(|node| node.drained |= !usable.contains(&node.node_id()));
        }
        let (offers, since) =
            (offers(queue, &view, now, self.polls), filter.since.max(now.saturating_sub(FINISHED_SECONDS)));
        let (mut listed, mut known, mut held) = (Vec::new(), BTreeMap::new(), 0);
        for job in queue.jobs_from(0).filter(|job| job.array.is_none() && filter.includes(&job.number)) {
            let (offer, before) =
                (offers.get(&job.number).and_then(|offer| offer.as_ref().ok()), self.known.get(&job.number));
            let is_held = job.state() == State::Queued && offer.is_none();
            held += usize::from(is_held);
            if job.state().is_final() && job.updated < since
                || is_held && held > HELD_MAX && before.is_none() && job.runs == 0
            {
                continue;
            }
            let tasks = match offer {
                Some(offer) => offer.tasks.clone(),
                None if job.slots.is_empty() => Tasks::of_size(job),
                None => Tasks::of_started(job, &view),
            };
            let (before, has_hosts) = (
                before.copied().unwrap_or(Known { is_inherited: self.polls == 0, ..Known::default() }),
                offer.is_some() && !tasks.hosts.is_empty(),
            );
            let ended_runs = job.runs.saturating_sub(job.state().is_active().into());
            // Other inherited jobs are offered as they were, and a renewal would drop the holds that Maui has set.
            let may_have_changed = job.updated != job.submitted || job.exclusive;
            let may_have_hosts = before.has_hosts || before.is_inherited && may_have_changed;
            let is_stale = before.was_refused
                || before.ended_runs != ended_runs
                || offer.is_some() && may_have_hosts && !has_hosts;
            let is_renewed = is_stale && job.state() == State::Queued && filter.is_poll();
            if is_renewed {
                listed.extend(records::removal(job, now));
            }
            let has_hosts = has_hosts || before.has_hosts && !is_renewed;
            let is_inherited = before.is_inherited && !is_renewed;
            known.insert(job.number, Known { ended_runs, has_hosts, is_inherited, was_refused: false });
            listed.push(records::job(job, is_held, &tasks, &owner(job), &view, now));
        }
        if filter.is_poll() {
            (self.known, self.offers, self.polls) = (known, offers, self.polls + 1);
        }
        listed
    }

    /// Turns the TASKLIST of STARTJOB into a start. The queue itself checks holds, limits and exclusive nodes.
    pub fn start(
        &self,
        job: &Job,
        list: &str,
        usage: &BTreeMap<u32, NodeUsage>,
        view: &View,
    ) -> Result<JobStart, BadStart> {
        let (needed, given) = (job.cores(), list.split(':').count());
        if given < needed as usize || given > needed as usize && !job.exclusive {
            return Err(BadStart::TaskCount { needed, given });
        }
        let usable = view.nodes.iter().filter(|node| is_usable(node));
        let usable: BTreeMap<String, NodeId> =
            usable.map(|node| (records::escape(&node.name), node.node_id())).collect();
        let find = |name: &str| {
            usable
                .get(name)
                .copied()
                .ok_or_else(|| BadStart::Node(records::escape(name).chars().take(64).collect()))
        };
        let chosen: Vec<NodeId> = list.split(':').map(find).collect::<Result<_, _>>()?;
        let offer = self.offers.get(&job.number).and_then(|offer| offer.as_ref().ok());
        let pinned =
            offer.filter(|offer| offer.request == job.placement_key()).map_or(&[][..], |offer| &offer.pinned);
        let mut slots = chunks_on(job, &chosen, pinned, view).ok_or(BadStart::Placement)?;
        for slot in &mut slots {
            let node = view.node(NodeId(slot.node)).ok_or(BadStart::Placement)?;
            if slot.gpus
                > gpus_in_table(node).saturating_sub(usage.get(&slot.node).map_or(0, |used| used.gpus))
            {
                return Err(BadStart::Gpus(node.name.clone()));
            }
            slot.incarnation = node.incarnation;
        }
        Ok(JobStart {
            incarnation: slots.first().map_or(0, |first| first.incarnation),
            slots,
            external: true,
        })
    }

    /// Has the next poll renew a job whose start has failed, as it can if something has changed since the last one.
    pub fn note_refusal(&mut self, number: u64) {
        self.known.entry(number).and_modify(|known| known.was_refused = true);
    }
}
