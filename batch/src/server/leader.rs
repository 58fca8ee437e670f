//! What the queue's leader does by itself: it starts jobs, fails or requeues those whose node is lost, and wakes the executors and
//! sweepers.

use super::full_disks::FullNodes;
use super::replica;
use super::router::{Router, stamp};
use crate::fifo;
use crate::job::{Job, State};
use crate::queue::Queue;
use crate::wire::{JobExit, Operation, Request};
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
/// The shortest time between two requests to sweep.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of changes that are proposed at once.
const REQUESTS_MAX: usize = 64;

/// Runs for as long as this node leads.
pub async fn run(leader: Leader<Queue>, router: Arc<Router>) {
    let ended = Notify::new();
    let upgrade = async {
        while !matches!(replica::upgrade(&leader).await, Ok(Ok(()))) {
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::join!(upgrade, schedule(&leader, &router, &ended), request_sweeps(&router, &ended));
}

fn fail_if_lost(job: &Job, view: &View) -> Option<Request> {
    let first = job.slots.first()?.node;
    // Our membership view may be older than that of the node that started the job, so an older incarnation in it is not a loss.
    let is_lost = view.node(NodeId(first)).is_none_or(|node| {
        node.incarnation > job.incarnation || node.incarnation == job.incarnation && !node.is_alive()
    });
    if job.checkpoint_ms.is_some() && job.state() != State::Cancelling {
        return is_lost.then(|| Request::new(job.number, Operation::Requeue(job.incarnation)));
    }
    let finish =
        JobExit { exit_code: None, message: format!("node {first}, which ran the script, went down") };
    is_lost.then(|| Request::new(job.number, Operation::Finish(finish)))
}

fn notify(router: &Arc<Router>, node: NodeId, operation: Operation) {
    let router = router.clone();
    tokio::spawn(async move { router.to_node(node, &Request::new(0, operation)).await });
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

/// The state and the nodes of an active job, as last announced to the executors.
type ActiveJobState = (State, Vec<NodeId>);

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
            let mut requests: Vec<Request> =
                queue.active().filter_map(|job| fail_if_lost(job, &view)).collect();
            requests.extend(fifo::plan(queue, &view, crate::now(), REQUESTS_MAX).starts);
            requests.truncate(REQUESTS_MAX);
            let nodes = |job: &Job| job.slots.iter().map(|slot| NodeId(slot.node)).collect();
            let active: BTreeMap<u64, ActiveJobState> =
                queue.active().map(|job| (job.number, (job.state(), nodes(job)))).collect();
            // Protocol version 0 cannot be asked for room.
            let tmpdir = (queue.version() > 0).then(|| queue.settings().tmpdir_root().to_owned());
            (requests, active, tmpdir)
        };
        let Ok((requests, active, tmpdir)) = leader.read(plan).await else {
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
        for node in changed.flat_map(|(_, (_, nodes))| nodes).collect::<BTreeSet<_>>() {
            notify(router, *node, Operation::Wake(()));
        }
        announced = Some(active);
        if let Some(tmpdir) = &tmpdir
            && full.ask(router, starting_nodes(&requests), tmpdir).await
        {
            must_replan = true;
            continue;
        }
        join_all(
            requests.into_iter().map(|request| Queue::execute(leader, RequestId::random(), stamp(request))),
        )
        .await;
    }
}
