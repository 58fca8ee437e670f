//! The part in `ssid`: starts the node's forwarder on first use, gives it orders, and tells others where it listens.

use crate::cluster_dir::{self, FixedInode};
use crate::control::{self, ClusterMap, Inventory, Locate, Location, Order, Route, Routes, Task};
use crate::mount::Channel;
use crate::{NodeView, TreeId};
use base::{FrameReader, NodeId, encode_frame};
use service::local::{Access, next_frame};
use service::numbers::FORWARDERS;
use service::{Context, Duplicate};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// What the forwarder needs from its daemon.
pub struct Config {
    /// The node view.
    pub view: NodeView,
    /// The forwarder's log file.
    pub log: PathBuf,
}

/// Why an order failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed, or the forwarder has died.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The forwarder exits at its start.
    #[error("ssi-forward does not start; see {0}")]
    NotStarted(PathBuf),
    /// The forwarder's reason.
    #[error("{0}")]
    Refused(String),
}

/// A daemon's access to its node's forwarder.
pub struct Forwarder {
    context: Context,
    config: Config,
    routes: watch::Sender<Routes>,
    is_running: watch::Sender<bool>,
    needed: Notify,
}

impl Forwarder {
    /// Mounts /cluster and waits for the first use, or finds the forwarder that an earlier daemon has started.
    ///
    /// # Errors
    /// A name or number is in use.
    pub async fn start(context: &Context, config: Config) -> Result<Arc<Forwarder>, Duplicate> {
        let (routes, is_running, needed) = Default::default();
        let forwarder = Arc::new(Forwarder { context: context.clone(), config, routes, is_running, needed });
        let own = forwarder.clone();
        context.serve(FORWARDERS, move |_, locate| own.clone().locate_here(locate))?;
        let own = forwarder.clone();
        context.local.register(control::SERVICE, Access::Administrator, move |connection| {
            let own = own.clone();
            async move { connection.reply_to_each(|locate| own.locate(locate)).await }
        })?;
        let is_inherited = forwarder.connect().await.is_ok();
        let idle = if is_inherited { None } else { forwarder.mount_cluster_dir().await };
        service::task::spawn(forwarder.clone().supervise(is_inherited, idle));
        Ok(forwarder)
    }

    /// Says where all trees are, as of this revision of their records.
    pub fn set_routes(&self, revision: u64, all: Vec<Route>) {
        self.routes.send_if_modified(|routes| {
            revision >= routes.revision
                && std::mem::replace(routes, Routes { revision, all }).all != routes.all
        });
    }

