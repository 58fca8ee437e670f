//! The socket server, with one task per connection.
//!
//! Invariant: when a client's socket closes, its owner is removed, whatever else fails. A client that does not read its notices
//! gets no new locks, which bounds its backlog.

mod purge;
mod resume;

use super::connection_limits::ConnectionLimits;
use super::records::{LockspaceRecords, RecordLookup};
use super::recovery_state::{RecoveredState, RecoveryStore, StateChange};
use super::registry::{CallOutcome, ClientRegistry};
use super::session::PeerCredentials;
use crate::client::status;
use crate::client::wire::{Call, NodeStatus, Notice, Open, Operation, Reply, SERVICE, VERSION};
use crate::event::{Effect, Owner, Request};
use crate::handle::Handle;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, socketpair};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;

/// How long a client may take to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A client with more unread notice bytes than this gets no new locks.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

struct Server {
    locks: Handle,
    registry: Mutex<ClientRegistry>,
    /// The mutex serializes joining and leaving lockspaces.
    records: tokio::sync::Mutex<LockspaceRecords>,
    store: Option<RecoveryStore>,
    /// True once the reclaim phase is over.
    is_resumed: watch::Sender<bool>,
    /// Replayed requests, deferred until all granted locks are reclaimed.
    deferred: Mutex<Vec<Request>>,
}

impl Server {
    /// Handles `Open`: first looks up the lockspace's cluster-wide record.
    async fn open(&self, holder: u64, tag: u64, open: Open) -> CallOutcome {
        let mut records = self.records.lock().await;
        let looks_for = self.registry.lock().lookup_attributes(holder, &open);
        if let Ok(ours) = looks_for {
            let found = match records.find(&self.locks, &open.name, ours).await {
                Ok(RecordLookup::Remote(attributes)) => {
                    self.registry.lock().add_remote_space(&open.name, attributes)
                }
                Ok(RecordLookup::Local | RecordLookup::Missing) => Ok(()),
                Err(status) => Err(status),
            };
            if let Err(status) = found {
                let refused = Reply { tag, status, ..Reply::default() };
                return CallOutcome { replies: vec![refused], ..CallOutcome::default() };
            }
        }
        let call = Call { tag, what: Some(Operation::Open(open.clone())) };
        let mut outcome = self.registry.lock().call(holder, call, false, self.locks.now());
        let changes = std::mem::take(&mut outcome.changes);
        if open.keeps && !self.persist_all(&changes) {
            outcome = self.registry.lock().undo_open(holder, tag, &open);
        } else if !open.keeps {
            self.write(changes);
        }
        self.forget_spaces(&mut records);
        outcome
    }

    /// Releases the records of lockspaces that this node no longer uses.
    fn forget_spaces(&self, records: &mut LockspaceRecords) {
        let mut registry = self.registry.lock();
        self.write(registry.forget_spaces());
        records.retain(|name| registry.has_space(name));
    }
}

/// The server's state across daemon restarts.
pub struct Persistence {
    /// The store that this run writes.
    pub book: RecoveryStore,
    /// The state that the previous run saved.
    pub left: RecoveredState,
    /// A secret seed for resume tickets.
    pub seed: u64,
}

/// Serves `locks` to connecting clients, forever. Root and the daemon's user may create lockspaces.
pub async fn run(listener: UnixListener, locks: Handle) {
    serve_all(listener, Server::new(locks, None, 0)).await;
}

/// As [`run`], but clients can reclaim the locks that they held under the daemon's previous run. If there are any, `locks` must
/// have entered the reclaim phase before its first view.
pub async fn run_persistent(listener: UnixListener, locks: Handle, keeping: Persistence) {
    let Persistence { book: store, left, seed } = keeping;
    let server = Server::new(locks, Some(store), seed);
    server.registry.lock().restore(&left);
    if !left.is_empty() {
        server.begin_resuming(&left);
    } else if !left.spaces.is_empty() {
        tokio::spawn(Arc::clone(&server).reacquire_records());
    }
    serve_all(listener, server).await;
}

