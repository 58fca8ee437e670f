//! The socket server, with one task per connection.
//!
//! Invariant: when a client's socket closes, its owner is removed, whatever else fails. A client that does not read its notices
//! gets no new locks, which bounds its backlog.

mod purging;
mod resuming;

use super::book::{Book, Left, Page};
use super::places::Places;
use super::records::{Found, Records};
use super::register::{Outcome, Register};
use super::session::Peer;
use crate::client::status;
use crate::client::wire::{About, Call, Notice, Open, Reply, SERVICE, VERSION, What};
use crate::event::{Effect, Owner, Request};
use crate::handle::Handle;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use parking_lot::Mutex;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, sendmsg,
    socketpair,
};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;

/// How long a client may take to send its hello.
const HELLO_WITHIN: Duration = Duration::from_secs(5);
/// A client with more unread notice bytes than this gets no new locks.
const LATE_BYTES: usize = 4 << 20;

struct Server {
    locks: Handle,
    register: Mutex<Register>,
    /// The mutex serializes joining and leaving lockspaces.
    records: tokio::sync::Mutex<Records>,
    book: Option<Book>,
    /// True once the reclaim phase is over.
    is_resumed: watch::Sender<bool>,
    /// Replayed requests, deferred until all granted locks are reclaimed.
    again: Mutex<Vec<Request>>,
}

impl Server {
    /// Handles `Open`: first looks up the lockspace's cluster-wide record.
    async fn open(&self, holder: u64, tag: u64, open: Open) -> Outcome {
        let mut records = self.records.lock().await;
        let looks_for = self.register.lock().looks_for(holder, &open);
        if let Ok(ours) = looks_for {
            let found = match records.find(&self.locks, &open.name, ours).await {
                Ok(Found::Theirs(attributes)) => self.register.lock().found(&open.name, attributes),
                Ok(Found::Ours | Found::Nobodys) => Ok(()),
                Err(status) => Err(status),
            };
            if let Err(status) = found {
                let refused = Reply { tag, status, ..Reply::default() };
                return Outcome { replies: vec![refused], ..Outcome::default() };
            }
        }
        let call = Call { tag, what: Some(What::Open(open.clone())) };
        let mut outcome = self.register.lock().call(holder, call, false, self.locks.now());
        let pages = std::mem::take(&mut outcome.pages);
        if open.keeps && !self.keeps(&pages) {
            outcome = self.register.lock().take_back(holder, tag, &open);
        } else if !open.keeps {
            self.write(pages);
        }
        self.forget_spaces(&mut records);
        outcome
    }

    /// Releases the records of lockspaces that this node no longer uses.
    fn forget_spaces(&self, records: &mut Records) {
        let mut register = self.register.lock();
        self.write(register.forget_spaces());
        records.keep(|name| register.has_space(name));
    }
}

/// The server's state across daemon restarts.
pub struct Keeping {
    /// The store that this run writes.
    pub book: Book,
    /// The state that the previous run saved.
    pub left: Left,
    /// A secret seed for resume tickets.
    pub seed: u64,
}

/// Serves `locks` to connecting clients, forever. Root and the daemon's user may create lockspaces.
pub async fn run(listener: UnixListener, locks: Handle) {
    serve_all(listener, Server::new(locks, None, 0)).await;
}

/// As [`run`], but clients can reclaim the locks that they held under the daemon's previous run. If there are any, `locks` must
/// have entered the reclaim phase before its first view.
pub async fn run_keeping(listener: UnixListener, locks: Handle, keeping: Keeping) {
    let Keeping { book, left, seed } = keeping;
    let server = Server::new(locks, Some(book), seed);
    server.register.lock().restore(&left);
    if !left.is_empty() {
        server.begin_resuming(&left);
    } else if !left.spaces.is_empty() {
        tokio::spawn(Arc::clone(&server).record_again());
    }
    serve_all(listener, server).await;
}

