//! On the client's node: stands in for a server's socket while the server lives and is used.

use super::connection::Connection;
use super::messages::{Socket, new_socket};
use super::relay_rules::{IDLE_TIME, ends_when_idle, is_server_gone, result_for_client};
use crate::blocking::on_thread;
use crate::peer::{Event, Handle};
use crate::relays::{ACCEPT_RETRY_DELAY, Relays};
use crate::sys;
use crate::wire::{Connect, Descriptor, Envelope, Inode, Operation};
use base::NodeId;
use bytes::Bytes;
use forwarder::extension::Credentials;
use parking_lot::Mutex;
use rustix::io::{Errno, Result};
use rustix::net::{self, SocketAddrUnix, SocketType};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

const BACKLOG: i32 = 4_096;

/// A program that is about to connect, and waits until the server has been checked.
type Waiter = oneshot::Sender<Result<()>>;

/// By inode number.
#[derive(Default)]
pub struct RelayTable(Mutex<HashMap<u64, mpsc::UnboundedSender<Waiter>>>);

/// Returns when the socket has a relay, or has none because its server is gone. The kernel then refuses connections.
pub async fn relay(relays: &Arc<Relays>, inode: Inode) -> Result<()> {
    loop {
        let (waiter, checked) = oneshot::channel();
        let start = || {
            let (sender, waiters) = mpsc::unbounded_channel();
            service::task::spawn(run(relays.clone(), inode, waiters));
            sender
        };
        let _ = relays.sockets.0.lock().entry(inode.ino).or_insert_with(start).send(waiter);
        // An error means that the relay has ended, perhaps only with the host's forwarder, so another one is started.
        if let Ok(result) = checked.await {
            return result_for_client(result);
        }
    }
}

async fn run(relays: Arc<Relays>, inode: Inode, mut waiters: mpsc::UnboundedReceiver<Waiter>) {
    let Some(first) = waiters.recv().await else { return };
    let address = relays.new_handle(NodeId(inode.host)).await;
    match async { SocketRelay::bind(&relays, inode, address.clone()?).await }.await {
        Ok(relay) => {
            let _ = first.send(Ok(()));
            tokio::select! {
                biased;
                _ = relay.forward() => {}
                _ = relay.watch_server(&mut waiters) => {}
                _ = relay.address.call(Operation::AwaitEnd(()), Bytes::new()), if relay.kind == SocketType::DGRAM => {}
            }
        }
        Err(errno) => _ = first.send(Err(errno)),
    }
    relays.sockets.0.lock().remove(&inode.ino);
    drop(waiters);
    if let Ok(address) = address {
        address.close().await;
    }
}

struct SocketRelay {
    relays: Arc<Relays>,
    address: Handle,
    socket: Socket,
    kind: SocketType,
    /// Held while the host connects.
    connecting: tokio::sync::Mutex<()>,
}

impl SocketRelay {
    async fn bind(relays: &Arc<Relays>, inode: Inode, address: Handle) -> Result<SocketRelay> {
        let kind = address.call(Operation::OpenAddress(inode.ino), Bytes::new()).await?.value;
        let (kind, path) = (SocketType::from_raw(kind as u32), relays.inodes.bind_path(inode.ino).await?);
        let bind = move || {
            let socket = new_socket(kind)?;
            net::sockopt::set_socket_passcred(&socket, kind == SocketType::DGRAM)?;
            net::bind(&socket, &SocketAddrUnix::new(&*path)?)?;
            if kind != SocketType::DGRAM {
                // Clients see the credentials of whoever listens. An ordinary user's cluster has only that user's.
                let owner = Credentials { uid: inode.uid, gid: inode.gid, ..Credentials::default() };
                sys::assume(&owner).or_else(|errno| if inode.uid == 0 { Ok(()) } else { Err(errno) })?;
                net::listen(&socket, BACKLOG)?;
            }
            Ok(socket)
        };
        let socket = Socket::new(on_thread(&Event::default(), bind).await?)?;
        Ok(SocketRelay {
            relays: relays.clone(),
            address,
            socket,
            kind,
            connecting: tokio::sync::Mutex::default(),
        })
    }

    /// Ends when the server is gone, or the relay is idle.
    async fn watch_server(&self, waiters: &mut mpsc::UnboundedReceiver<Waiter>) -> Result<()> {
        loop {
            let mut batch = Vec::new();
            let is_idle = timeout(IDLE_TIME, waiters.recv_many(&mut batch, BACKLOG as usize)).await.is_err();
            if is_idle && ends_when_idle(self.kind, self.connecting.try_lock().is_err()) {
                return Ok(());
            }
            if let Err(errno) = self.address.call(Operation::Probe(()), Bytes::new()).await {
                // The server may have accepted one last connection, whose reply is still under way.
                drop(self.connecting.lock().await);
                return Err(errno);
            }
            batch.into_iter().for_each(|waiter| _ = waiter.send(Ok(())));
        }
    }

    /// Forwards one connection or datagram at a time, which keeps their order.
    async fn forward(&self) {
        loop {
            let result = match self.kind {
                SocketType::DGRAM => self.forward_datagram().await,
                _ => async { self.connect(self.socket.accept().await?).await }.await,
            };
            match result {
                Ok(()) => {}
                Err(errno) if is_server_gone(errno) => return,
                Err(errno) => {
                    let host = self.address.peer.link.id.node;
                    tracing::warn!("a connection or datagram for node {host} is dropped: {errno}");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn forward_datagram(&self) -> Result<()> {
        let received = self.socket.receive().await?;
        let (uid, gid) = received.sender.ok_or(Errno::PERM)?;
        let descriptors = vec![Descriptor::default(); received.descriptors.len()];
        let envelope = Envelope { uid, gid, descriptors, offset: None };
        self.address.call(Operation::Send(envelope), received.data).await.map(drop)
    }

    async fn connect(&self, socket: OwnedFd) -> Result<()> {
        let libc::ucred { uid, gid, .. } = sys::peer_of(&socket)?;
        let groups = pm::sys::socket::peer_groups(&socket).map_err(sys::errno)?;
        let (client, handle) =
            (Credentials { uid, gid, groups, capabilities: 0 }, self.address.peer.new_handle()?);
        // The server may speak before the reply arrives.
        let (connection, closed) = Connection::insert(self.relays.clone(), handle.clone(), socket)?;
        let _connecting = self.connecting.lock().await;
        let connect = Operation::Connect(Connect { connection: handle.id.0, client });
        let result = self.address.call(connect, Bytes::new()).await;
        match result {
            Ok(_) => connection.start(closed),
            Err(_) => drop(service::task::spawn(handle.close())),
        }
        result.map(drop)
    }
}
