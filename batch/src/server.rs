//! The queue's server in `ssid`: checks the caller's permissions, and passes requests to the leader.

mod executor;
mod full_disks;
mod leader;
mod replica;
mod router;
mod spool;
mod sweeper;

pub use executor::announce_node_stop;
pub use spool::remove_spool;

use crate::job::{CHUNKS_MAX, DEPENDENCIES_MAX, NAME_BYTES_MAX};
use crate::job::{SUBMISSION_BYTES_MAX, Submission};
use crate::wire::{Operation, Reply, Request, VERSION};
use crate::{fifo, mark};
use executor::Executor;
use futures_util::FutureExt;
use launcher::registry::Registry;
use pm::rights::{Right, Rights};
use prost::Message;
use router::Router;
use service::local::{Access, Connection, is_administrator};
use service::{Context, Duplicate, Group};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use sweeper::LeftoverProcessSweeper;
use tokio::net::UnixStream;

/// The configuration of the batch queue's server on one node.
pub struct Config {
    /// The directory of the admin socket, which the node view sees too.
    pub run_dir: PathBuf,
    /// The registry of running jobs.
    pub registry: Arc<Registry>,
    /// The real procfs of the node view (the node's namespaces).
    pub procfs: Arc<OwnedFd>,
    /// The node's control groups.
    pub cgroups: pm::cgroup::CgroupTree,
}

/// Why a node refuses a request before it reaches the leader.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only root, or who started the node, may schedule jobs or change the queue's settings")]
    NotPermitted,
    #[error("this process has given up rights (ssi cap) that a batch job would have")]
    Confined,
    #[error("-W group_list: you are not a member of group {0} (`id` lists yours)")]
    NotInGroup(u32),
    #[error("the request exceeds the queue's limits")]
    Malformed,
    #[error(
        "the job can never run: the cluster has {nodes} nodes with {cores} cores in all, at most {largest} cores and {mib} MiB of memory on one"
    )]
    TooLarge { nodes: usize, cores: u32, largest: u32, mib: u64 },
    #[error("cannot identify the caller: {0}")]
    Credentials(#[from] std::io::Error),
}

/// One node's part of the queue. It has no threads and no files until the first job is submitted.
pub struct Server {
    router: Arc<Router>,
    executor: Arc<Executor>,
    sweeper: Arc<LeftoverProcessSweeper>,
    run_dir: PathBuf,
}

impl Server {
    /// Starts the server, which runs as long as the daemon. Needs a tokio runtime.
    pub fn start(context: &Context, config: Config) -> Result<(), Duplicate> {
        let group = Group::start(context)?;
        let router = Arc::new(Router(group.clone()));
        let sweeper = LeftoverProcessSweeper::start(config.procfs.clone(), router.clone());
        let run_dir = config.run_dir.clone();
        let executor = Executor::start(config, router.clone(), sweeper.clone());
        let server = Arc::new(Server { router: router.clone(), executor, sweeper, run_dir });
        let for_peers = server.clone();
        group.intercept(move |request: Request| match request.operation {
            Some(operation) if operation.is_for_node() => Ok(for_peers.clone().serve_peer(operation).boxed()),
            _ => Err(request),
        });
        group.while_leading(move |leader| leader::run(leader, router.clone()));
        context
            .local
            .register(crate::SERVICE, Access::Cluster, move |connection| server.clone().serve(connection))
    }

    async fn serve(self: Arc<Self>, mut connection: Connection) {
        let rights = Rights::of(connection.peer.pid().unwrap_or(0).cast_unsigned());
        let may_submit = rights.is_none_or(|rights| rights.include(Right::Migrate));
        while let Some(mut request) = connection.receive().await {
            let reply = match self.authorize(&mut request, &connection.stream, may_submit) {
                Ok(()) => self.router.to_leader(request).await,
                Err(refusal) => Reply::refusal(refusal),
            };
            if connection.send(&Reply { version: VERSION, ..reply }).await.is_err() {
                return;
            }
        }
    }

    async fn serve_peer(self: Arc<Self>, operation: Operation) -> Reply {
        match operation {
            Operation::Wake(()) => self.executor.wake(),
            Operation::Sweep(()) => self.sweeper.wake(),
            Operation::Kill(marks) => self.sweeper.kill(marks.marks).await,
            Operation::CheckRoom(tmpdir) => {
                return full_disks::check([self.run_dir.clone(), tmpdir.into()]).await;
            }
            Operation::Prepare(assignment) => {
                if let Err(error) = self.executor.prepare(*assignment).await {
                    return Reply::refusal(error);
                }
            }
            _ => {}
        }
        Reply::default()
    }

    fn authorize(&self, request: &mut Request, stream: &UnixStream, may_submit: bool) -> Result<(), Refusal> {
        let peer = stream.peer_cred()?;
        request.uid = Some(peer.uid()).filter(|uid| !is_administrator(*uid));
        match &mut request.operation {
            Some(Operation::Submit(_) | Operation::SubmitExtended(_)) if !may_submit => {
                Err(Refusal::Confined)
            }
            Some(Operation::Submit(submission) | Operation::SubmitExtended(submission)) => {
                self.check(submission)?;
                (submission.job.uid, submission.job.gid) = (peer.uid(), peer.gid());
                submission.payload.groups = pm::sys::socket::peer_groups(stream)?;
                if let Some(gid) = submission.payload.group.filter(|gid| *gid != peer.gid()) {
                    let is_member = submission.payload.groups.contains(&gid) && !mark::is_mark(gid.into());
                    if !is_member && (peer.uid() != 0 || gid == u32::MAX) {
                        return Err(Refusal::NotInGroup(gid));
                    }
                    submission.payload.groups.push(std::mem::replace(&mut submission.job.gid, gid));
                }
                Ok(())
            }
            Some(Operation::Cancel(reason)) if reason.len() > NAME_BYTES_MAX => Err(Refusal::Malformed),
            Some(Operation::Configure(setting)) if !setting.is_valid() => Err(Refusal::Malformed),
            Some(
                Operation::List(_) | Operation::Cancel(_) | Operation::Settings(()) | Operation::Usage(()),
            ) => Ok(()),
            Some(Operation::SetHeld(_)) => Ok(()),
            Some(
                Operation::Start(_)
                | Operation::SetSuspended(_)
                | Operation::SetExternal(_)
                | Operation::Configure(_),
            ) if request.uid.is_none() => Ok(()),
            _ => Err(Refusal::NotPermitted),
        }
    }

    fn check(&self, submission: &Submission) -> Result<(), Refusal> {
        let job = &submission.job;
        if submission.encoded_len() > SUBMISSION_BYTES_MAX
            || job.name.len() > NAME_BYTES_MAX
            || job.chunks.len() > CHUNKS_MAX
            || job.chunk_memory.len().max(job.chunk_threads.len()) > job.chunks.len()
            || job.dependencies.len() > DEPENDENCIES_MAX
            || job.array.as_ref().is_some_and(|array| !array.is_valid())
            || !(1..=launcher::RANKS_MAX).contains(&job.ranks())
        {
            return Err(Refusal::Malformed);
        }
        let view = self.router.view();
        let sizes = view.nodes.iter().map(|node| node.cpus);
        let too_large = Refusal::TooLarge {
            nodes: sizes.len(),
            cores: sizes.clone().sum(),
            largest: sizes.max().unwrap_or(0),
            mib: view.nodes.iter().map(|node| node.memory_bytes >> 20).max().unwrap_or(0),
        };
        fifo::allocate(job, &fifo::capacity(view.nodes.iter())).map(drop).ok_or(too_large)
    }
}
