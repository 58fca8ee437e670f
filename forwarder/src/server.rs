//! The owner's side: admits requests, runs each once on a thread, and takes trees over.

mod attributes;
mod clients;
mod coherence;
mod credentials;
mod devices;
mod files;
mod inodes;
mod lent;
mod locks;
mod mappings;
mod names;
mod orphans;
mod shared_offset;
mod syncs;
mod tree;

pub use inodes::reopen;
pub use lent::LentTree;
pub use shared_offset::SharedOffset;

use crate::peers::Peers;
use crate::wire::{FileState, Invalidation, Outcome, Purpose, Reply, Request, RunId, TreeId};
use base::NodeId;
use bytes::Bytes;
use clients::Clients;
use fabric::Priority;
use fuse::{Errno, Operation};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::process::Pid;
use service::task::spawn_blocking;
use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tree::{Job, Tree, TreeKind};

/// The requests that may wait for devices at once. Each has a thread.
const DEVICE_WAITS_MAX: usize = 512;
/// A request that takes longer is answered with [`Outcome::Pending`], to free its slot on the fabric.
const HOLD_TIME: Duration = Duration::from_secs(2);
/// The host's programs release their locks without notice.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A signal that arrives just before the system call interrupts nothing, so it is repeated.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(2);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A numbered request, from its arrival to its acknowledgement.
#[derive(Default)]
struct Execution {
    reply: watch::Sender<Option<Reply>>,
    thread: Mutex<Option<Pid>>,
}

impl Execution {
    async fn interrupt(self: Arc<Self>) {
        while self.reply.borrow().is_none() {
            sleep(INTERRUPT_INTERVAL).await;
            if let Some(thread) = *self.thread.lock() {
                crate::sys::interrupt(thread);
            }
        }
    }
}

pub struct Server {
    peers: Arc<Peers>,
    /// `None` for a tree whose requests fail.
    trees: Mutex<HashMap<TreeId, Option<Arc<Tree>>>>,
    /// Held while a tree is taken over or released: a restarted `ssid` repeats its order.
    changes: Mutex<HashMap<TreeId, Arc<tokio::sync::Mutex<()>>>>,
    clients: Mutex<Clients<Arc<Execution>>>,
    device_waits: Semaphore,
    mappings: mappings::Mappings,
}

impl Server {
    pub fn start(peers: Arc<Peers>) -> io::Result<Arc<Server>> {
        let dev = OwnedFd::from(std::fs::File::open("/dev")?);
        let devices = Arc::new(Tree::new(dev.try_clone()?, dev, TreeKind::Devices)?);
        let trees = Mutex::new([(TreeId::DEVICES, Some(devices))].into());
        let (changes, clients, mappings) = Default::default();
        let server = Arc::new(Server {
            peers,
            trees,
            changes,
            clients,
            mappings,
            device_waits: Semaphore::new(DEVICE_WAITS_MAX),
        });
        service::task::spawn(server.clone().sweep());
        Ok(server)
    }

    pub fn served(&self) -> Vec<u64> {
        self.trees
            .lock()
            .iter()
            .filter(|(_, tree)| tree.as_ref().is_some_and(|tree| tree.loan.is_none()))
            .map(|(id, _)| id.0)
            .collect()
    }

    fn change(&self, id: TreeId) -> impl Future<Output = impl Send + use<>> + use<> {
        self.changes.lock().entry(id).or_default().clone().lock_owned()
    }

    pub async fn serve(&self, id: TreeId, root: OwnedFd, mount: OwnedFd, can_move: bool) -> io::Result<()> {
        let _changing = self.change(id).await;
        if self.served().contains(&id.0) {
            return Ok(());
        }
        let (mut kind, mut files) = (TreeKind::Fixed, Vec::new());
        if can_move {
            let map = self.peers.map.borrow().clone();
            let epoch = map.route(id).ok_or(Errno::NOENT)?.epoch;
            let lists = map.view.nodes.iter().map(|node| self.open_files(node.node_id(), id, epoch));
            (kind, files) = (TreeKind::Movable, join_all(lists).await.concat());
        }
        let tree = spawn_blocking(move || Tree::new(root, mount, kind).inspect(|tree| tree.restore(files)))
            .await??;
        self.trees.lock().insert(id, Some(Arc::new(tree)));
        Ok(())
    }

    /// Waits until the node has listed its open files, or is known to have none.
    async fn open_files(&self, node: NodeId, tree: TreeId, epoch: u64) -> Vec<(RunId, FileState)> {
        let mut request =
            Request { purpose: Purpose::Recover.into(), tree: tree.0, epoch, ..Request::default() };
        while let Some(link) = self.peers.link(node, false).await {
            let mut files = Vec::new();
            request.file = 0;
            while let Ok(reply) = self.peers.deliver(&link, &mut request, &Bytes::new(), Priority::Lock).await
            {
                self.clients.lock().hear(link.run, node, true, Instant::now());
                let Some(last) = reply.files.last() else { return files };
                request.file = last.file;
                files.extend(reply.files.into_iter().map(|file| (link.run, file)));
            }
        }
        Vec::new()
    }

