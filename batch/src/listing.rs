//! Builds the pages of a job listing, with the reason why each queued job waits. Does no I/O.

use crate::allocation::Room;
use crate::job::{Job, State, WaitReason};
use crate::queue::Queue;
use crate::scheduler;
use crate::wiki::tasks;
use crate::wire::Request;
use membership::View;
use prost::Message;
use std::cell::LazyCell;
use std::collections::HashMap;

const PAGE_BYTES: usize = 1 << 20;

/// At most `most` of the jobs that the request selects. `explain` adds what is known of Maui to those that wait under it.
pub fn page(
    queue: &Queue,
    view: &View,
    request: &Request,
    most: u32,
    explain: impl Fn(&mut Job, u64),
) -> Vec<Job> {
    let usable = LazyCell::new(|| Room::usable(view));
    let whole = LazyCell::new(|| Room::whole(view));
    let next = LazyCell::new(|| scheduler::plan(queue, view, request.time, usize::MAX).next);
    let estimates = LazyCell::new(|| scheduler::estimates(queue, view, request.time));
    // An array waits for what its first queued subjob waits for.
    let waiting = |job: &Job| match job.array {
        Some(_) => queue.next_queued(job.number).filter(|subjob| job.subjobs().contains(&subjob.number)),
        None => queue.job(job.number).filter(|job| job.state() == State::Queued),
    };
    let estimate = |job: &Job| {
        waiting(job).filter(|_| request.with_details).and_then(|job| estimates.get(&job.number).copied())
    };
    // For each request: whether it fits on the usable nodes, and why Maui cannot schedule it.
    let mut requests = HashMap::new();
    let complete = |job: &Job| {
        let mut listed = Job { estimated_start: estimate(job), ..job.clone() };
        let Some(job) = waiting(job) else { return listed };
        let (fits, unsupported) = requests.entry(job.placement_key()).or_insert_with(|| {
            (
                usable.allocate(job).is_some(),
                queue.is_external().then(|| tasks::check(job, &whole).err()).flatten(),
            )
        });
        listed.set_reason(queue.obstacle(job, request.time, &Default::default()).unwrap_or_else(
            || match job {
                _ if !*fits => WaitReason::Nodes,
                _ if queue.is_external() => WaitReason::Scheduler,
                _ if next.is_some_and(|next| next < job.number) => WaitReason::Order,
                _ => WaitReason::Resources,
            },
        ));
        match unsupported {
            Some(why) => listed.message = format!("it will not start until qalter changes it, because {why}"),
            None if queue.is_external() => explain(&mut listed, job.number),
            None => {}
        }
        listed
    };
    let is_wanted = |job: &&Job| {
        request.uid.is_none_or(|uid| uid == job.uid)
            && !(request.without_ended && job.state().is_final())
            && !(request.without_subjobs && job.subjob.is_some())
    };
    let mut bytes = 0;
    let fits = |job: &Job| {
        bytes += job.encoded_len();
        bytes <= PAGE_BYTES
    };
    queue
        .jobs_from(request.job)
        .filter(is_wanted)
        .take(most as usize)
        .map(complete)
        .take_while(fits)
        .collect()
}
