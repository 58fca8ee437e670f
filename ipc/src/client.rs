//! A daemon's access to the relays of its node.

use crate::wire::{self, Inode, Order, Reply, Task};
use base::{FrameReader, NodeId, encode_frame};
use futures_util::future::BoxFuture;
use lustre_like_fs::wire::Attr;
use rustix::io::{Errno, Result};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

const SERVICE: &str = "ipc";
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// After this many starts of the forwarder, an order fails.
const STARTS_MAX: usize = 3;

/// Gives orders to the node's forwarder, which it has started if need be.
#[derive(Clone)]
pub struct RelayClient {
    node: NodeId,
    socket: PathBuf,
    admin_socket: PathBuf,
    runtime: tokio::runtime::Handle,
}

impl RelayClient {
    /// Does nothing until the first order. Needs a runtime.
    pub fn new(node: NodeId, state_dir: &Path, admin_socket: PathBuf) -> RelayClient {
        RelayClient {
            node,
            socket: state_dir.join(wire::SOCKET),
            admin_socket,
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// For tasks that may be repeated. Waits while `ssid` restarts.
    async fn order(&self, task: Task) -> Result<Reply> {
        let (frame, mut starts) = (encode_frame(&Order { task: Some(task) }), 0);
        loop {
            if let Ok(Some(reply)) = self.exchange(&frame).await {
                return reply.checked();
            }
            let client = self.clone();
            match service::task::spawn_blocking(move || client.start_forwarder()).await {
                Ok(Ok(true)) if starts < STARTS_MAX => starts += 1,
                Ok(Err(_)) => tokio::time::sleep(RETRY_DELAY).await,
                _ => return Err(Errno::IO),
            }
        }
    }

    pub(crate) fn order_blocking(&self, task: Task) -> Result<()> {
        self.runtime.block_on(self.order(task)).map(drop)
    }

    pub(crate) fn connect(&self) -> io::Result<base::Client> {
        base::Client::open(&self.socket, SERVICE)
    }

    pub(crate) fn start_forwarder(&self) -> io::Result<bool> {
        forwarder::extension::start_forwarder(&self.admin_socket, self.node)
    }

    async fn exchange(&self, frame: &[u8]) -> io::Result<Option<Reply>> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        let hello = encode_frame(&base::ServiceHello { service: SERVICE.into(), version: 1 });
        stream.write_all(&[&hello[..], frame].concat()).await?;
        service::local::next_frame(&mut stream, &mut FrameReader::default()).await
    }
}

fn inode(&Attr { ino, rdev, uid, gid, mode, .. }: &Attr) -> Inode {
    Inode { ino, host: rdev, uid, gid, mode }
}

impl lustre_like_fs::mount::ipc::Relays for RelayClient {
    fn relay_socket(&self, socket: &Attr) -> BoxFuture<'_, Result<()>> {
        let task = Task::RelaySocket(inode(socket));
        Box::pin(async { self.order(task).await.map(drop) })
    }

    fn redirect_open(&self, fifo: &Attr, thread: u32) -> BoxFuture<'_, Result<()>> {
        let task = Task::Redirect(wire::Redirect { fifo: inode(fifo), thread });
        Box::pin(async { self.order(task).await.map(drop) })
    }

    fn fifo_path(&self, fifo: &Attr) -> BoxFuture<'_, Result<Vec<u8>>> {
        let task = Task::FifoPath(inode(fifo));
        Box::pin(async { Ok(self.order(task).await?.data.into()) })
    }
}
