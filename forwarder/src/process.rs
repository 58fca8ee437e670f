//! `ssi-forward`. It holds the mounts, open files and locks, and has an endpoint of its own, so it needs no daemon once it runs.

use crate::control::{self, ClusterMap, Inventory, Location, Order, Task};
use crate::extension::{self, Extension, Transport};
use crate::loans::Loans;
use crate::mount::{Channel, Mount, RemoteInode};
use crate::peers::Peers;
use crate::server::Server;
use crate::wire::{FILES, Outcome, Purpose, Reply, Request, TreeId};
use base::{FrameReader, NodeId, encode_frame};
use bytes::Bytes;
use fabric::Endpoint;
use fuse::Errno;
use parking_lot::Mutex;
use prost::Message;
use service::local::{is_administrator, listen, next_frame};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

/// The forwarder's TCP port, counted from the node's `port`.
pub const PORT_OFFSET: u16 = 2;
/// The first argument with which the `ssi` binary acts as the forwarder. The state directory follows.
pub const ARGUMENT: &str = "file-forwarder";
/// More than the server's limits for all trees and devices together.
const THREADS_MAX: usize = 16_384;
const PAGE_BYTES: usize = 1 << 20;
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Prepares the process, and builds the runtime for [`run`]. It has one thread, so tasks interleave only where they await.
///
/// # Errors
/// The runtime cannot be built.
pub fn runtime() -> io::Result<tokio::runtime::Runtime> {
    crate::sys::set_up_signals();
    // A session without a terminal, so that no device's job control reaches it.
    let _ = rustix::process::setsid();
    pm::sys::isolation::leave_daemon_priority()?;
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.max_blocking_threads(THREADS_MAX).enable_all().build()
}

