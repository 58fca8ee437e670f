//! What the queue's leader does by itself: it starts jobs, fails those whose node is lost, and wakes the executors.

use super::replica::Replica;
use super::router::stamp;
use crate::fifo;
use crate::job::{Job, State};
use crate::queue::Queue;
use crate::wire::{Finish, Operation, Request};
use base::NodeId;
use membership::View;
use replog::Handle;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the leader repeats what may have been lost.
const INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(replica: Arc<Replica>, log: Handle<Queue>) {
    tokio::select! {
        () = maintain_group(&replica, &log) => {}
        () = schedule(&replica, &log) => {}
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

async fn schedule(replica: &Replica, log: &Handle<Queue>) {
    let (mut announced, mut since) = (BTreeMap::<u64, State>::new(), Instant::now());
    loop {
        replica.changed.notified().await;
        let view = replica.router.view();
        let plan = move |queue: &Queue| {
            let requests: Vec<Request> = queue
                .active()
                .filter_map(|job| fail_if_lost(job, &view))
                .chain(fifo::starts(queue, &view))
                .collect();
            (requests, queue.active().cloned().collect::<Vec<Job>>())
        };
        let Ok((requests, active)) = log.read(plan).await else { continue };
        if since.elapsed() >= INTERVAL {
            (announced, since) = (BTreeMap::new(), Instant::now());
        }
        let changed =
            active.iter().filter(|job| announced.insert(job.number, job.state()) != Some(job.state()));
        for node in changed.flat_map(|job| &job.slots).map(|slot| NodeId(slot.node)).collect::<BTreeSet<_>>()
        {
            let router = replica.router.clone();
            tokio::spawn(async move { router.to_node(node, &Request::new(0, Operation::Wake(()))).await });
        }
        for request in requests {
            if replica.execute(stamp(request)).await.is_none() {
                break;
            }
        }
    }
}
