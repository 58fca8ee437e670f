//! The part in `ssi-forward`: passes the daemons' orders and other nodes' calls to each kind of IPC.

use crate::injections::Injections;
use crate::inodes::Inodes;
use crate::peer::{Answer, Call, Handle, LOST, Peer, Resource};
use crate::system_v::{Attachments, Callers, Holds, start_proxy};
use crate::wire::{self, Operation, Order, Reply, Request, Task};
use crate::{fifo, socket};
use base::{FrameReader, NodeId, encode_frame};
use forwarder::NodeView;
use forwarder::extension::{Extension, ForwarderId, Transport};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::{Errno, Result};
use service::local::{is_administrator, listen, next_frame};
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};

/// After running out of descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Where the relays work.
pub struct RelayConfig {
    /// The node view.
    pub view: NodeView,
    /// The node's state directory.
    pub state_dir: PathBuf,
    /// The shared filesystem's mount point in the view.
    pub shared: PathBuf,
}

pub(crate) struct Relays {
    pub transport: Transport,
    pub view: NodeView,
    pub inodes: Inodes,
    pub sockets: socket::RelayTable,
    pub removals: socket::Removals,
    pub callers: Callers,
    pub injections: Injections,
    holds: Holds,
    attachments: Attachments,
    fifos: tokio::sync::OnceCell<Arc<fifo::Mount>>,
    peers: Mutex<HashMap<NodeId, Arc<Peer>>>,
}

/// Starts serving in the forwarder, whose runtime has one thread.
///
/// # Errors
/// The socket for the daemons cannot be bound.
pub fn start_relays(transport: Transport, config: RelayConfig) -> io::Result<Arc<dyn Extension>> {
    let RelayConfig { view, state_dir, shared } = config;
    let (sockets, removals, callers, injections, holds, fifos, peers) = Default::default();
    let inodes = Inodes::new(view.path(&shared.to_string_lossy()));
    let attachments = Attachments::new(view, &state_dir, &shared);
    let relays = Arc::new(Relays {
        attachments,
        transport,
        view,
        inodes,
        sockets,
        removals,
        callers,
        injections,
        holds,
        fifos,
        peers,
    });
    service::task::spawn(relays.clone().accept(listen(&state_dir.join(wire::SOCKET))?));
    Ok(relays)
}

impl Relays {
    /// A new handle with the node's present forwarder.
    pub async fn new_handle(&self, node: NodeId) -> Result<Handle> {
        self.peer(node).await?.new_handle()
    }

    pub fn has_mapped_segments(&self) -> bool {
        self.attachments.may_exist()
    }

    pub async fn fifos(self: &Arc<Self>) -> Result<&Arc<fifo::Mount>> {
        self.fifos.get_or_try_init(|| fifo::Mount::start(self.clone())).await
    }

    async fn peer(&self, node: NodeId) -> Result<Arc<Peer>> {
        loop {
            let link = self.transport.link(node).await.ok_or(LOST)?;
            if !link.is_alive().await {
                continue;
            }
            return Ok(self.known_peer(link.id).unwrap_or_else(|| {
                let peer = Peer::start(link);
                self.peers.lock().insert(node, peer.clone()).inspect(|earlier| earlier.lost.set());
                peer
            }));
        }
    }

    fn known_peer(&self, id: ForwarderId) -> Option<Arc<Peer>> {
        self.peers.lock().get(&id.node).filter(|peer| peer.link.id == id && !peer.lost.is_set()).cloned()
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(service::task::spawn(self.clone().converse(stream))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    async fn converse(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        if !is_administrator(stream.peer_cred()?.uid()) {
            return Ok(());
        }
        let mut reader = FrameReader::default();
        next_frame::<base::ServiceHello>(&mut stream, &mut reader).await?;
        while let Some(Order { task: Some(task) }) = next_frame(&mut stream, &mut reader).await? {
            self.transport.stay_awake();
            self.obey(task, &mut stream).await?;
        }
        Ok(())
    }

    async fn obey(self: &Arc<Self>, task: Task, stream: &mut UnixStream) -> io::Result<()> {
        match task {
            Task::RelaySocket(inode) => confirm(stream, socket::relay(self, inode).await).await?,
            Task::FifoPath(inode) => {
                let mount = self.fifos().await;
                reply(stream, mount.and_then(|mount| mount.add(inode)).map(Reply::data)).await?;
            }
            Task::Redirect(order) => {
                confirm(stream, async { self.fifos().await?.redirect(order).await }.await).await?
            }
            Task::Forward(order) => {
                let trap = order.trap;
                reply(stream, Callers::forward(self, order).await).await?;
                self.callers.reached_daemon(trap);
            }
            Task::Interrupt(trap) => self.callers.interrupt(trap),
            Task::Delivered(trap) => self.callers.settle(trap, true),
            Task::Abandoned(trap) => self.callers.settle(trap, false),
            Task::Map(map) => {
                self.attachments.note();
                confirm(stream, self.injections.start(map.thread, move |caller| map.complete(caller)).await)
                    .await?
            }
            Task::Unmap(unmap) => {
                confirm(
                    stream,
                    self.injections.start(unmap.thread, move |caller| unmap.complete(caller)).await,
                )
                .await?
            }
            Task::Hold(id) => confirm(stream, self.holds.hold(self.view, id).await).await?,
            Task::Release(id) => {
                self.holds.release(id);
                confirm(stream, Ok(())).await?;
            }
        }
        Ok(())
    }
}

async fn reply(stream: &mut UnixStream, result: Result<Reply>) -> io::Result<()> {
    stream.write_all(&encode_frame(&result.unwrap_or_else(Reply::failed))).await
}

async fn confirm(stream: &mut UnixStream, result: Result<()>) -> io::Result<()> {
    reply(stream, result.map(|()| Reply::default())).await
}

impl Resource for Relays {
    fn answer(self: Arc<Self>, call: Call) -> Answer {
        Box::pin(async move {
            match call.operation {
                Operation::OpenAddress(ino) => socket::open_address(self, call.handle, ino).await,
                Operation::OpenFifo(open) => fifo::open(&self, call.handle, open, call.cancelled).await,
                Operation::SystemV(_) => start_proxy(self.view, call).await,
                _ => Err(Errno::BADF),
            }
        })
    }
}

impl Extension for Relays {
    fn answer(
        self: Arc<Self>,
        from: ForwarderId,
        message: fabric::Message,
    ) -> BoxFuture<'static, Option<fabric::Message>> {
        Box::pin(async move {
            let peer = match self.known_peer(from) {
                Some(peer) => peer,
                None => Box::pin(self.peer(from.node)).await.ok().filter(|peer| peer.link.id == from)?,
            };
            let mut reply =
                peer.answer(Request::decode(message.head).unwrap_or_default(), message.bulk, self).await;
            let bulk = std::mem::take(&mut reply.data);
            Some(fabric::Message { head: reply.encode_to_vec().into(), bulk })
        })
    }
}