    pub async fn release(&self, id: TreeId) {
        let _changing = self.change(id).await;
        let Some(tree) = self.trees.lock().remove(&id).flatten() else { return };
        tree.unlocked.notify_waiters();
        while Arc::strong_count(&tree) > 1 {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
        let _ = spawn_blocking(move || drop(tree)).await;
    }

    pub fn fail(&self, id: TreeId) {
        self.trees.lock().entry(id).or_default();
    }

    pub async fn answer(self: &Arc<Self>, from: NodeId, request: Request, message: Bytes) -> Reply {
        let Some(operation) = Operation::decode(&message) else { return Reply::failed(Errno::PROTO) };
        let job = Arc::new(Job { request, operation, message });
        let is_member = self.peers.map.borrow().live(from).is_some();
        let execution = {
            let mut clients = self.clients.lock();
            let Some(client) = clients.hear(job.client(), from, is_member, Instant::now()) else {
                return Reply::of(Outcome::NotServed);
            };
            let start = || {
                let (server, job, execution) = (self.clone(), job.clone(), Arc::<Execution>::default());
                let own = execution.clone();
                service::task::spawn(async move {
                    own.reply.send_replace(Some(server.execute(job, Some(own.clone())).await))
                });
                execution
            };
            client.execution(job.request.number, &job.request.acknowledged, start)
        };
        let Some(execution) = execution else { return self.execute(job, None).await };
        if job.request.is_interrupted {
            service::task::spawn(timeout(HOLD_TIME, execution.clone().interrupt()));
        }
        let _ = timeout(HOLD_TIME, execution.reply.subscribe().wait_for(Option::is_some)).await;
        execution.reply.borrow().clone().unwrap_or(Reply::of(Outcome::Pending))
    }

    async fn execute(&self, job: Arc<Job>, execution: Option<Arc<Execution>>) -> Reply {
        let tree = match self.trees.lock().get(&TreeId(job.request.tree)) {
            Some(Some(tree)) => tree.clone(),
            Some(None) => return Reply::failed(Errno::IO),
            None if job.request.is_lent => return Reply::failed(Errno::IO),
            None => return Reply::of(Outcome::NotServed),
        };
        if let Some(result) = tree.execute_cached(&job) {
            return result.unwrap_or_else(Reply::failed);
        }
        let _turns = match self.check_mappings(&tree, &job).await {
            ControlFlow::Continue(turns) => turns,
            ControlFlow::Break(reply) => return reply,
        };
        let _changing = execution.is_some().then(|| tree.begin_change(job.client()));
        let may_wait = tree.kind == TreeKind::Devices && devices::may_wait(&job.operation);
        let Ok(_permit) = may_wait.then(|| self.device_waits.try_acquire()).transpose() else {
            return Reply::failed(Errno::BUSY);
        };
        let run = || async {
            let admitted =
                async { if may_wait { None } else { tree.threads.clone().acquire_owned().await.ok() } };
            let Ok(thread) = timeout(HOLD_TIME, admitted).await else {
                return Ok((Reply::of(Outcome::NotServed), HashMap::new()));
            };
            let (tree, job, execution) = (tree.clone(), job.clone(), execution.clone().filter(|_| may_wait));
            let running = spawn_blocking(move || {
                let _thread = thread;
                let set_thread = |thread| execution.iter().for_each(|each| *each.thread.lock() = thread);
                set_thread(may_wait.then(rustix::thread::gettid));
                let result = tree.execute_tracked(&job);
                set_thread(None);
                result
            });
            running.await.unwrap_or(Err(Errno::IO))
        };
        let unlocked = tree.unlocked.notified();
        let mut result = run().await;
        if result == Err(Errno::AGAIN) && matches!(job.operation, Operation::SetLock { wait: true, .. }) {
            let _ = timeout(LOCK_POLL_INTERVAL, unlocked).await;
            result = run().await;
        }
        self.mappings.after(&tree, &job, result.as_ref().ok().map(|done| &done.0));
        result.map_or_else(Reply::failed, |(reply, outdated)| {
            let address =
                |(run, each)| Some(Invalidation { node: self.clients.lock().node_of(run)?.0, ..each });
            Reply { outdated: outdated.into_iter().filter_map(address).collect(), ..reply }
        })
    }

    /// Closes the files of clients that have ended, and inodes that are no longer in use.
    async fn sweep(self: Arc<Self>) {
        let mut map = self.peers.map.subscribe();
        loop {
            let _ = timeout(SWEEP_INTERVAL, map.changed()).await;
            service::task::spawn(self.clone().sweep_mappings());
            let trees: Vec<_> = self.trees.lock().values().flatten().cloned().collect();
            let users: HashSet<RunId> = trees.iter().flat_map(|tree| tree.clients()).collect();
            let mut clients = self.clients.lock();
            let is_down = |node| map.borrow().live(node).is_none();
            for (run, node, is_down) in
                clients.take_suspects(Instant::now(), is_down, |run| users.contains(&run))
            {
                service::task::spawn(self.clone().check_client(run, node, is_down));
            }
            let ended: Vec<_> = users.into_iter().filter(|run| !clients.contains(*run)).collect();
            for tree in trees {
                let ended = ended.clone();
                spawn_blocking(move || tree.sweep(&ended));
            }
        }
    }

    async fn check_client(self: Arc<Self>, run: RunId, node: NodeId, is_down: bool) {
        if is_down || self.peers.locate(node, false).await.is_some_and(|now| now.run != run.0) {
            let Some(executions) = self.clients.lock().remove(run) else { return };
            // Wakes the sweep.
            self.peers.map.send_modify(|_| ());
            join_all(executions.into_iter().map(Execution::interrupt)).await;
        }
    }
}
