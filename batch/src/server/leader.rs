//! What the queue's leader does by itself: it starts jobs, fails those whose node is lost, and wakes the executors and
//! sweepers.

use super::replica::Replica;
use super::router::stamp;
use crate::fifo;
use crate::job::{Job, State};
use crate::queue::Queue;
use crate::wire::{Finish, Operation, Request};
use base::NodeId;
use futures_util::future::join_all;
use membership::View;
use replog::Handle;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often the leader repeats what may have been lost.
const INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two requests to sweep.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Changes that are proposed at once.
const REQUESTS_MAX: usize = 64;

pub async fn run(replica: Arc<Replica>, log: Handle<Queue>) {
    let ended = Notify::new();
    tokio::select! {
        () = maintain_group(&replica, &log) => {}
        () = schedule(&replica, &log, &ended) => {}
        () = request_sweeps(&replica, &ended) => {}
    }
    tracing::error!("this node's replica of the batch queue has stopped: {:?}", *log.ended().borrow());
}

async fn maintain_group(replica: &Replica, log: &Handle<Queue>) {
    let (mut views, mut leadership) = (replica.router.views.clone(), log.leadership());
    while log.ended().borrow().is_none() {
        // A read succeeds once a leader has committed in its term, which a change of voters needs too.
        if log.read(|_| ()).await.is_ok() {
            replica.follow_voters(log).await;
            replica.changed.notify_one();
            replica.upgrade(log).await;
        }
        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

fn fail_if_lost(job: &Job, view: &View) -> Option<Request> {
    let first = job.slots.first()?.node;
    // Our view may be older than that of the node that started the job.
    let is_lost = view.node(NodeId(first)).is_none_or(|node| {
        node.incarnation > job.incarnation || node.incarnation == job.incarnation && !node.is_alive()
    });
    let finish =
        Finish { exit_code: None, message: format!("node {first}, which ran the script, went down") };
    is_lost.then(|| Request::new(job.number, Operation::Finish(finish)))
}

fn notify(replica: &Replica, node: NodeId, operation: Operation) {
    let router = replica.router.clone();
    tokio::spawn(async move { router.to_node(node, &Request::new(0, operation)).await });
}

/// Has all nodes sweep after jobs have ended, and once more later for a process that was on its way to another node.
async fn request_sweeps(replica: &Replica, ended: &Notify) {
    let mut is_repeat_due = false;
    loop {
        if is_repeat_due {
            is_repeat_due = tokio::time::timeout(INTERVAL, ended.notified()).await.is_ok();
        } else {
            ended.notified().await;
            is_repeat_due = true;
        }
        replica
            .router
            .view()
            .nodes
            .iter()
            .for_each(|node| notify(replica, node.node_id(), Operation::Sweep(())));
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// An active job as the executors are told of it.
type Announcement = (State, Vec<NodeId>);

async fn schedule(replica: &Replica, log: &Handle<Queue>, ended: &Notify) {
    let (mut announced, mut since) = (None::<BTreeMap<u64, Announcement>>, Instant::now());
    loop {
        replica.changed.notified().await;
        let view = replica.router.view();
        let plan = move |queue: &Queue| {
            let mut requests: Vec<Request> =
                queue.active().filter_map(|job| fail_if_lost(job, &view)).collect();
            requests.extend(fifo::plan(queue, &view, crate::now(), REQUESTS_MAX).starts);
            requests.truncate(REQUESTS_MAX);
            let nodes = |job: &Job| job.slots.iter().map(|slot| NodeId(slot.node)).collect();
            let active: BTreeMap<u64, Announcement> =
                queue.active().map(|job| (job.number, (job.state(), nodes(job)))).collect();
            (requests, active)
        };
        let Ok((requests, active)) = log.read(plan).await else {
            announced = None;
            continue;
        };
        // A new leader cannot know what has just ended.
        if announced.as_ref().is_none_or(|before| before.keys().any(|number| !active.contains_key(number))) {
            ended.notify_one();
        }
        if since.elapsed() >= INTERVAL {
            (announced, since) = (None, Instant::now());
        }
        let changed = active
            .iter()
            .filter(|&(number, job)| announced.as_ref().and_then(|before| before.get(number)) != Some(job));
        for node in changed.flat_map(|(_, (_, nodes))| nodes).collect::<BTreeSet<_>>() {
            notify(replica, *node, Operation::Wake(()));
        }
        announced = Some(active);
        join_all(requests.into_iter().map(|request| replica.execute(stamp(request)))).await;
    }
}