impl Server {
    fn new(locks: Handle, book: Option<Book>, seed: u64) -> Arc<Server> {
        let register = Register::new(locks.node(), rustix::process::geteuid().as_raw(), seed);
        let (register, again) = (Mutex::new(register), Mutex::default());
        Arc::new(Server {
            locks,
            register,
            records: Default::default(),
            book,
            is_resumed: watch::Sender::new(true),
            again,
        })
    }

    /// Saves changes. A failed write is logged, and that change is lost on a restart.
    fn write(&self, pages: Vec<Page>) {
        for page in pages {
            let _ = self.book.as_ref().map(|book| book.write(&page));
        }
    }

    /// Saves changes, stopping at the first failure. Returns true if all were written.
    fn keeps(&self, pages: &[Page]) -> bool {
        let book = self.book.iter();
        book.flat_map(|book| pages.iter().map(|page| book.write(page))).all(|written| written.is_ok())
    }
}

async fn serve_all(listener: UnixListener, server: Arc<Server>) {
    server.locks.answer_with(Arc::new(Arc::downgrade(&server)));
    let places = Places::new(rustix::process::geteuid().as_raw());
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
            let full = encode_frame(&Reply { status: status::NO_ROOM, ..Reply::default() });
            // A new socket has buffer space, and a client that has left needs no reply.
            let _ = rustix::net::send(&stream, &full, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
            continue;
        };
        let pid = credentials.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
        let peer = Peer { pid, uid: credentials.uid(), gid: credentials.gid() };
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            if let Err(error) = serve(&server, stream, peer).await {
                tracing::debug!(%error, "a program's connection to the lock manager ended");
            }
            drop(place);
        });
    }
}

