//! The queue as a replicated service: what its leader does with a request.
//!
//! Replicas must apply the log alike. So extended operations are refused until the log holds an `Upgrade`, which the leader
//! proposes once all voters understand them. From then on no older node becomes a voter.

use super::router::stamp;
use crate::queue::Queue;
use crate::wire::{JobExit, JobMarks, NotUpgraded, Operation, Reply, Request, VERSION};
use crate::{listing, mark};
use fabric::ServiceId;
use futures_util::future::join_all;
use service::group::{NotLeader, RequestId};
use service::{Leader, Replicated, numbers};

impl Replicated for Queue {
    const NAME: &'static str = crate::DIRECTORY;
    const NUMBER: ServiceId = numbers::QUEUE;
    const VERSION: u32 = VERSION;
    const IS_FLAT: bool = true;
    type Request = Request;
    type Reply = Reply;

    async fn execute(leader: &Leader<Queue>, id: RequestId, request: Request) -> Result<Reply, NotLeader> {
        let operation =
            request.operation.as_ref().filter(|operation| !operation.is_for_node()).ok_or(NotLeader)?;
        if operation.is_read() {
            return read(leader, request).await;
        }
        if operation.is_extended()
            && let Err(refusal) = upgrade(leader).await?
        {
            return Ok(Reply::refusal(refusal));
        }
        leader.propose(id, &request).await
    }

    /// `ActiveOn` creates the group although it is a read: an executor must not mistake a missing queue for an empty
    /// one.
    fn creates_group(request: &Request) -> bool {
        request
            .operation
            .as_ref()
            .is_none_or(|operation| !operation.is_read() || matches!(operation, Operation::ActiveOn(_)))
    }

    fn required_version(request: &Request) -> u32 {
        request.operation.as_ref().is_some_and(Operation::is_extended).into()
    }

    fn voter_version(&self) -> u32 {
        self.version()
    }
}

/// Proposes a request that the leader itself has made.
pub async fn propose(leader: &Leader<Queue>, request: Request) -> Result<Reply, NotLeader> {
    leader.propose(RequestId::random(), &stamp(request)).await
}

/// Enables the extended operations if the group's voters and all live nodes understand them.
pub async fn upgrade(leader: &Leader<Queue>) -> Result<Result<(), NotUpgraded>, NotLeader> {
    if leader.read(Queue::version).await? >= VERSION {
        return Ok(Ok(()));
    }
    let (_guard, mut nodes) = leader.lock_voters().await;
    nodes.extend(
        leader.context().view().nodes.iter().filter(|node| node.is_alive()).map(|node| node.node_id()),
    );
    let versions = join_all(nodes.iter().map(|node| leader.version_of(*node))).await;
    if let Some((node, _)) = nodes.iter().zip(versions).find(|(_, version)| *version < Some(VERSION)) {
        return Ok(Err(NotUpgraded(format!("node {node}"))));
    }
    propose(leader, Request::new(0, Operation::Upgrade(VERSION))).await.map(|_| Ok(()))
}

async fn read(leader: &Leader<Queue>, request: Request) -> Result<Reply, NotLeader> {
    let (view, group, number, version) =
        (leader.context().view(), leader.group_id(), request.job, request.version);
    let read = move |queue: &Queue| {
        let mut reply = Reply::default();
        match request.operation {
            Some(Operation::List(most)) => reply.jobs = listing::page(queue, &view, &request, most),
            Some(Operation::ActiveOn(node)) => {
                reply.jobs = queue
                    .active()
                    .filter(|job| job.slots.iter().any(|slot| slot.node == node))
                    .cloned()
                    .collect();
            }
            Some(Operation::Fetch(())) => {
                reply.submission = queue.submission(number);
                reply.settings = Some(queue.settings().clone());
                reply.marks = vec![mark::of(group, number)];
            }
            Some(Operation::Settings(())) => reply.settings = Some(queue.settings().clone()),
            Some(Operation::Usage(())) => reply.usage = queue.usage(),
            Some(Operation::Ended(JobMarks { marks })) => {
                let has_ended = |mark: &u64| {
                    let mut numbers = mark::jobs(group, *mark, queue.last_number()).peekable();
                    numbers.peek().is_some() && numbers.all(|number| queue.has_ended(number))
                };
                reply.marks = marks.into_iter().filter(has_ended).collect();
            }
            _ => {}
        }
        reply
    };
    let reply = leader.read(read).await?;
    // A node that was down during the upgrade would run the script without its options.
    if version == 0 && reply.submission.as_ref().is_some_and(|submission| submission.is_extended()) {
        let finish = JobExit {
            exit_code: None,
            message: "its first node runs an older release; upgrade that node".into(),
        };
        return propose(leader, Request::new(number, Operation::Finish(finish))).await;
    }
    Ok(reply)
}
