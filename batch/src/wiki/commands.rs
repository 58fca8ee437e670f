//! Carries out WIKI commands on the queue.

#[cfg(fuzzing)]
pub mod fuzz;

use super::{Server, frame, records};
use crate::allocation::{gpus_of, has_classes};
use crate::job::{Job, JobNumber, NodeAllocation, State, TIME_LIMIT_MESSAGE};
use crate::wire::{JobStart, NodeUsage, Operation};
use crate::{Client, now};
use admin::wire::{NodeState, RequestKind, View};
use std::collections::{BTreeMap, HashMap};

/// A finished job is reported for this many seconds, so that Maui sees how it ended.
const FINISHED_SECONDS: u64 = 600;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("permission denied: only root and the scheduler's user (--user) may connect")]
    NotPermitted,
    #[error(transparent)]
    Frame(#[from] frame::Error),
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error(transparent)]
    Queue(#[from] launcher::rpc::Error),
    #[error("{0} is missing or invalid")]
    Field(&'static str),
    #[error("there is no job {0}")]
    NoSuchJob(JobNumber),
    #[error("{0} is not a node that is UP and takes work")]
    Node(String),
    #[error("the job needs {needed} tasks, but TASKLIST has {given}")]
    TaskCount { needed: u32, given: usize },
    #[error("{0} lacks a class that the job names")]
    Class(String),
    #[error("the tasks on {0} stand for a fraction of a GPU, or for more GPUs than are free there")]
    Gpus(String),
}

/// The value of the word `NAME=value` in a request.
fn field<'a>(request: &'a str, name: &'static str) -> Result<&'a str, Error> {
    request
        .split_whitespace()
        .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        .ok_or(Error::Field(name))
}

pub fn execute(server: &Server, request: &str) -> Result<String, Error> {
    let field = |name| field(request, name);
    let (command, argument) = (field("CMD")?, field("ARG")?);
    let mut queue = Client::connect(&server.place.admin_socket())?;
    let view = server.place.ask(RequestKind::Nodes(()))?.view.unwrap_or_default();
    let id = || argument.parse::<JobNumber>().map_err(|_| Error::Field("ARG"));
    let (operation, done) = match command {
        "GETNODES" => return Ok(listing(nodes(&RecordFilter::parse(argument)?, &queue.jobs()?, &view))),
        "GETJOBS" => {
            return Ok(listing(jobs(server, &RecordFilter::parse(argument)?, &queue.jobs()?, &view)));
        }
        "STARTJOB" => {
            let job = queue.job(id()?)?.ok_or(Error::NoSuchJob(id()?))?;
            let mut start = start(&job, field("TASKLIST")?, &view)?;
            if job.gpus() > 0 {
                share_gpus(&job, &mut start, &queue.usage()?, &view)?;
            }
            (Operation::Start(start), "started")
        }
        "CANCELJOB" => {
            let is_late = matches!(field("TYPE"), Ok("WALLCLOCK"));
            queue.request_details();
            if is_late && queue.job(id()?)?.is_some_and(|job| ends_by_itself(&job)) {
                return Ok(format!("SC=0 RESPONSE=the queue keeps the time limit of job {}", id()?.0));
            }
            (
                Operation::Cancel(
                    if is_late { TIME_LIMIT_MESSAGE } else { "cancelled by the scheduler" }.into(),
                ),
                "cancelled",
            )
        }
        "SUSPENDJOB" => (Operation::SetSuspended(true), "suspended"),
        "RESUMEJOB" => (Operation::SetSuspended(false), "resumed"),
        _ => return Err(Error::Field("CMD")),
    };
    Ok(format!("SC=0 RESPONSE=job {} {done}", queue.call(id()?.0, operation)?.job))
}

/// True if Maui's cancellation for lack of time must be ignored, so that the job ends as it would without Maui. One
/// that comes before the job's own limit is a policy of Maui's.
fn ends_by_itself(job: &Job) -> bool {
    let limit = job.walltime.unwrap_or(records::NO_LIMIT_SECONDS);
    let is_due = job.started.is_some_and(|started| now() >= started.saturating_add(limit));
    !matches!(job.state(), State::Running | State::Suspended) || is_due && !job.external
}

/// The records that a query asks for: `TIME:ALL` or `TIME:id:id`.
struct RecordFilter<'a> {
    since: u64,
    ids: &'a str,
}

impl RecordFilter<'_> {
    fn parse(argument: &str) -> Result<RecordFilter<'_>, Error> {
        argument
            .split_once(':')
            .and_then(|(since, ids)| Some(RecordFilter { since: since.parse().ok()?, ids }))
            .ok_or(Error::Field("ARG"))
    }

    fn includes(&self, id: &impl ToString) -> bool {
        self.ids == "ALL" || self.ids.split(':').any(|wanted| wanted == id.to_string())
    }
}