async fn serve(server: &Arc<Server>, mut stream: UnixStream, peer: Peer) -> io::Result<()> {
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
    let hello = tokio::time::timeout(HELLO_WITHIN, hello).await??;
    if hello.service != SERVICE || hello.version != VERSION {
        let refusal = Reply { status: status::INVALID, ..Reply::default() };
        return stream.write_all(&encode_frame(&refusal)).await;
    }
    let (ours, theirs) = socketpair(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    // Each end has its own O_NONBLOCK flag. The client's end blocks.
    rustix::io::ioctl_fionbio(&theirs, false)?;
    welcome(&stream, theirs).await?;
    let (sender, effects) = unbounded_channel();
    let holder = Holder { server: Arc::clone(server), owner: server.locks.join(sender) };
    server.register.lock().enter(holder.owner, peer);
    let ours = UnixStream::from_std(ours.into())?;
    let conversation = Conversation { holder, stream, reader, ours, waiting: Vec::new() };
    let ended = conversation.go(effects).await;
    server.forget_spaces(&mut *server.records.lock().await);
    ended
}

/// Sends the first reply, carrying the client's end of the notice socket.
async fn welcome(stream: &UnixStream, theirs: OwnedFd) -> io::Result<()> {
    let frame = encode_frame(&Reply::default());
    let send = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [theirs.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let parts = [IoSlice::new(&frame)];
        sendmsg(stream, &parts, &mut control, SendFlags::NOSIGNAL).map_err(io::Error::from)
    };
    match stream.async_io(Interest::WRITABLE, send).await? {
        sent if sent == frame.len() => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// Removes a connection's lock owner on drop.
struct Holder {
    server: Arc<Server>,
    owner: Owner,
}

impl Drop for Holder {
    fn drop(&mut self) {
        let now = self.server.locks.now();
        self.server.again.lock().retain(|request| request.owner != self.owner);
        let pages = {
            // Hold the registry across both steps, so that any orphan found in it can already be purged.
            let mut register = self.server.register.lock();
            self.server.locks.leave(self.owner);
            register.leave(self.owner.holder, now)
        };
        self.server.write(pages);
        self.server.look_whether_resumed();
    }
}

struct Conversation {
    holder: Holder,
    stream: UnixStream,
    reader: FrameReader,
    ours: UnixStream,
    /// Bytes not yet written to the notice socket.
    waiting: Vec<u8>,
}

impl Conversation {
    async fn go(mut self, mut effects: UnboundedReceiver<Effect>) -> io::Result<()> {
        let mut buffer = [0; 8 << 10];
        loop {
            while let Some(call) = self.reader.next::<Call>().map_err(io::Error::other)? {
                self.answer(call).await?;
                // Apply effects now, so that a reclaimed parent has its lock id before its child is reclaimed.
                while let Ok(effect) = effects.try_recv() {
                    self.tell(effect);
                }
            }
            tokio::select! {
                read = self.stream.read(&mut buffer) => match read? {
                    0 => return Ok(()),
                    n => self.reader.push(&buffer[..n]),
                },
                effect = effects.recv() => match effect {
                    Some(effect) => self.tell(effect),
                    None => return Ok(()),
                },
                sent = self.ours.write(&self.waiting), if !self.waiting.is_empty() => {
                    self.waiting.drain(..sent?);
                }
            }
        }
    }

    async fn answer(&mut self, call: Call) -> io::Result<()> {
        let server = &*self.holder.server;
        if !*server.is_resumed.borrow() && !resuming::is_of_resuming(&call) {
            // The channel closes only when the daemon exits.
            let _ = server.is_resumed.subscribe().wait_for(|is_resumed| *is_resumed).await;
        }
        let is_resumed = matches!(call.what, Some(What::Resumed(())));
        let is_release = matches!(call.what, Some(What::Release(_)));
        let outcome = self.outcome(call).await;
        server.write(outcome.pages);
        for event in outcome.events {
            server.submit(event);
        }
        server.look_whether_resumed();
        if is_resumed {
            // An empty notice wakes a polling client, so that it also sees the notices queued during the reconnect.
            self.waiting.extend(encode_frame(&Notice::default()));
        }
        if is_release {
            server.forget_spaces(&mut *server.records.lock().await);
        }
        let frames: Vec<u8> = outcome.replies.iter().flat_map(encode_frame::<Reply>).collect();
        self.stream.write_all(&frames).await
    }

    async fn outcome(&self, call: Call) -> Outcome {
        let server = &*self.holder.server;
        let Server { locks, register, .. } = server;
        let (holder, tag, now) = (self.holder.owner.holder, call.tag, locks.now());
        if let Some(What::Purge(purge)) = &call.what
            && let Some(outcome) = server.purge_elsewhere(holder, tag, purge).await
        {
            return outcome;
        }
        let replies = match call.what {
            Some(What::Open(open)) => return server.open(holder, tag, open).await,
            Some(What::List(())) => {
                let elsewhere = locks.list_elsewhere().await;
                register.lock().list(tag, elsewhere, now)
            }
            Some(What::Waits(())) => {
                let seen = locks.survey().await;
                register.lock().waits(tag, seen, now)
            }
            Some(What::About(())) => {
                let unlike = locks.unlike().iter().map(|node| node.0).collect();
                let about = Some(About { node: locks.node().0, serves: locks.serves(), unlike });
                vec![Reply { tag, about, ..Reply::default() }]
            }
            _ => {
                let is_late = self.waiting.len() > LATE_BYTES;
                return register.lock().call(holder, call, is_late, now);
            }
        };
        Outcome { replies, ..Outcome::default() }
    }

    fn tell(&mut self, effect: Effect) {
        let Server { locks, register, .. } = &*self.holder.server;
        let told = register.lock().effect(self.holder.owner.holder, effect, locks.now());
        self.holder.server.write(told.pages);
        for event in told.events {
            locks.submit(event);
        }
        self.waiting.extend(told.notices.iter().flat_map(encode_frame::<Notice>));
    }
}