/// Serves until it is dropped.
///
/// # Errors
/// Start-up failed.
pub async fn run(
    endpoint: Endpoint,
    state_dir: &Path,
    admin_socket: PathBuf,
    extend: impl FnOnce(Transport) -> io::Result<Arc<dyn Extension>>,
) -> io::Result<()> {
    let movers = listen(&admin_socket.with_file_name(pm::loans::SOCKET))?;
    let peers = Arc::new(Peers::new(endpoint.clone(), admin_socket)?);
    let extension = extend(Transport(peers.clone()))?;
    let server = Server::start(peers.clone())?;
    let process = Arc::new(Process {
        loans: Loans::start(peers.clone(), server.clone(), movers),
        server,
        peers,
        extension,
        mounts: Mutex::default(),
    });
    endpoint.serve(FILES, process.clone());
    let listener = listen(&state_dir.join(control::SOCKET))?;
    let peers = process.peers.clone();
    service::task::spawn(async move { crate::busy_poll::run(&peers.activity).await });
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(service::task::spawn(process.clone().converse(stream))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

struct Process {
    peers: Arc<Peers>,
    server: Arc<Server>,
    loans: Arc<Loans>,
    extension: Arc<dyn Extension>,
    /// A tree has a second mount if the first was detached while in use.
    mounts: Mutex<HashMap<TreeId, Vec<Arc<Mount>>>>,
}

impl Process {
    async fn converse(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        if !is_administrator(stream.peer_cred()?.uid()) {
            return Ok(());
        }
        let fds = control::receive_descriptors(&stream).await?;
        let Some(Order { map, task }) = next_frame(&mut stream, &mut FrameReader::default()).await? else {
            return Ok(());
        };
        self.peers.map.send_if_modified(|known| known.learn(map));
        let error = self.obey(task, fds).await.err().map(|error| error.to_string()).unwrap_or_default();
        let trees = |test: fn(&Arc<Mount>) -> bool| {
            let mounts = self.mounts.lock();
            mounts.iter().filter(|(_, all)| all.iter().any(test)).map(|(tree, _)| tree.0).collect()
        };
        let port = self.peers.endpoint.address().port().into();
        let inventory = Inventory {
            error,
            location: Location { run: self.peers.run.0, port, ..Location::default() },
            mounted: trees(|_| true),
            served: self.server.served(),
            in_use: trees(|mount| mount.is_in_use()),
        };
        stream.write_all(&encode_frame(&inventory)).await
    }

    async fn obey(self: &Arc<Self>, task: Option<Task>, fds: Vec<OwnedFd>) -> io::Result<()> {
        let mut fds = fds.into_iter();
        let mut fd = || fds.next().ok_or(Errno::MFILE);
        match task {
            Some(Task::Mount(tree)) => self.mount(TreeId(tree), Channel::new(fd()?)?),
            Some(Task::Serve(tree)) => self.server.serve(TreeId(tree), fd()?, fd()?, false).await?,
            Some(Task::TakeOver(tree)) => self.server.serve(TreeId(tree), fd()?, fd()?, true).await?,
            Some(Task::Release(tree)) => self.server.release(TreeId(tree)).await,
            Some(Task::Fail(tree)) => self.server.fail(TreeId(tree)),
            Some(Task::Probe(tree)) => self.peers.probe(TreeId(tree)).await?,
            None => {}
        }
        Ok(())
    }

    fn mount(self: &Arc<Self>, tree: TreeId, channel: Channel) {
        let (process, mount) = (self.clone(), Mount::new(tree, None, self.peers.clone(), &channel));
        self.mounts.lock().entry(tree).or_default().push(mount.clone());
        service::task::spawn(async move {
            mount.run(channel).await;
            process.mounts.lock().retain(|_, all| {
                all.retain(|other| !Arc::ptr_eq(other, &mount));
                !all.is_empty()
            });
        });
    }

    async fn answer(&self, from: NodeId, request: Request, message: Bytes) -> Reply {
        self.peers.activity.notify_one();
        if request.server_run != self.peers.run.0 {
            return Reply::of(Outcome::Restarted);
        }
        match Purpose::try_from(request.purpose) {
            Ok(Purpose::Operate) => self.server.answer(from, request, message).await,
            Ok(Purpose::Ping) if self.server.served().contains(&request.tree) => Reply::default(),
            Ok(Purpose::Ping) => Reply::of(Outcome::NotServed),
            Ok(Purpose::Recover) => self.open_files(TreeId(request.tree), request.epoch, request.file).await,
            Ok(Purpose::Invalidate) => {
                let inode = RemoteInode { node: request.device_node.map(NodeId), handle: request.inode };
                let mounts = self.mounts.lock().get(&TreeId(request.tree)).cloned();
                for mount in mounts.unwrap_or_default() {
                    mount.invalidate(&inode, request.invalidation.unwrap_or_default()).await;
                }
                Reply::default()
            }
            Ok(purpose @ (Purpose::Recall | Purpose::FailMapping)) => {
                match self.loans.mount(TreeId(request.tree), request.mount) {
                    Some(mount) if purpose == Purpose::Recall => mount.recall(&request).await,
                    Some(mount) => mount.signal_mappers(request.file).await,
                    None => {}
                }
                Reply::default()
            }
            Ok(Purpose::Loan) => self.loans.answer(from, request, message).await,
            Ok(Purpose::Extension) => extension::answer(self.extension.clone(), from, request, message).await,
            Err(_) => Reply::failed(Errno::PROTO),
        }
    }

    /// One page of the open files of a tree, once no owner before `epoch` can change them any more.
    async fn open_files(&self, tree: TreeId, epoch: u64, after: u64) -> Reply {
        let is_current = |map: &ClusterMap| map.route(tree).is_none_or(|route| route.epoch >= epoch);
        let _ = self.peers.map.subscribe().wait_for(is_current).await;
        let (mounts, mut files) = (self.mounts.lock().get(&tree).cloned(), Vec::new());
        for mount in mounts.unwrap_or_default() {
            files.extend(mount.settled_files().await);
        }
        files.retain(|state| state.file > after);
        files.sort_by_key(|state| state.file);
        let mut bytes = 0;
        files.retain(|state| {
            let fits = bytes < PAGE_BYTES;
            bytes += state.encoded_len();
            fits
        });
        Reply { files, ..Reply::default() }
    }
}

impl fabric::Service for Process {
    fn handle(self: Arc<Self>, from: fabric::Peer, message: fabric::Message) -> fabric::Reply {
        fabric::Reply::later(async move {
            let mut reply = match Request::decode(message.head) {
                Ok(request) => self.answer(from.node, request, message.bulk).await,
                Err(_) => Reply::failed(Errno::PROTO),
            };
            let bulk = std::mem::take(&mut reply.payload);
            fabric::Message { head: reply.encode_to_vec().into(), bulk }
        })
    }
}
