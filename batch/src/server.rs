//! The queue in `ssid`: checks who asks, and passes requests to the leader.

mod executor;
mod leader;
mod replica;
mod router;
mod spool;

use crate::fifo;
use crate::job::{SUBMISSION_BYTES_MAX, Submission};
use crate::script::{CHUNKS_MAX, NAME_BYTES_MAX};
use crate::wire::{Operation, Reply, Request};
use base::{FrameReader, NodeId, encode_frame};
use executor::Executor;
use fabric::{Endpoint, Peer, Service};
use launcher::registry::Registry;
use launcher::rpc::{self, is_administrator, next_request};
use membership::View;
use prost::Message;
use replica::Replica;
use router::Router;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};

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
}

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only root, or who started the node, may schedule jobs")]
    NotPermitted,
    #[error("this process has given up rights (ssi cap) that a batch job would have")]
    Confined,
    #[error("the request exceeds the queue's limits")]
    Malformed,
    #[error(
        "the job can never run: the cluster has {nodes} nodes with {cores} cores in all, at most {largest} on one"
    )]
    TooLarge { nodes: usize, cores: u32, largest: u32 },
    #[error("cannot identify the caller: {0}")]
    Credentials(#[from] std::io::Error),
}

/// One node's part of the queue. It has no threads and no files until the first job is submitted.
pub struct Server {
    router: Arc<Router>,
    replica: Arc<Replica>,
    wake_executor: Arc<Notify>,
}

impl Server {
    /// Starts it for the life of the daemon. Needs a tokio runtime.
    pub fn start(config: Config) -> Arc<Server> {
        let router = Arc::new(Router::new(config.endpoint.clone(), config.views.clone()));
        let replica = Replica::open(&config, router.clone());
        let server = Arc::new(Server { router: router.clone(), replica, wake_executor: Arc::default() });
        config.endpoint.serve(router::SERVICE, server.clone());
        tokio::spawn(Executor { config, router, wake: server.wake_executor.clone() }.run());
        server
    }

    /// Serves one connection of the admin socket.
    pub async fn serve(self: Arc<Self>, mut stream: UnixStream, mut reader: FrameReader, may_submit: bool) {
        while let Some(mut request) = next_request(&mut stream, &mut reader).await {
            let reply = match self.authorize(&mut request, &stream, may_submit) {
                Ok(()) => self.router.to_leader(request).await,
                Err(refusal) => Reply::refusal(refusal),
            };
            if stream.write_all(&encode_frame(&reply)).await.is_err() {
                return;
            }
        }
    }

    fn authorize(&self, request: &mut Request, stream: &UnixStream, may_submit: bool) -> Result<(), Refusal> {
        let peer = stream.peer_cred()?;
        request.uid = Some(peer.uid()).filter(|uid| !is_administrator(*uid));
        match &mut request.operation {
            Some(Operation::Submit(_)) if !may_submit => Err(Refusal::Confined),
            Some(Operation::Submit(submission)) => {
                self.check(submission)?;
                (submission.job.uid, submission.job.gid) = (peer.uid(), peer.gid());
                submission.payload.groups = pm::sys::socket::peer_groups(stream)?;
                Ok(())
            }
            Some(Operation::Cancel(reason)) if reason.len() > NAME_BYTES_MAX => Err(Refusal::Malformed),
            Some(Operation::List(_) | Operation::Cancel(_)) => Ok(()),
            Some(Operation::Start(_) | Operation::SetSuspended(_) | Operation::SetExternal(_))
                if request.uid.is_none() =>
            {
                Ok(())
            }
            _ => Err(Refusal::NotPermitted),
        }
    }

    fn check(&self, submission: &Submission) -> Result<(), Refusal> {
        let job = &submission.job;
        if submission.encoded_len() > SUBMISSION_BYTES_MAX
            || job.name.len() > NAME_BYTES_MAX
            || job.chunks.len() > CHUNKS_MAX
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
        };
        fifo::allocate(job, &mut view.nodes.iter().map(|node| (node.id, node.cpus)).collect())
            .map(drop)
            .ok_or(too_large)
    }
}

impl Service for Server {
    fn handle(self: Arc<Self>, from: Peer, message: fabric::Message) -> fabric::Reply {
        let is_member = self.router.view().node(from.node).is_some();
        let request = Request::decode(message.head).ok().filter(|_| is_member).unwrap_or_default();
        fabric::Reply::later(async move {
            rpc::pack(&match request.operation {
                Some(Operation::Wake(())) => {
                    self.wake_executor.notify_one();
                    Reply::default()
                }
                _ => self.replica.serve(request).await,
            })
        })
    }
}