fn listing(records: Vec<String>) -> String {
    format!("SC=0 ARG={}{}", records.len(), if records.is_empty() { "#".into() } else { records.concat() })
}

fn nodes(selection: &RecordFilter<'_>, jobs: &[Job], view: &View) -> Vec<String> {
    let mut used: HashMap<u32, u32> = HashMap::new();
    for job in jobs.iter().filter(|job| matches!(job.state(), State::Running | State::Cancelling)) {
        for slot in &job.slots {
            let whole = view.node(base::NodeId(slot.node)).filter(|_| job.exclusive);
            *used.entry(slot.node).or_default() += whole.map_or(slot.cores, |node| node.cpus);
        }
    }
    let mut gpus: HashMap<u32, u32> = HashMap::new();
    for slot in jobs.iter().filter(|job| job.state().is_active()).flat_map(|job| &job.slots) {
        *gpus.entry(slot.node).or_default() += slot.gpus;
    }
    let nodes = view.nodes.iter().filter(|node| selection.includes(&node.name));
    let count = |counts: &HashMap<u32, u32>, node: u32| counts.get(&node).copied().unwrap_or(0);
    nodes.map(|node| records::node(node, count(&used, node.id), count(&gpus, node.id), now())).collect()
}

fn jobs(server: &Server, selection: &RecordFilter<'_>, jobs: &[Job], view: &View) -> Vec<String> {
    let since = selection.since.max(now().saturating_sub(FINISHED_SECONDS));
    let (mut users, mut groups) = (HashMap::new(), HashMap::new());
    let name = |id: u32, look_up: fn(u32) -> Option<String>| {
        records::escape(&look_up(id).unwrap_or_else(|| id.to_string()))
    };
    let record = |job: &Job| {
        let user = users.entry(job.uid).or_insert_with(|| name(job.uid, server.user_name));
        let group = groups.entry(job.gid).or_insert_with(|| name(job.gid, server.group_name));
        records::job(job, user, group, view)
    };
    jobs.iter()
        .filter(|job| job.array.is_none())
        .filter(|job| selection.includes(&job.number) && (!job.state().is_final() || job.updated >= since))
        .map(record)
        .collect()
}

fn start(job: &Job, tasks: &str, view: &View) -> Result<JobStart, Error> {
    let (needed, given) = (job.cores(), tasks.split(':').count());
    if needed as usize != given {
        return Err(Error::TaskCount { needed, given });
    }
    let mut start = JobStart { external: true, ..JobStart::default() };
    for name in tasks.split(':') {
        let node = view
            .nodes
            .iter()
            .find(|node| node.name == name && node.state() == NodeState::Up && !node.draining);
        let node = node.ok_or_else(|| Error::Node(records::escape(name).chars().take(64).collect()))?;
        if !has_classes(records::classes_of(node), &job.chunk_classes.join(",")) {
            return Err(Error::Class(node.name.clone()));
        }
        if start.slots.is_empty() {
            start.incarnation = node.incarnation;
        }
        match start.slots.iter_mut().rfind(|slot| slot.node == node.id) {
            Some(slot) => slot.cores += 1,
            None => start.slots.push(NodeAllocation {
                node: node.id,
                cores: 1,
                incarnation: node.incarnation,
                ..NodeAllocation::default()
            }),
        }
    }
    // The ranks and the memory are shared out in proportion to the cores.
    let (mut ranks, mut cores) = (u64::from(job.ranks()), u64::from(needed));
    for slot in &mut start.slots {
        slot.memory = job.memory().div_ceil(needed.into()).saturating_mul(slot.cores.into());
        let share = (ranks * u64::from(slot.cores)).div_ceil(cores);
        (slot.ranks, ranks, cores) = (share as u32, ranks - share, cores - u64::from(slot.cores));
    }
    Ok(start)
}

/// Shares the job's GPUs out in proportion to its cores.
fn share_gpus(
    job: &Job,
    start: &mut JobStart,
    usage: &BTreeMap<u32, NodeUsage>,
    view: &View,
) -> Result<(), Error> {
    for slot in &mut start.slots {
        let (share, cores) = (u64::from(job.gpus()) * u64::from(slot.cores), u64::from(job.cores()));
        let all = view.node(base::NodeId(slot.node)).map_or(0, gpus_of);
        let free = all.saturating_sub(usage.get(&slot.node).map_or(0, |used| used.gpus));
        if !share.is_multiple_of(cores) || share / cores > free.into() {
            return Err(Error::Gpus(view.name_of(slot.node)));
        }
        slot.gpus = (share / cores) as u32;
    }
    Ok(())
}
