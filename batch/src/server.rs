//! The queue in `ssid`: checks who asks, and passes requests to the leader.

mod executor;
mod leader;
mod replica;
mod router;
mod spool;
mod sweeper;

pub use spool::remove_spool;

use crate::job::{CHUNKS_MAX, DEPENDENCIES_MAX, NAME_BYTES_MAX};
use crate::job::{SUBMISSION_BYTES_MAX, Submission};
use crate::wire::{Operation, Reply, Request, VERSION};
use crate::{fifo, mark};
use base::{FrameReader, NodeId, encode_frame};
use executor::Executor;
use fabric::{Endpoint, Peer, Service};
use launcher::registry::Registry;
use launcher::rpc::{self, is_administrator, next_request};
use membership::View;
use prost::Message;
use replica::Replica;
use router::Router;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use sweeper::Sweeper;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::watch;

/// What a node's part of the queue needs.
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: u64,
    /// Where its replica is kept, if it gets one.
    pub store: PathBuf,
    /// The directory of the admin socket, which the node view sees too.
    pub run_dir: PathBuf,
    /// The daemon's endpoint.
    pub endpoint: Endpoint,
    /// The membership views.
    pub views: watch::Receiver<Arc<View>>,
    /// The running jobs.
    pub registry: Arc<Registry>,
    /// The node view's own procfs.
    pub procfs: Arc<OwnedFd>,
    /// The node's control groups.
    pub cgroups: pm::cgroup::CgroupTree,
}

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
    replica: Arc<Replica>,
    executor: Arc<Executor>,
    sweeper: Arc<Sweeper>,
}

impl Server {
    /// Starts it for the life of the daemon. Needs a tokio runtime.
    pub fn start(config: Config) -> Arc<Server> {
        let router = Arc::new(Router::new(config.endpoint.clone(), config.views.clone()));
        let replica = Replica::open(&config, router.clone());
        let endpoint = config.endpoint.clone();
        let sweeper = Sweeper::start(config.procfs.clone(), router.clone());
        let executor = Executor::start(config, router.clone(), sweeper.clone());
        let server = Arc::new(Server { router, replica, executor, sweeper });
        endpoint.serve(router::SERVICE, server.clone());
        server
    }

    /// Serves one connection of the admin socket.
    pub async fn serve(self: Arc<Self>, mut stream: UnixStream, mut reader: FrameReader, may_submit: bool) {
        while let Some(mut request) = next_request(&mut stream, &mut reader).await {
            let reply = match self.authorize(&mut request, &stream, may_submit) {
                Ok(()) => self.router.to_leader(request).await,
                Err(refusal) => Reply::refusal(refusal),
            };
            if stream.write_all(&encode_frame(&Reply { version: VERSION, ..reply })).await.is_err() {
                return;
            }
        }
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

impl Service for Server {
    fn handle(self: Arc<Self>, from: Peer, message: fabric::Message) -> fabric::Reply {
        let is_member = self.router.view().node(from.node).is_some();
        let request = Request::decode(message.head).ok().filter(|_| is_member).unwrap_or_default();
        fabric::Reply::later(async move {
            let reply = match request.operation {
                Some(Operation::Wake(())) => {
                    self.executor.wake();
                    Reply::default()
                }
                Some(Operation::Sweep(())) => {
                    self.sweeper.wake();
                    Reply::default()
                }
                Some(Operation::Kill(marks)) => {
                    self.sweeper.kill(marks.marks).await;
                    Reply::default()
                }
                Some(Operation::Prepare(assignment)) => self
                    .executor
                    .prepare(*assignment)
                    .await
                    .map_or_else(Reply::refusal, |()| Reply::default()),
                _ => self.replica.serve(request).await,
            };
            rpc::pack(&Reply { version: VERSION, ..reply })
        })
    }
}
