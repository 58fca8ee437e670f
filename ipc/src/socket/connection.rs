//! One end of a connection between nodes; both are alike. It drives `flow`, and passes terminals and pipes.

use super::endpoint::{Endpoint, MessageNumber};
use super::flow::{AfterSend, Incoming, Outgoing};
use super::messages::Passed;
use super::substitute::Substitute;
use super::terminal::{Terminal, TerminalKey};
use crate::blocking::on_thread;
use crate::fifo::{Pipe, RemoteFifo, Stream};
use crate::peer::{Answer, Call, Event, Handle, LOST, Resource};
use crate::relays::Relays;
use crate::sys;
use crate::wire::{Closing, Descriptor, Envelope, HandleId, Operation, Reply};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use rustix::net::{Shutdown, shutdown};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::Interest;
use tokio::sync::{Notify, watch};

/// A program that has written to an unusable descriptor has this long to report the error itself.
const REPORT_TIME: Duration = Duration::from_secs(1);
/// The tail of such a message leaves its program room for the next one, so its release can wait.
const SHORT_MESSAGE_BYTES: usize = 1_024;
/// The same limit in a dialogue, where the program probably waits for an answer and not for room.
const SHORT_ANSWER_BYTES: usize = 16 << 10;
/// That wait, which spares a dialogue of short messages a second call for each.
const RELEASE_DELAY: Duration = Duration::from_millis(2);
/// The wait doubles up to this while the program writes on without a release, because short timers are costly.
const RELEASE_DELAY_MAX: Duration = Duration::from_millis(32);

pub struct Connection {
    relays: Arc<Relays>,
    handle: Handle,
    socket: Endpoint,
    program: libc::ucred,
    incoming: Mutex<Incoming>,
    /// The terminals that our program has passed, and the substitutes for those that it was passed.
    terminals: Mutex<HashMap<TerminalKey, Weak<Terminal>>>,
    substitutes: Mutex<HashMap<HandleId, Weak<Substitute>>>,
    /// The pipes of the message that is under way, until the other end takes them.
    offered: Mutex<HashMap<HandleId, Pipe>>,
    /// Our program has been sent a message since it last wrote one.
    is_answering: AtomicBool,
    /// The remote program has said that it writes no more, so ours has all of its data.
    is_complete: AtomicBool,
    /// Ends the wait before a release, after a long message.
    needs_room: Notify,
    misused: Event,
    dropped: Event,
}

fn alive<K, T>(table: &Mutex<HashMap<K, Weak<T>>>) -> Vec<Arc<T>> {
    let mut table = table.lock();
    table.retain(|_, entry| entry.strong_count() > 0);
    table.values().filter_map(Weak::upgrade).collect()
}

impl Connection {
    /// Begins to deliver to `socket`. The event is for [`Connection::start`].
    pub fn insert(relays: Arc<Relays>, handle: Handle, socket: OwnedFd) -> Result<(Arc<Connection>, Event)> {
        let (incoming, terminals, substitutes, offered, misused, dropped) = Default::default();
        let (program, socket) = (sys::peer_of(&socket)?, Endpoint::new(socket)?);
        let connection = Arc::new(Connection {
            relays,
            handle,
            socket,
            program,
            incoming,
            terminals,
            substitutes,
            offered,
            is_answering: AtomicBool::new(false),
            is_complete: AtomicBool::new(false),
            needs_room: Notify::new(),
            misused,
            dropped,
        });
        Ok((connection.clone(), connection.handle.insert(connection.clone())?))
    }

    /// Begins to send, once the other end exists.
    pub fn start(self: Arc<Self>, closed: Event) {
        self.handle.clone().spawn(closed, async move {
            let (sender, delivered) = watch::channel(Default::default());
            tokio::select! {
                biased;
                _ = self.pump(&sender) => {}
                () = self.release_tails(delivered) => {}
                () = self.misuse() => {}
            }
        });
    }

