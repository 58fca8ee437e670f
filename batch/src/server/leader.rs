//! What the queue's leader does by itself: it starts jobs, fails or requeues those whose node is lost, and wakes the executors and
//! sweepers.

use super::full_disks::FullNodes;
use super::maui_status::{MAUI, MauiStatus};
use super::replica;
use super::router::{Router, is_lost, stamp};
use crate::accounting::{EndCause, ResourcesUsed};
use crate::job::{Job, NodeAllocation, State};
use crate::queue::Queue;
use crate::wire::{BASIC_VERSION, JobExit, JobMarks, Operation, Request, Rerun, RunId};
use crate::{mark, scheduler};
use base::NodeId;
use futures_util::future::join_all;
use membership::View;
use service::group::RequestId;
use service::{Leader, Replicated};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often the leader schedules, and resends notifications that may have been lost.
const INTERVAL: Duration = Duration::from_secs(2);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest time between two requests to sweep.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// A node that is slow to release a job delays a pass of the scheduler by this long.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of changes that are proposed at once.
const REQUESTS_MAX: usize = 64;

/// Runs for as long as this node leads.
pub async fn run(leader: Leader<Queue>, router: Arc<Router>) {
    *MAUI.lock() = MauiStatus::new(crate::now());
    let ended = Notify::new();
    let is_upgraded = async || loop {
        match replica::upgrade(&leader, BASIC_VERSION).await {
            Ok(upgraded) => break upgraded.is_ok(),
            // A new queue decides nothing until it has its replicas.
            Err(_) => tokio::time::sleep(REPLICA_POLL_INTERVAL).await,
        }
    };
    // The first attempt comes before any start, so that the first job of a new queue is contained and accounted too.
    let mut is_done = is_upgraded().await;
    let upgrade = async {
        while !is_done {
            tokio::time::sleep(INTERVAL).await;
            is_done = is_upgraded().await;
        }
    };
    tokio::join!(upgrade, schedule(&leader, &router, &ended), request_sweeps(&router, &ended));
}

/// What must happen to an active job because it has lost a node, in a queue of this protocol version.
fn handle_loss(job: &Job, view: &View, version: u32) -> Option<Operation> {
    let (first, others) = job.slots.split_first()?;
    let (cause, run, is_cancelled) =
        (EndCause::NodeLost.into(), Some(job.runs), job.state() == State::Cancelling);
    if !is_lost(view, first.node, job.incarnation) {
        let lost = others.iter().find(|slot| job.rerunnable && is_lost(view, slot.node, slot.incarnation));
        let reason = format!("node {} went down", lost.filter(|_| !is_cancelled)?.node);
        return Some(Operation::Rerun(Rerun { reason, cause, run, ..Rerun::default() }));
    }
    let requeues = (job.checkpoint_ms.is_some() || job.rerunnable) && !is_cancelled;
    if requeues && version < 2 {
        return Some(Operation::Requeue(job.incarnation));
    }
    let message = format!("node {}, which ran the script, went down", first.node);
    Some(Operation::Finish(JobExit { exit_code: None, message, run, cause, requeues, ..JobExit::default() }))
}

/// Releases a job's shares of the nodes that it still has, and returns what it has used. `None` while one is not done.
async fn release(router: &Router, job: &Job) -> Option<ResourcesUsed> {
    let (view, request) = (router.view(), Request::new(job.number, Operation::Release(RunId::of(job))));
    let share = async |slot: &NodeAllocation| {
        if slot.node == job.slots[0].node || is_lost(&view, slot.node, slot.incarnation) {
            return Some(None);
        }
        let reply = tokio::time::timeout(RELEASE_TIMEOUT, router.to_node(NodeId(slot.node), &request)).await;
        reply.ok()?.filter(|reply| !reply.is_pending).map(|reply| reply.used.get(&job.number).copied())
    };
    let shares: Option<Vec<_>> = join_all(job.slots.iter().map(share)).await.into_iter().collect();
    shares.map(ResourcesUsed::sum)
}

