//! This node's member of the queue's Raft group, and the creation of that group.
//!
//! The membership master creates the group if no node that replies, a majority of the voters among them, knows of one. It
//! accepts no request before a majority of the voters are members. A group has a random id and a node joins only one, so
//! of two groups that a crash may leave, at most one ever serves.
//!
//! Replicas must apply the log alike. So extended operations are refused until the log holds an `Upgrade`, which the leader
//! proposes once all voters understand them. From then on no older node becomes a voter.

use super::router::{Router, stamp};
use super::{Config, leader};
use crate::queue::Queue;
use crate::wire::{Finish, Marks, NotUpgraded, Operation, Reply, Request, VERSION};
use crate::{listing, mark};
use base::NodeId;
use futures_util::future::join_all;
use prost::Message;
use replog::{ClientRequestId, DiskId, Handle, Member, Transport, Voters};
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::runtime;
use tokio::sync::{Mutex, Notify, OnceCell};

pub struct Replica {
    node: NodeId,
    store: PathBuf,
    exchange: Arc<Transport>,
    runtime: runtime::Handle,
    log: OnceCell<Handle<Queue>>,
    /// The group's id, once the store is open.
    group: OnceLock<u64>,
    /// Held while the voters or the version change.
    reconfiguring: Mutex<()>,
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
            exchange: Transport::new(config.endpoint.clone()),
            runtime: runtime::Handle::current(),
            log: OnceCell::new(),
            group: OnceLock::new(),
            reconfiguring: Mutex::default(),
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
            let group = this.group()?;
            let start = replog::StartOptions {
                log: *this.group.get_or_init(|| group),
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
        let _guard = self.reconfiguring.lock().await;
        let (Ok(group), Ok(version)) = (self.group(), log.read(Queue::version).await) else { return };
        let (view, present) = (self.router.view(), log.voters().borrow().voters.clone());
        let member = async |node: NodeId| {
            let known = present.iter().find(|member| member.node == node).copied();
            if known.is_none() && self.version_of(node).await? < version {
                tracing::warn!(
                    "node {node} must be upgraded before it can hold a replica of the batch queue"
                );
                return None;
            }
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

    async fn version_of(&self, node: NodeId) -> Option<u32> {
        Some(self.router.to_node(node, &Request::new(0, Operation::Probe(()))).await?.version)
    }

    /// As leader: enables the extended operations if the group's voters and all live nodes understand them. `None` unless
    /// this node leads.
    pub async fn upgrade(&self, log: &Handle<Queue>) -> Option<Result<(), NotUpgraded>> {
        if log.read(Queue::version).await.ok()? >= VERSION {
            return Some(Ok(()));
        }
        let _guard = self.reconfiguring.lock().await;
        let mut nodes: BTreeSet<NodeId> =
            log.voters().borrow().voters.iter().map(|member| member.node).collect();
        nodes.extend(
            self.router.view().nodes.iter().filter(|node| node.is_alive()).map(|node| node.node_id()),
        );
        let versions = join_all(nodes.iter().map(|node| self.version_of(*node))).await;
        if let Some((node, _)) = nodes.iter().zip(versions).find(|(_, version)| *version < Some(VERSION)) {
            return Some(Err(NotUpgraded(format!("node {node}"))));
        }
        self.propose(log, stamp(Request::new(0, Operation::Upgrade(VERSION)))).await.map(|_| Ok(()))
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
        let operation = request.operation.as_ref()?;
        if operation.is_read() {
            return self.read(log, request).await;
        }
        if operation.is_extended()
            && let Err(refusal) = self.upgrade(log).await?
        {
            return Some(Reply::refusal(refusal));
        }
        self.propose(log, request).await
    }

    async fn read(&self, log: &Handle<Queue>, request: Request) -> Option<Reply> {
        let (view, number, version) = (self.router.view(), request.job, request.version);
        let group = *self.group.get()?;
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
                Some(Operation::Ended(Marks { marks })) => {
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
        let reply = log.read(read).await.ok()?;
        // A node that was down during the upgrade would run the script without its options.
        if version == 0 && reply.submission.as_ref().is_some_and(|submission| submission.is_extended()) {
            let finish = Finish {
                exit_code: None,
                message: "its first node runs an older release; upgrade that node".into(),
            };
            return self.propose(log, stamp(Request::new(number, Operation::Finish(finish)))).await;
        }
        Some(reply)
    }

    async fn propose(&self, log: &Handle<Queue>, request: Request) -> Option<Reply> {
        let origin = ClientRequestId { session: request.session, slot: 0, sequence: 1 };
        let outcome = log.propose(Some(origin), request.encode_to_vec().into()).await.ok()?;
        self.changed.notify_one();
        Reply::decode(outcome.bytes).ok()
    }
}