    /// Changes when the forwarder starts or dies. A new one has no mounts and serves no trees.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.is_running.subscribe()
    }

    /// What the forwarder is doing; nothing if there is none.
    ///
    /// # Errors
    /// It has died just now.
    pub async fn inventory(&self) -> Result<Inventory, Error> {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        match self.send(None, &[]).await {
            Err(Error::Io(error)) if matches!(error.kind(), ConnectionRefused | NotFound) => {
                Ok(Inventory::default())
            }
            other => other,
        }
    }

    /// Mounts a tree in the node view. `source` is what `df` shows.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn mount(&self, tree: TreeId, path: &Path, source: &str) -> Result<(), Error> {
        self.need().await?;
        let device = self.config.view.mount_fuse(path, source).await?;
        self.order(Task::Mount(tree.0), &[device.as_fd()]).await
    }

    /// Serves the directory `root`, and keeps `mount` open meanwhile. For a tree that can move, the forwarder first restores
    /// the files and locks of all nodes, and makes every change durable before it replies.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn serve(
        &self,
        tree: TreeId,
        root: OwnedFd,
        mount: OwnedFd,
        can_move: bool,
    ) -> Result<(), Error> {
        let task = if can_move { Task::TakeOver(tree.0) } else { Task::Serve(tree.0) };
        self.order(task, &[root.as_fd(), mount.as_fd()]).await
    }

    /// Returns when the tree's running requests have ended and all its descriptors are closed. Further requests wait.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn release(&self, tree: TreeId) -> Result<(), Error> {
        self.order(Task::Release(tree.0), &[]).await
    }

    /// Makes requests fail instead of wait, until the tree is served.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn fail(&self, tree: TreeId) -> Result<(), Error> {
        self.order(Task::Fail(tree.0), &[]).await
    }

    /// Checks that the tree's owner answers for it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn probe(&self, tree: TreeId) -> Result<(), Error> {
        self.order(Task::Probe(tree.0), &[]).await
    }

    async fn order(&self, task: Task, fds: &[BorrowedFd<'_>]) -> Result<(), Error> {
        self.need().await?;
        self.send(Some(task), fds).await.map(drop)
    }

    async fn need(&self) -> Result<(), Error> {
        self.needed.notify_one();
        let is_late = timeout(START_TIMEOUT, self.watch().wait_for(|runs| *runs)).await.is_err();
        if is_late { Err(Error::NotStarted(self.config.log.clone())) } else { Ok(()) }
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        UnixStream::connect(self.context.state_dir.join(control::SOCKET)).await
    }

    async fn send(&self, task: Option<Task>, fds: &[BorrowedFd<'_>]) -> Result<Inventory, Error> {
        let mut stream = self.connect().await?;
        let map = ClusterMap { view: (*self.context.view()).clone(), routes: self.routes.borrow().clone() };
        control::send_descriptors(&stream, fds).await?;
        stream.write_all(&encode_frame(&Order { map, task })).await?;
        let reply: Option<Inventory> = next_frame(&mut stream, &mut FrameReader::default()).await?;
        let reply = reply.ok_or_else(|| io::Error::other("ssi-forward has ended"))?;
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }

    async fn locate(&self, locate: Locate) -> Location {
        match self.context.call(NodeId(locate.node), FORWARDERS, &locate, 2 * START_TIMEOUT).await {
            Ok(location) => location,
            Err(service::rpc::Error::Fabric(
                _,
                fabric::Error::Refused { why: fabric::Refusal::NoService, .. },
            )) if self.is_old_release(NodeId(locate.node)).await => Location::default(),
            Err(error) => Location { error: error.to_string(), ..Location::default() },
        }
    }

    /// A daemon that is starting lacks the service too, but only for a moment.
    async fn is_old_release(&self, node: NodeId) -> bool {
        const START_UP_MAX: Duration = Duration::from_secs(10);
        let while_refused = async {
            while let Err(service::rpc::Error::Fabric(_, fabric::Error::Refused { .. })) =
                self.context.call::<Location>(node, FORWARDERS, &Locate::default(), START_UP_MAX / 10).await
            {
                sleep(RESTART_DELAY).await;
            }
        };
        timeout(START_UP_MAX, while_refused).await.is_err()
    }

    async fn locate_here(self: Arc<Self>, locate: Locate) -> Location {
        let has_failed = locate.must_start && self.need().await.is_err();
        let error = match self.inventory().await.map(|inventory| inventory.location) {
            Ok(location) if location.run == 0 && locate.must_start && !has_failed => "it has ended".into(),
            Ok(location) => return Location { incarnation: self.context.incarnation.0, ..location },
            Err(error) => error.to_string(),
        };
        Location { error, ..Location::default() }
    }

    async fn supervise(self: Arc<Self>, mut is_inherited: bool, mut idle: Option<Channel>) {
        loop {
            if !std::mem::take(&mut is_inherited) {
                tokio::select! {
                    () = self.needed.notified() => {}
                    Some(()) = self.answer_until_used(idle.as_mut()) => {}
                }
            }
            if let Err(error) = self.attend(idle).await {
                tracing::warn!("ssi-forward: {error}");
                sleep(RESTART_DELAY).await;
            }
            self.is_running.send_replace(false);
            idle = self.mount_cluster_dir().await;
        }
    }

    async fn answer_until_used(&self, channel: Option<&mut Channel>) -> Option<()> {
        let channel = channel?;
        loop {
            let request = channel.next().await?;
            let Some(inode) = FixedInode::of(request.header.nodeid) else { continue };
            if let Some(FixedInode::Devices(_)) = inode.answer(request, &self.context.view()) {
                return Some(());
            }
        }
    }

    /// Starts the forwarder if there is none, hands /cluster over, and keeps it informed until it ends.
    async fn attend(&self, idle: Option<Channel>) -> Result<(), Error> {
        let presence = match self.connect().await {
            Ok(stream) => stream,
            Err(_) => self.spawn().await?,
        };
        let pid = presence.peer_cred()?.pid();
        tokio::select! {
            ended = self.inform(presence, idle) => ended,
            Some(()) = crate::watchdog::run(pid, || self.inventory()) => Ok(()),
        }
    }

    async fn inform(&self, mut presence: UnixStream, mut idle: Option<Channel>) -> Result<(), Error> {
        let (mut views, mut routes) = (self.context.views.clone(), self.routes.subscribe());
        if !self.inventory().await?.mounted.contains(&TreeId::DEVICES.0) && idle.is_none() {
            idle = self.mount_cluster_dir().await;
        }
        if let Some(device) = idle.map(|channel| channel.device()) {
            self.send(Some(Task::Mount(TreeId::DEVICES.0)), &[device.as_fd()]).await?;
        }
        self.is_running.send_replace(true);
        loop {
            tokio::select! {
                _ = presence.read_u8() => return Ok(()),
                Ok(()) = views.changed() => {}
                _ = routes.changed() => {}
            }
            while self.inventory().await.is_err() {
                sleep(RESTART_DELAY).await;
            }
        }
    }

    async fn spawn(&self) -> Result<UnixStream, Error> {
        let log = File::options().create(true).append(true).open(&self.config.log);
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0("ssi").arg(crate::process::ARGUMENT).arg(&self.context.state_dir);
        let mut child =
            command.stdout(Stdio::null()).stderr(log.map_or(Stdio::null(), Stdio::from)).spawn()?;
        while timeout(START_POLL_INTERVAL, child.wait()).await.is_err() {
            if let Ok(stream) = self.connect().await {
                service::task::spawn(async move { child.wait().await });
                return Ok(stream);
            }
        }
        Err(Error::NotStarted(self.config.log.clone()))
    }

    /// Replaces the mount of an earlier daemon or forwarder. A /cluster that the host uses for something else stays.
    async fn mount_cluster_dir(&self) -> Option<Channel> {
        let (view, path) = (self.config.view, Path::new(cluster_dir::PATH));
        let mount = async {
            if path.is_symlink() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()) {
                return Err(io::Error::other("the host has files there"));
            }
            if view.mounts()?.iter().any(|mount| mount.point == path && mount.kind == crate::MOUNT_TYPE) {
                view.unmount(path).await?;
            } else {
                view.edit(move || fs::create_dir_all(path)).await?;
            }
            Channel::new(view.mount_fuse(path, cluster_dir::SOURCE).await?)
        };
        mount
            .await
            .inspect_err(|error| tracing::warn!("cannot show other nodes' devices in /cluster: {error}"))
            .ok()
    }
}