impl Server {
    fn new(locks: Handle, store: Option<RecoveryStore>, seed: u64) -> Arc<Server> {
        let registry = ClientRegistry::new(locks.node(), rustix::process::geteuid().as_raw(), seed);
        let (registry, deferred) = (Mutex::new(registry), Mutex::default());
        Arc::new(Server {
            locks,
            registry,
            records: Default::default(),
            store,
            is_resumed: watch::Sender::new(true),
            deferred,
        })
    }

    /// Saves changes. A failed write is logged, and that change is lost on a restart.
    fn write(&self, changes: Vec<StateChange>) {
        for change in changes {
            let _ = self.store.as_ref().map(|store| store.write(&change));
        }
    }

    /// Saves changes, stopping at the first failure. Returns true if all were written.
    fn persist_all(&self, changes: &[StateChange]) -> bool {
        let store = self.store.iter();
        store
            .flat_map(|store| changes.iter().map(|change| store.write(change)))
            .all(|written| written.is_ok())
    }
}

async fn serve_all(listener: UnixListener, server: Arc<Server>) {
    server.locks.answer_with(Arc::new(Arc::downgrade(&server)));
    let places = ConnectionLimits::new(rustix::process::geteuid().as_raw());
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "accept failed on the lock manager's socket");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Ok(credentials) = stream.peer_cred() else { continue };
        let Some(place) = places.take(credentials.uid()) else {
            let full = encode_frame(&Reply { status: status::LIMIT_REACHED, ..Reply::default() });
            // The result can be ignored: a new socket has buffer space, and a client that has left needs no reply.
            let _ = rustix::net::send(&stream, &full, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
            continue;
        };
        let pid = credentials.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
        let peer = PeerCredentials { pid, uid: credentials.uid(), gid: credentials.gid() };
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            if let Err(error) = serve(&server, stream, peer).await {
                tracing::debug!(%error, "a program's connection to the lock manager ended");
            }
            drop(place);
        });
    }
}

