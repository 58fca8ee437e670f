//! This node's member of the queue's Raft group, and the creation of that group.
//!
//! The membership master creates the group if no node that replies, a majority of the voters among them, knows of one. It
//! accepts no request before a majority of the voters are members. A group has a random id and a node joins only one, so
//! of two groups that a crash may leave, at most one ever serves.

use super::router::Router;
use super::{Config, leader};
use crate::queue::Queue;
use crate::wire::{Operation, Reply, Request};
use base::NodeId;
use futures_util::future::join_all;
use prost::Message;
use replog::{DiskId, Exchange, Handle, Member, Origin, Voters};
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime;
use tokio::sync::{Notify, OnceCell};

pub struct Replica {
    node: NodeId,
    store: PathBuf,
    exchange: Arc<Exchange>,
    runtime: runtime::Handle,
    log: OnceCell<Handle<Queue>>,
    pub router: Arc<Router>,
    /// The queue has changed.
    pub changed: Notify,
}

impl Replica {
    /// Takes part in the group if this node has a store.
    pub fn open(config: &Config, router: Arc<Router>) -> Arc<Replica> {
        let replica = Arc::new(Replica {
            node: config.node,
            store: config.store.clone(),
            exchange: Exchange::new(config.endpoint.clone()),
            runtime: runtime::Handle::current(),
            log: OnceCell::new(),
            router,
            changed: Notify::new(),
        });
        if replica.has_store() {
            let replica = replica.clone();
            tokio::spawn(async move { replica.start(0, false).await });
        }
        replica
    }

    fn has_store(&self) -> bool {
        self.store.join("identity").exists()
    }

    fn group(&self) -> io::Result<u64> {
        std::fs::read_to_string(self.store.join("group"))?.trim().parse().map_err(io::Error::other)
    }

    fn create_store(&self, group: u64, as_founder: bool) -> io::Result<()> {
        // It holds users' scripts and environments.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.store)?;
        let mut file = File::create(self.store.join("group"))?;
        writeln!(file, "{group}")?;
        file.sync_all()?;
        replog::create(&self.store, self.node, |me| as_founder.then(|| Voters::of([me])))
            .map_err(io::Error::other)?;
        File::open(self.store.join(".."))?.sync_all()
    }

    async fn join(self: &Arc<Self>, group: u64) -> Reply {
        let reply = self.start(group, false).await;
        if self.group().is_ok_and(|own| own != group) {
            tracing::warn!(
                "{} belongs to another batch queue than the one that asks this node to join",
                self.store.display()
            );
            return Reply::refusal("member of another group");
        }
        reply
    }

    /// Opens the store, creating one for `group` if there is none, and replies with its identity.
    async fn start(self: &Arc<Self>, group: u64, as_founder: bool) -> Reply {
        let this = self.clone();
        let open = move || -> io::Result<Handle<Queue>> {
            if !this.has_store() {
                this.create_store(group, as_founder)?;
            }
            let start = replog::Start {
                log: this.group()?,
                node: this.node,
                dir: this.store.clone(),
                tune: |_| (),
                on_thread_start: || (),
            };
            let log =
                replog::start(start, this.exchange.clone(), Queue::default()).map_err(io::Error::other)?;
            this.runtime.spawn(leader::run(this.clone(), log.clone()));
            Ok(log)
        };
        // On a task of its own, so that a caller's timeout cannot drop a log that has started.
        let this = self.clone();
        let opening = self.runtime.spawn(async move {
            let opened = this
                .log
                .get_or_try_init(|| async {
                    tokio::task::spawn_blocking(open).await.expect("opening does not panic")
                })
                .await;
            match opened {
                Ok(log) => Reply { disk: log.member().disk.0.to_le_bytes().into(), ..Reply::default() },
                Err(error) => {
                    tracing::error!("cannot open the batch queue: {error}");
                    Reply::refusal(error)
                }
            }
        });
        opening.await.unwrap_or_else(Reply::refusal)
    }

    async fn found(self: &Arc<Self>, group: u64) -> Reply {
        let (view, probe) = (self.router.view(), Request::new(0, Operation::Probe(())));
        let replies =
            join_all(view.nodes.iter().map(|node| self.router.to_node(node.node_id(), &probe))).await;
        let voters = view
            .nodes
            .iter()
            .zip(&replies)
            .filter(|(node, reply)| reply.is_some() && view.voters.contains(&node.id));
        let exists = replies.iter().flatten().any(|reply| reply.knows_queue());
        if view.master != self.node.0 || exists || voters.count() <= view.voters.len() / 2 {
            return Reply::default();
        }
        self.start(group, true).await
    }

    /// True if most of the cluster's voters are voters of the group.
    fn is_replicated(&self, log: &Handle<Queue>) -> bool {
        let (view, group) = (self.router.view(), log.voters().borrow().clone());
        group.voters.iter().filter(|member| view.voters.contains(&member.node.0)).count()
            > view.voters.len() / 2
    }

    /// As leader: makes the cluster's voters the group's.
    pub async fn follow_voters(&self, log: &Handle<Queue>) {
        let Ok(group) = self.group() else { return };
        let (view, present) = (self.router.view(), log.voters().borrow().voters.clone());
        let member = async |node: NodeId| {
            let known = present.iter().find(|member| member.node == node).copied();
            let reply = self.router.to_node(node, &Request::new(group, Operation::Join(()))).await;
            reply
                .and_then(|reply| reply.disk.try_into().ok())
                .map(|disk| Member { node, disk: DiskId(u128::from_le_bytes(disk)) })
                .or(known)
        };
        let wanted: BTreeSet<Member> = join_all(view.voters.iter().map(|node| member(NodeId(*node))))
            .await
            .into_iter()
            .flatten()
            .collect();
        if wanted != present
            && wanted.len() > view.voters.len() / 2
            && let Err(error) = log.change_voters(wanted, BTreeSet::new()).await
        {
            tracing::warn!("cannot change the voters of the batch queue: {error}");
        }
    }

    pub async fn serve(self: &Arc<Self>, request: Request) -> Reply {
        let reply = match request.operation {
            Some(Operation::Join(())) => Some(self.join(request.job).await),
            Some(Operation::Found(())) => Some(self.found(request.job).await),
            Some(Operation::Probe(())) | None => None,
            Some(_) => self.execute(request).await,
        };
        reply.unwrap_or_else(|| Reply { knows_queue: Some(self.has_store()), ..Reply::default() })
    }

    /// `None` unless this node leads.
    pub async fn execute(&self, request: Request) -> Option<Reply> {
        let log = self.log.get().filter(|log| self.is_replicated(log))?;
        if request.operation.as_ref()?.is_read() {
            return log.read(move |queue| queue.read(&request)).await.ok();
        }
        let origin = Origin { session: request.session, slot: 0, sequence: 1 };
        let outcome = log.propose(Some(origin), request.encode_to_vec().into()).await.ok()?;
        self.changed.notify_one();
        Reply::decode(outcome.bytes).ok()
    }
}
