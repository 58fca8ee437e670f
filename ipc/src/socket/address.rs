//! On the host: a server's socket, for which another node has a relay.

use super::connection::Connection;
use super::messages::{Socket, new_socket, unusable_descriptor};
use crate::blocking::{briefly, on_thread};
use crate::inodes::path_of;
use crate::peer::{Answer, Call, Handle, Resource};
use crate::relays::Relays;
use crate::sys;
use crate::wire::{Connect, Operation, Reply};
use forwarder::extension::Credentials;
use rustix::io::{Errno, Result};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The kernel reports to nobody that a datagram socket is closed while it has its name.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

struct Address {
    relays: Arc<Relays>,
    inode: OwnedFd,
    kind: SocketType,
    /// Connected to the server, if it takes datagrams.
    datagrams: Option<Socket>,
    removals: Option<watch::Receiver<()>>,
}

pub async fn open_address(relays: Arc<Relays>, handle: Handle, ino: u64) -> Result<Reply> {
    let inode = relays.inodes.pin(ino).await?;
    let address = briefly(move || {
        let kind = probe(&inode)?;
        let datagrams =
            (kind == SocketType::DGRAM).then(|| Socket::new(connect(&inode, kind)?)).transpose()?;
        let removals = datagrams.is_some().then(|| relays.removals.watch(&inode));
        Ok(Address { relays, inode, kind, datagrams, removals })
    });
    let address = Arc::new(address.await?);
    handle.insert(address.clone())?;
    Ok(Reply::value(address.kind.as_raw().into()))
}

/// The type of a live server's socket. The server notices nothing: the kernel checks that it listens, and only then finds that
/// our socket is connected already.
fn probe(inode: &OwnedFd) -> Result<SocketType> {
    for kind in [SocketType::STREAM, SocketType::DGRAM, SocketType::SEQPACKET] {
        let pair =
            net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
        match net::connect(&pair.0, &SocketAddrUnix::new(path_of(inode))?) {
            Ok(()) | Err(Errno::ISCONN | Errno::AGAIN) => return Ok(kind),
            Err(Errno::PROTOTYPE) => {}
            Err(errno) => return Err(errno),
        }
    }
    Err(Errno::CONNREFUSED)
}

fn connect(inode: &OwnedFd, kind: SocketType) -> Result<OwnedFd> {
    let socket = new_socket(kind)?;
    net::connect(&socket, &SocketAddrUnix::new(path_of(inode))?)?;
    Ok(socket)
}

impl Address {
    async fn await_end(self: Arc<Self>) -> Result<()> {
        let mut removals = self.removals.clone().ok_or(Errno::PROTO)?;
        loop {
            let own = self.clone();
            if let Err(Errno::CONNREFUSED | Errno::NOENT | Errno::STALE) =
                briefly(move || connect(&own.inode, own.kind)).await
            {
                return Ok(());
            }
            let _ = tokio::time::timeout(PROBE_INTERVAL, removals.changed()).await;
        }
    }
}

impl Resource for Address {
    fn answer(self: Arc<Self>, call: Call) -> Answer {
        Box::pin(async move {
            match call.operation {
                Operation::Probe(()) => briefly(move || probe(&self.inode).map(drop)).await?,
                Operation::AwaitEnd(()) => self.await_end().await?,
                Operation::Connect(Connect { connection, client }) => {
                    // The client's kernel has checked the permission, with capabilities that a socket does not tell.
                    let client = Credentials { capabilities: u64::MAX, ..client };
                    let relays = self.relays.clone();
                    let as_client =
                        move || sys::assume(&client).and_then(|()| connect(&self.inode, self.kind));
                    let socket = on_thread(&call.cancelled, as_client).await?;
                    let (connection, closed) =
                        Connection::insert(relays, call.handle.peer.handle(connection), socket)?;
                    connection.start(closed);
                }
                Operation::Send(envelope) => {
                    let fds: Result<Vec<_>> =
                        envelope.descriptors.iter().map(|_| unusable_descriptor()).collect();
                    let socket = self.datagrams.as_ref().ok_or(Errno::PROTO)?;
                    socket.send(&call.data, (envelope.uid, envelope.gid), &fds?).await?;
                }
                _ => return Err(Errno::PROTO),
            }
            Ok(Reply::default())
        })
    }
}