    /// Ends the connection, because the descriptor's sender would wait for its output for ever.
    async fn misuse(&self) {
        self.misused.wait().await;
        let sender = self.handle.peer.link.id.node;
        tracing::warn!(
            "a connection with node {sender} ends: only terminals and pipes can be passed between nodes"
        );
        tokio::time::sleep(REPORT_TIME).await;
    }

    /// Releases the tail of each message that `delivered` announces, once the remote program has read it. Until then
    /// it takes room in our program's socket, as on one machine.
    async fn release_tails(&self, mut delivered: watch::Receiver<MessageNumber>) {
        let mut delay = RELEASE_DELAY;
        while delivered.changed().await.is_ok() {
            let mut message = *delivered.borrow_and_update();
            if tokio::time::timeout(delay, self.needs_room.notified()).await.is_ok() {
                message = *delivered.borrow_and_update();
            }
            if !self.socket.has_tail_of(message) {
                delay = RELEASE_DELAY_MAX.min(2 * delay);
                continue;
            }
            delay = RELEASE_DELAY;
            // These errors say that the remote program has hung up or is lost, so the closing decides.
            let reply = self.handle.call(Operation::AwaitRead(()), Bytes::new()).await;
            if !matches!(reply, Err(Errno::PIPE | Errno::BADF | LOST)) && !self.socket.needs_tail() {
                self.socket.release(message);
            }
        }
    }

    async fn pump(&self, delivered: &watch::Sender<MessageNumber>) -> Result<()> {
        let (fd, mut outgoing) = (self.socket.fd(), Outgoing::default());
        loop {
            let received = self.socket.receive().await?;
            self.flush_terminals().await;
            let Some((message, received)) = received else { break };
            let is_answer = self.is_answering.swap(false, Relaxed);
            let is_long =
                received.data.len() > if is_answer { SHORT_ANSWER_BYTES } else { SHORT_MESSAGE_BYTES };
            let offset = Some(outgoing.push(received.data.clone()));
            let mut envelope =
                Envelope { uid: self.program.uid, gid: self.program.gid, descriptors: Vec::new(), offset };
            for passed in received.descriptors {
                envelope.descriptors.push(self.export(passed).await.unwrap_or_default());
            }
            let reply = self.handle.call(Operation::Send(envelope), received.data).await;
            match outgoing.acknowledge(reply.map(drop))? {
                AfterSend::ReadOn => {
                    let _ = delivered.send(message);
                    if is_long {
                        self.needs_room.notify_one();
                    }
                }
                AfterSend::RefuseWrites => shutdown(fd, Shutdown::Read)?,
            }
            self.offered.lock().clear();
        }
        if sys::poll_now(fd, PollFlags::empty()).is_empty() {
            self.handle.call(Operation::Shutdown(()), Bytes::new()).await?;
            // Nothing has priority, so this waits for the hang-up.
            sys::ready(fd, Interest::PRIORITY).await?;
        }
        Ok(())
    }

    /// A message must not overtake what its sender did with a terminal before: it may say "resized", or "you may exit".
    async fn flush_terminals(&self) {
        for terminal in alive(&self.terminals) {
            let _ = terminal.send_size().await;
        }
        for substitute in alive(&self.substitutes) {
            let _ = substitute.flush().await;
        }
    }

    async fn export(&self, passed: Passed) -> Result<Descriptor> {
        let passed = Arc::new(passed);
        let examined = passed.clone();
        if let Ok((pipe, flags)) = on_thread(&self.dropped, move || Pipe::passed(examined.fd())).await {
            let id = self.handle.peer.new_handle()?.id;
            self.offered.lock().insert(id, pipe);
            return Ok(Descriptor { pipe: Some(id.0), flags: flags.bits(), ..Descriptor::default() });
        }
        let examined = passed.clone();
        let key = on_thread(&self.dropped, move || TerminalKey::of(examined.fd())).await?;
        if let Some(terminal) = self.terminals.lock().get(&key).and_then(Weak::upgrade) {
            return terminal.describe();
        }
        let terminal = Terminal::start(self.handle.peer.new_handle()?, passed, self.program.pid)?;
        self.terminals.lock().insert(key, Arc::downgrade(&terminal));
        terminal.describe()
    }