async fn serve(server: &Arc<Server>, mut stream: UnixStream, peer: PeerCredentials) -> io::Result<()> {
    let mut reader = FrameReader::default();
    let mut buffer = [0; 4 << 10];
    let hello = async {
        loop {
            if let Some(hello) = reader.next::<ServiceHello>().map_err(io::Error::other)? {
                return Ok(hello);
            }
            match stream.read(&mut buffer).await? {
                0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
                n => reader.push(&buffer[..n]),
            }
        }
    };
    let hello = tokio::time::timeout(HELLO_TIMEOUT, hello).await??;
    if hello.service != SERVICE || hello.version != VERSION {
        let refusal = Reply { status: status::INVALID, ..Reply::default() };
        return stream.write_all(&encode_frame(&refusal)).await;
    }
    let (notice_socket, theirs) = socketpair(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    // Each end has its own O_NONBLOCK flag. The client's end blocks.
    rustix::io::ioctl_fionbio(&theirs, false)?;
    send_welcome(&stream, theirs).await?;
    let (sender, effects) = unbounded_channel();
    let holder = OwnerGuard { server: Arc::clone(server), owner: server.locks.join(sender) };
    server.registry.lock().enter(holder.owner, peer);
    let notice_socket = UnixStream::from_std(notice_socket.into())?;
    let conversation = ClientConnection { holder, stream, reader, notice_socket, unsent_notices: Vec::new() };
    let ended = conversation.run(effects).await;
    server.forget_spaces(&mut *server.records.lock().await);
    ended
}

/// Sends the first reply, carrying the client's end of the notice socket.
async fn send_welcome(stream: &UnixStream, theirs: OwnedFd) -> io::Result<()> {
    let frame = encode_frame(&Reply::default());
    let send = || Ok(base::descriptors::send(stream.as_fd(), &frame, &[theirs.as_fd()], SendFlags::empty())?);
    match stream.async_io(Interest::WRITABLE, send).await? {
        sent if sent == frame.len() => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// Removes a connection's lock owner on drop.
struct OwnerGuard {
    server: Arc<Server>,
    owner: Owner,
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        let now = self.server.locks.now();
        self.server.deferred.lock().retain(|request| request.owner != self.owner);
        let changes = {
            // Hold the registry's mutex while the owner leaves both the lock manager and the registry, so that every orphan listed
            // there can be purged.
            let mut registry = self.server.registry.lock();
            self.server.locks.leave(self.owner);
            registry.leave(self.owner.holder, now)
        };
        self.server.write(changes);
        self.server.check_resumed();
    }
}

struct ClientConnection {
    holder: OwnerGuard,
    stream: UnixStream,
    reader: FrameReader,
    notice_socket: UnixStream,
    /// Bytes not yet written to the notice socket.
    unsent_notices: Vec<u8>,
}

impl ClientConnection {
    async fn run(mut self, mut effects: UnboundedReceiver<Effect>) -> io::Result<()> {
        let mut buffer = [0; 8 << 10];
        loop {
            while let Some(call) = self.reader.next::<Call>().map_err(io::Error::other)? {
                self.handle_call(call).await?;
                // Apply effects now, so that a reclaimed parent has its lock id before its child is reclaimed.
                while let Ok(effect) = effects.try_recv() {
                    self.handle_effect(effect);
                }
            }
            tokio::select! {
                read = self.stream.read(&mut buffer) => match read? {
                    0 => return Ok(()),
                    n => self.reader.push(&buffer[..n]),
                },
                effect = effects.recv() => match effect {
                    Some(effect) => self.handle_effect(effect),
                    None => return Ok(()),
                },
                sent = self.notice_socket.write(&self.unsent_notices), if !self.unsent_notices.is_empty() => {
                    self.unsent_notices.drain(..sent?);
                }
            }
        }
    }

    async fn handle_call(&mut self, call: Call) -> io::Result<()> {
        let server = &*self.holder.server;
        if !*server.is_resumed.borrow() && !resume::is_resume_call(&call) {
            // The channel closes only when the daemon exits.
            let _ = server.is_resumed.subscribe().wait_for(|is_resumed| *is_resumed).await;
        }
        let is_resumed = matches!(call.what, Some(Operation::Resumed(())));
        let is_release = matches!(call.what, Some(Operation::Release(_)));
        let outcome = self.outcome(call).await;
        server.write(outcome.changes);
        for event in outcome.events {
            server.submit(event);
        }
        server.check_resumed();
        if is_resumed {
            // An empty notice wakes a polling client, so that it also sees the notices queued during the reconnect.
            self.unsent_notices.extend(encode_frame(&Notice::default()));
        }
        if is_release {
            server.forget_spaces(&mut *server.records.lock().await);
        }
        let frames: Vec<u8> = outcome.replies.iter().flat_map(encode_frame::<Reply>).collect();
        self.stream.write_all(&frames).await
    }

    async fn outcome(&self, call: Call) -> CallOutcome {
        let server = &*self.holder.server;
        let Server { locks, registry, .. } = server;
        let (holder, tag, now) = (self.holder.owner.holder, call.tag, locks.now());
        if let Some(Operation::Purge(purge)) = &call.what
            && let Some(outcome) = server.purge_remote(holder, tag, purge).await
        {
            return outcome;
        }
        let replies = match call.what {
            Some(Operation::Open(open)) => return server.open(holder, tag, open).await,
            Some(Operation::List(())) => {
                let elsewhere = locks.list_elsewhere().await;
                registry.lock().list(tag, elsewhere, now)
            }
            Some(Operation::Waits(())) => {
                let seen = locks.survey().await;
                registry.lock().waits(tag, seen, now)
            }
            Some(Operation::About(())) => {
                let unlike = locks.unlike().iter().map(|node| node.0).collect();
                let about = Some(NodeStatus { node: locks.node().0, serves: locks.serves(), unlike });
                vec![Reply { tag, about, ..Reply::default() }]
            }
            _ => {
                let is_late = self.unsent_notices.len() > BACKLOG_BYTES_MAX;
                return registry.lock().call(holder, call, is_late, now);
            }
        };
        CallOutcome { replies, ..CallOutcome::default() }
    }

    fn handle_effect(&mut self, effect: Effect) {
        let Server { locks, registry, .. } = &*self.holder.server;
        let output = registry.lock().effect(self.holder.owner.holder, effect, locks.now());
        self.holder.server.write(output.changes);
        for event in output.events {
            locks.submit(event);
        }
        self.unsent_notices.extend(output.notices.iter().flat_map(encode_frame::<Notice>));
    }
}