/// Does for the jobs whose first node is lost what that node would have done: it releases their other nodes, and kills
/// what a run has left before the next one starts. `requests` begin with one for each job. The end of a job that still
/// occupies a node is taken out, and comes again in a later pass.
async fn conclude_lost(leader: &Leader<Queue>, router: &Router, jobs: Vec<Job>, requests: &mut Vec<Request>) {
    let conclude = async |job: &Job, mut request: Request| {
        let mut leftovers = None;
        if let Some(Operation::Finish(exit)) = &mut request.operation {
            if job.runs > 0 {
                exit.used = Some(release(router, job).await?);
            }
            leftovers = (exit.requeues || job.requeues).then(|| mark::of(leader.group_id(), job.number));
        }
        Some((request, leftovers))
    };
    let steps: Vec<_> =
        jobs.iter().zip(requests.drain(..jobs.len())).map(|(job, own)| conclude(job, own)).collect();
    let (done, marks): (Vec<Request>, Vec<Option<u64>>) = join_all(steps).await.into_iter().flatten().unzip();
    requests.splice(..0, done);
    let marks: Vec<u64> = marks.into_iter().flatten().collect();
    if !marks.is_empty() {
        router.to_live_nodes(&Request::new(0, Operation::Kill(JobMarks { marks }))).await;
    }
}

fn notify(router: &Arc<Router>, node: NodeId, operation: Operation) {
    let router = router.clone();
    service::task::spawn(async move { router.to_node(node, &Request::new(0, operation)).await });
}

/// Has all nodes sweep after jobs have ended, and once more later for a process that was on its way to another node.
async fn request_sweeps(router: &Arc<Router>, ended: &Notify) {
    let mut is_repeat_due = false;
    loop {
        if is_repeat_due {
            is_repeat_due = tokio::time::timeout(INTERVAL, ended.notified()).await.is_ok();
        } else {
            ended.notified().await;
            is_repeat_due = true;
        }
        router.view().nodes.iter().for_each(|node| notify(router, node.node_id(), Operation::Sweep(())));
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

fn starting_nodes(requests: &[Request]) -> BTreeSet<NodeId> {
    let slots = requests.iter().flat_map(|request| match &request.operation {
        Some(Operation::Start(start)) => &start.slots[..],
        _ => &[],
    });
    slots.map(|slot| NodeId(slot.node)).collect()
}

/// The state, the run and the nodes of an active job, as last announced to the executors.
type ActiveJobState = (State, u32, Vec<NodeId>);

async fn schedule(leader: &Leader<Queue>, router: &Arc<Router>, ended: &Notify) {
    let (mut announced, mut since) = (None::<BTreeMap<u64, ActiveJobState>>, Instant::now());
    let (mut full, mut must_replan) = (FullNodes::default(), false);
    loop {
        if !std::mem::take(&mut must_replan) {
            // Start times pass, and lost requests are retried, without any change.
            let _ = tokio::time::timeout(INTERVAL, leader.changed()).await;
        }
        let view = full.exclude_from(router.view());
        let plan = move |queue: &Queue| {
            let loss = |job: &Job| {
                handle_loss(job, &view, queue.version())
                    .map(|operation| (job.clone(), Request::new(job.number, operation)))
            };
            let (lost, mut requests): (Vec<Job>, Vec<Request>) =
                queue.active().filter_map(loss).take(REQUESTS_MAX).unzip();
            requests.extend(scheduler::plan(queue, &view, crate::now(), REQUESTS_MAX - lost.len()).starts);
            let nodes = |job: &Job| job.slots.iter().map(|slot| NodeId(slot.node)).collect();
            let active: BTreeMap<u64, ActiveJobState> =
                queue.active().map(|job| (job.number, (job.state(), job.runs, nodes(job)))).collect();
            // Protocol version 0 cannot be asked for room.
            let tmpdir = (queue.version() > 0).then(|| queue.settings().tmpdir_root().to_owned());
            (lost, requests, active, tmpdir)
        };
        let Ok((lost, mut requests, active, tmpdir)) = leader.read(plan).await else {
            announced = None;
            continue;
        };
        // A new leader cannot know which jobs have just ended, so it requests a sweep in any case.
        if announced.as_ref().is_none_or(|before| before.keys().any(|number| !active.contains_key(number))) {
            ended.notify_one();
        }
        if since.elapsed() >= INTERVAL {
            (announced, since) = (None, Instant::now());
            if let Some(tmpdir) = &tmpdir {
                full.refresh(router, tmpdir).await;
            }
        }
        let changed = active
            .iter()
            .filter(|&(number, job)| announced.as_ref().and_then(|before| before.get(number)) != Some(job));
        for node in changed.flat_map(|(_, (_, _, nodes))| nodes).collect::<BTreeSet<_>>() {
            notify(router, *node, Operation::Wake(()));
        }
        announced = Some(active);
        if let Some(tmpdir) = &tmpdir
            && full.ask(router, starting_nodes(&requests), tmpdir).await
        {
            must_replan = true;
            continue;
        }
        conclude_lost(leader, router, lost, &mut requests).await;
        join_all(
            requests.into_iter().map(|request| Queue::execute(leader, RequestId::random(), stamp(request))),
        )
        .await;
    }
}