    /// Writes the message that `incoming` holds. Its descriptors go with its first bytes.
    async fn deliver(&self, envelope: &Envelope) -> Result<()> {
        let mut fds = Vec::new();
        for descriptor in &envelope.descriptors {
            fds.push(Box::pin(self.import(descriptor)).await?);
        }
        loop {
            let rest = self.incoming.lock().unwritten();
            let sent = self.socket.send(&rest, (envelope.uid, envelope.gid), &fds).await?;
            if self.incoming.lock().wrote(sent) {
                return Ok(());
            }
            fds.clear();
        }
    }

    async fn import(&self, descriptor: &Descriptor) -> Result<OwnedFd> {
        let (stream, flags) = match *descriptor {
            Descriptor { terminal: Some(id), .. } => return self.import_terminal(id, descriptor),
            Descriptor { pipe: Some(id), flags, .. } => {
                let pipe = Arc::new(RemoteFifo::new(self.handle.peer.handle(id)));
                self.handle.call(Operation::TakePipe(id), Bytes::new()).await?;
                (Stream::Pipe(pipe), OFlags::from_bits_retain(flags) & (OFlags::RWMODE | OFlags::NONBLOCK))
            }
            _ => (Stream::Unusable(self.misused.clone()), OFlags::WRONLY),
        };
        self.relays.fifos().await?.descriptor(stream, flags).await
    }

    fn import_terminal(&self, id: u64, descriptor: &Descriptor) -> Result<OwnedFd> {
        let (handle, mut substitutes) = (self.handle.peer.handle(id), self.substitutes.lock());
        let substitute = match substitutes.get(&handle.id).and_then(Weak::upgrade) {
            Some(substitute) => substitute,
            None => Substitute::start(handle, &descriptor.state, self.dropped.clone())?,
        };
        substitutes.insert(HandleId(id), Arc::downgrade(&substitute));
        substitute.open(descriptor.flags)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.handle.peer.lost.is_set() && !*self.is_complete.get_mut() {
            self.socket.abort();
        }
        self.dropped.set();
        alive(&self.terminals)
            .into_iter()
            .for_each(|terminal| drop(service::task::spawn(terminal.close_if_orphaned())));
    }
}

impl Resource for Connection {
    fn closing(&self) -> Bytes {
        self.socket.closing().encode_to_vec().into()
    }

    fn closed_by_peer(&self, data: Bytes) {
        self.is_complete.store(true, Relaxed);
        if !data.is_empty()
            && let Ok(closing) = Closing::decode(data)
        {
            self.socket.follow(closing);
        }
    }

    fn answer(self: Arc<Self>, call: Call) -> Answer {
        Box::pin(async move {
            match call.operation {
                Operation::Send(envelope) => {
                    let is_new = self.incoming.lock().receive(envelope.offset, &call.data)?;
                    if is_new {
                        self.is_answering.store(true, Relaxed);
                        self.deliver(&envelope).await.inspect_err(|_| self.incoming.lock().discard())?;
                    }
                }
                Operation::TakePipe(id) => {
                    let pipe = self.offered.lock().remove(&HandleId(id)).ok_or(Errno::BADF)?;
                    self.handle.peer.handle(id).insert(Arc::new(pipe))?;
                }
                Operation::Shutdown(()) => {
                    self.is_complete.store(true, Relaxed);
                    shutdown(self.socket.fd(), Shutdown::Write)?
                }
                Operation::AwaitRead(()) => self.socket.until_read().await?,
                _ => return Err(Errno::PROTO),
            }
            Ok(Reply::default())
        })
    }
}
