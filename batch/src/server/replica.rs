//! The queue as a replicated service: what its leader does with a request.
//!
//! Replicas must apply the log alike. So newer operations are refused until the log holds an `Upgrade` to their version, which the leader
//! proposes once all voters understand them. From then on no older node becomes a voter.

use super::maui_status::{MAUI, MauiStatus};
use super::router::stamp;
use crate::allocation::{NeverRuns, Room};
use crate::job::Job;
use crate::queue::Queue;
use crate::wiki::tasks::{self, Unsupported};
use crate::wire::{BASIC_VERSION, JobExit, JobMarks, NotUpgraded, Operation, Reply, Request, VERSION};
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

    async fn execute(
        leader: &Leader<Queue>,
        id: RequestId,
        mut request: Request,
    ) -> Result<Reply, NotLeader> {
        let operation =
            request.operation.as_mut().filter(|operation| !operation.is_for_node()).ok_or(NotLeader)?;
        if let Some(news) = request.maui.take() {
            MAUI.lock().note(request.job, news, crate::now());
        }
        if *operation == Operation::SetExternal(true) && !leader.read(Queue::is_external).await? {
            *MAUI.lock() = MauiStatus::new(crate::now());
        }
        if operation.is_read() {
            return read(leader, request).await;
        }
        if operation.required_version() > 0
            && let Err(refusal) = upgrade(leader, operation.required_version()).await?
        {
            return Ok(Reply::refusal(refusal));
        }
        if let Some(submission) = operation.submission_mut()
            && let Err(refusal) = complete(leader, &mut submission.job).await?
        {
            return Ok(Reply::refusal(refusal));
        }
        if let Operation::Alter(wanted) = operation
            && let Err(refusal) = complete_altered(leader, request.job, wanted).await?
        {
            return Ok(Reply::refusal(refusal));
        }
        if let Err(refusal) = check_for_maui(leader, request.job, operation).await? {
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
        request.operation.as_ref().map_or(0, Operation::required_version)
    }

    fn voter_version(&self) -> u32 {
        self.version()
    }
}

/// Proposes a request that the leader itself has made.
pub async fn propose(leader: &Leader<Queue>, request: Request) -> Result<Reply, NotLeader> {
    leader.propose(RequestId::random(), &stamp(request)).await
}

/// Gives a new job the default memory, and sees to it that the queue keeps its account if it can.
async fn complete(leader: &Leader<Queue>, job: &mut Job) -> Result<Result<(), NeverRuns>, NotLeader> {
    let (version, default) =
        leader.read(|queue| (queue.version(), queue.settings().default_memory())).await?;
    if version < 2 && !job.account.is_empty() {
        // During an upgrade there is no accounting, and the job runs without an account.
        let _ = upgrade(leader, 2).await?;
    }
    let Some(per_core) = default.filter(|_| !job.exclusive && !job.states_all_memory()) else {
        return Ok(Ok(()));
    };
    job.chunk_memory.resize(job.chunks.len(), 0);
    for (bytes, chunk) in job.chunk_memory.iter_mut().zip(&job.chunks).filter(|(bytes, _)| **bytes == 0) {
        *bytes = per_core.saturating_mul(chunk.cores.into());
    }
    Ok(Room::check_size(&leader.context().view(), job))
}

/// Gives the default memory to job `number` if `wanted` changes its size, so that `qalter` cannot lift the limit.
async fn complete_altered(
    leader: &Leader<Queue>,
    number: u64,
    wanted: &mut Job,
) -> Result<Result<(), NeverRuns>, NotLeader> {
    let size = |job: &Job| (job.chunks.clone(), job.chunk_memory.clone(), job.exclusive);
    let present = leader.read(move |queue| queue.job(number).map(size)).await?;
    if present == Some(size(wanted)) { Ok(Ok(())) } else { complete(leader, wanted).await }
}

/// Refuses a new or changed request that Maui could never start, if Maui schedules the queue.
async fn check_for_maui(
    leader: &Leader<Queue>,
    number: u64,
    operation: &mut Operation,
) -> Result<Result<(), Unsupported>, NotLeader> {
    let job = match operation {
        Operation::Alter(wanted) => Some(&**wanted),
        other => other.submission_mut().map(|submission| &submission.job),
    };
    let Some(Err(refusal)) = job.map(|job| tasks::check(job, &Room::whole(&leader.context().view()))) else {
        return Ok(Ok(()));
    };
    let wanted = job.map(Job::placement_key);
    let applies =
        move |queue: &Queue| queue.is_external() && queue.job(number).map(Job::placement_key) != wanted;
    Ok(if leader.read(applies).await? { Err(refusal) } else { Ok(()) })
}

/// Raises the queue's version, if it is below `wanted`, to the highest that its voters and all live nodes understand.
/// It goes beyond [`BASIC_VERSION`] only as far as is wanted.
pub async fn upgrade(leader: &Leader<Queue>, wanted: u32) -> Result<Result<(), NotUpgraded>, NotLeader> {
    let present = leader.read(Queue::version).await?;
    if present >= wanted {
        return Ok(Ok(()));
    }
    let (_guard, mut nodes) = leader.lock_voters().await;
    nodes.extend(
        leader.context().view().nodes.iter().filter(|node| node.is_alive()).map(|node| node.node_id()),
    );
    let versions = join_all(nodes.iter().map(|node| leader.version_of(*node))).await;
    let Some((version, node)) = versions.into_iter().map(|version| version.unwrap_or(0)).zip(&nodes).min()
    else {
        return Err(NotLeader);
    };
    let version = version.min(wanted.max(BASIC_VERSION));
    if version > present {
        propose(leader, Request::new(0, Operation::Upgrade(version.min(VERSION)))).await?;
    }
    Ok(if version < wanted { Err(NotUpgraded(format!("node {node}"))) } else { Ok(()) })
}

async fn read(leader: &Leader<Queue>, request: Request) -> Result<Reply, NotLeader> {
    let (view, group, number, version) =
        (leader.context().view(), leader.group_id(), request.job, request.version);
    let read = move |queue: &Queue| {
        let mut reply = Reply::default();
        match request.operation {
            Some(Operation::List(most)) => {
                let maui = MAUI.lock();
                let silence = maui.silence(crate::now());
                let explain = |job: &mut Job, waiting| maui.explain(job, waiting, silence.as_deref());
                reply.jobs = listing::page(queue, &view, &request, most, explain);
            }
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
            Some(Operation::Records(query)) => {
                (reply.records, reply.next_query) =
                    queue.ledger().map(|all| all.records(query)).unwrap_or_default();
            }
            Some(Operation::Sums(query)) => {
                (reply.sums, reply.next_query) =
                    queue.ledger().map(|all| all.sums(query)).unwrap_or_default();
            }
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
    if reply.submission.as_ref().is_some_and(|submission| version < submission.required_version()) {
        let finish = JobExit {
            message: "its first node runs an older release; upgrade that node".into(),
            ..JobExit::default()
        };
        return propose(leader, Request::new(number, Operation::Finish(finish))).await;
    }
    Ok(reply)
}
