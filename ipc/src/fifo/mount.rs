//! The mount whose files stand in for other nodes' FIFOs. Each open gets a file with a random name, which only a caller that has
//! reached the FIFO's own name learns.

use super::names::Names;
use super::remote::RemoteFifo;
use super::{attributes, disguise, redirect};
use crate::blocking::briefly;
use crate::peer::{Event, LOST};
use crate::relays::Relays;
use crate::sys;
use crate::wire::{Inode, OpenFifo, Redirect};
use base::NodeId;
use forwarder::extension::{ViewMount, credentials, is_dying};
use fuse::{Attr, EntryOut, Header, Operation, Reply, Request, open_flags};
use lustre_like_fs::mount::ipc::deliver_to_thread;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PATH: &str = "/run/ssi/fifos";
/// A caller that is being killed waits this long for the host.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// Beside such a wait, [`deliver`] costs little.
const LONG_READ: Duration = Duration::from_millis(2);
const OPEN_FLAGS: u32 = open_flags::DIRECT_IO | open_flags::STREAM | open_flags::NOFLUSH;

type Respond = Box<dyn FnOnce(Reply) + Send>;

/// What an open file stands for.
#[derive(Clone)]
pub enum Stream {
    Pipe(Arc<RemoteFifo>),
    /// A descriptor that could not be passed. A write fails and sets the event.
    Unusable(Event),
}

#[derive(Clone)]
enum Target {
    Host(NodeId),
    /// Until its only open.
    Passed(Option<Stream>),
}

/// Keeps a name, by which `fstat` and `/dev/stdin` reach an open file.
struct NameGuard(Arc<Mount>, u64);

impl Drop for NameGuard {
    fn drop(&mut self) {
        self.0.names.lock().close(self.1);
    }
}

pub struct Mount {
    relays: Arc<Relays>,
    notifier: fuse::Notifier,
    /// The shared filesystem's.
    device: u64,
    names: Mutex<Names<Target>>,
    files: Mutex<HashMap<u64, (Stream, NameGuard)>>,
    interrupts: Mutex<HashMap<u64, Event>>,
}

impl Mount {
    pub async fn start(relays: Arc<Relays>) -> Result<Arc<Mount>> {
        let device = relays.inodes.device().await?;
        let mut requests = ViewMount::new(relays.view, PATH, "ssi-fifos").await.map_err(|error| {
            tracing::error!("cannot mount {PATH}, for other nodes' FIFOs: {error}");
            Errno::IO
        })?;
        let (names, files, interrupts) = Default::default();
        let mount =
            Arc::new(Mount { relays, notifier: requests.notifier(), device, names, files, interrupts });
        let served = mount.clone();
        service::task::spawn(async move {
            while let Some(request) = requests.next().await {
                served.dispatch(request);
            }
        });
        Ok(mount)
    }

    /// Returns the path of a new file for `fifo`.
    pub fn add(&self, fifo: Inode) -> Result<String> {
        let Inode { ino, host, uid, gid, mode } = fifo;
        let attr = Attr { ino, uid, gid, mode, nlink: 1, ..Attr::default() };
        self.insert(Target::Host(NodeId(host)), attr).map(|id| format!("{PATH}/{id}"))
    }

    /// A descriptor for a program, in place of one that was passed to it.
    pub async fn descriptor(&self, stream: Stream, flags: OFlags) -> Result<OwnedFd> {
        let kind = if let Stream::Pipe(_) = stream { libc::S_IFIFO } else { libc::S_IFSOCK };
        let attr = Attr { ino: sys::random()?, mode: kind | 0o600, ..Attr::default() };
        let id = self.insert(Target::Passed(Some(stream)), attr)?;
        let path = self.relays.view.path(&format!("{PATH}/{id}"));
        let opened = briefly(move || rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())).await;
        opened.inspect_err(|_| self.names.lock().remove(id))
    }

    fn insert(&self, target: Target, attr: Attr) -> Result<u64> {
        let id = sys::random()?;
        self.names.lock().insert(id, target, attr, Instant::now()).map(|()| id)
    }

    /// Returns when the opener's request may be failed.
    pub async fn redirect(&self, Redirect { fifo, thread }: Redirect) -> Result<()> {
        let view = self.relays.view;
        let thread = briefly(move || redirect::find_thread(view, thread).ok_or(Errno::SRCH)).await?;
        let path = self.add(fifo)?;
        self.relays.injections.start(thread, move |opener| redirect::open_instead(opener, &path)).await
    }

    /// With the size 0, the kernel would end sendfile(2) at once. So it asks for a page, and is refused.
    fn attr(&self, id: u64) -> Option<Attr> {
        let root = Attr { ino: id, mode: libc::S_IFDIR | 0o555, nlink: 1, blksize: 4_096, ..Attr::default() };
        if id == fuse::ROOT_ID {
            return Some(root);
        }
        Some(Attr {
            mode: disguise::MODE,
            size: 1,
            blksize: root.blksize,
            ..self.names.lock().get(id).ok()?.attr
        })
    }

    fn is_open(&self, id: u64) -> bool {
        self.names.lock().get(id).is_ok_and(|name| name.is_open())
    }

    /// Answers GETATTR, or SETATTR with `set`, of an open file.
    async fn stat(self: Arc<Self>, header: Header, set: Option<fuse::SetAttr>, reply: Reply) {
        let Header { nodeid, pid, .. } = header;
        let update = async {
            let known = self.names.lock().get(nodeid)?.attr;
            let real =
                attributes::update(&self.relays.inodes, known, set.map(|set| (set, credentials(&header))))
                    .await?;
            self.names.lock().get(nodeid)?.attr = real;
            self.attr(nodeid).map(|attr| (attr, real.mode)).ok_or(Errno::STALE)
        };
        let (attr, mode) = match update.await {
            Ok((attr, _)) if set.is_some() => return reply.attr(&attr, Duration::ZERO),
            Ok(found) => found,
            Err(errno) => return reply.error(errno),
        };
        // The kernel then passes the reply on, but keeps its own size.
        let _ = self.notifier.invalidate_attributes(nodeid);
        let (device, reply) = (self.device, move || reply.attr(&Attr { size: 0, ..attr }, Duration::ZERO));
        let _ = crate::blocking::spawn_thread(move || disguise::stat(pid, mode, device, reply));
    }

    fn dispatch(self: &Arc<Self>, Request { header, operation, reply }: Request) {
        match operation {
            Operation::Lookup { name } => {
                let nodeid = name.to_string_lossy().parse().unwrap_or(0);
                let is_denied = self.names.lock().get(nodeid).is_ok_and(|name| !name.admits(header.uid));
                match self.attr(nodeid).filter(|_| nodeid != fuse::ROOT_ID) {
                    Some(_) if is_denied => reply.error(Errno::ACCESS),
                    Some(attr) => reply.entry(&EntryOut { nodeid, attr, ..EntryOut::default() }),
                    None => reply.error(Errno::STALE),
                }
            }
            Operation::SetAttr(fuse::SetAttr { size: Some(_), .. }) => reply.error(Errno::INVAL),
            Operation::SetAttr(set) => _ = service::task::spawn(self.clone().stat(header, Some(set), reply)),
            Operation::GetAttr { .. } if self.is_open(header.nodeid) => {
                _ = service::task::spawn(self.clone().stat(header, None, reply))
            }
            Operation::GetAttr { .. } => match self.attr(header.nodeid) {
                Some(attr) => reply.attr(&attr, Duration::ZERO),
                None => reply.error(Errno::STALE),
            },
            Operation::Open { .. }
            | Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Poll { .. } => {
                let interrupted = self.interrupts.lock().entry(header.unique).or_default().clone();
                service::task::spawn(self.clone().serve(Request { header, operation, reply }, interrupted));
            }
            Operation::Interrupt { unique } => {
                self.interrupts.lock().get(&unique).into_iter().for_each(Event::set)
            }
            Operation::Release { fh, .. } => {
                self.files.lock().remove(&fh);
                reply.empty();
            }
            Operation::OpenDir { .. } => reply.opened(0, 0),
            Operation::ReadDir { .. } | Operation::ReleaseDir { .. } => reply.empty(),
            Operation::StatFs => reply.statfs(&fuse::StatFs::default()),
            Operation::Fsync { .. } => reply.error(Errno::INVAL),
            Operation::GetLock { .. } | Operation::SetLock { .. } => reply.error(Errno::NOLCK),
            _ => reply.error(Errno::NOSYS),
        }
    }

    async fn serve(self: Arc<Self>, Request { header, operation, reply }: Request, interrupted: Event) {
        let killed = async {
            interrupted.wait().await;
            tokio::time::sleep(KILL_DELAY).await;
            while !is_dying(header.pid) {
                tokio::time::sleep(KILL_DELAY).await;
            }
        };
        let mut work = std::pin::pin!(self.forward(&header, operation, &interrupted));
        tokio::select! {
            biased;
            result = &mut work => match result {
                Ok(respond) => respond(reply),
                Err(errno) => fail(reply, header.pid, errno),
            },
            () = killed => {
                self.interrupts.lock().remove(&header.unique);
                reply.error(Errno::INTR);
                drop(work.await);
            }
        }
        self.interrupts.lock().remove(&header.unique);
    }

    async fn forward(
        self: &Arc<Self>,
        header: &Header,
        operation: Operation,
        interrupted: &Event,
    ) -> Result<Respond> {
        let stream = |fh| self.files.lock().get(&fh).map(|(stream, _)| stream.clone());
        let file = |fh| match stream(fh).ok_or(Errno::BADF)? {
            Stream::Pipe(pipe) => Ok(pipe),
            Stream::Unusable(used) => {
                used.set();
                Err(Errno::BADF)
            }
        };
        match operation {
            Operation::Open { flags } => Box::pin(self.open(header, flags, interrupted)).await,
            // Only a read into the page cache has no lock owner.
            Operation::Read { fh, offset, size, flags, lock_owner: Some(_), .. } => {
                let (start, thread) = (Instant::now(), header.pid);
                let data = file(fh)?.read(size, flags, interrupted).await?;
                // A caller that was released early may have passed its thread id on.
                let waits = self.interrupts.lock().contains_key(&header.unique);
                if (start.elapsed() > LONG_READ || self.relays.has_mapped_segments())
                    && waits
                    && let Some(Attr { ino, .. }) = self.attr(header.nodeid)
                {
                    // The buffer may be a shared mapping, with which another node has taken its turn meanwhile.
                    let copy = data.clone();
                    let by_address =
                        move || deliver_to_thread(thread, ino, offset, &copy).map_err(|_| Errno::IO);
                    service::task::spawn_blocking(by_address).await.map_err(|_| Errno::IO)??;
                }
                Ok(Box::new(move |reply| reply.data(&data)))
            }
            Operation::Write { fh, data, flags, .. } => {
                let written = file(fh)?.write(data, flags, interrupted).await?;
                Ok(Box::new(move |reply| reply.written(written)))
            }
            Operation::Poll { fh, .. } if matches!(stream(fh), Some(Stream::Unusable(_))) => {
                Ok(Box::new(|reply| reply.polled((libc::POLLIN | libc::POLLOUT) as u32)))
            }
            Operation::Poll { fh, kh, events, .. } => {
                let notifier = self.notifier.clone();
                let ready = file(fh)?.poll(events, move || _ = notifier.wake_pollers(kh)).await;
                Ok(Box::new(move |reply| reply.polled(ready)))
            }
            _ => Err(Errno::INVAL),
        }
    }

    async fn open(self: &Arc<Self>, header: &Header, flags: u32, interrupted: &Event) -> Result<Respond> {
        let (target, ino, name) = {
            let mut names = self.names.lock();
            let name = names.open(header.nodeid, header.uid)?;
            let target = match &mut name.target {
                Target::Passed(stream) => Target::Passed(stream.take()),
                host => host.clone(),
            };
            (target, name.attr.ino, NameGuard(self.clone(), header.nodeid))
        };
        let open = OpenFifo { ino, flags, caller: credentials(header) };
        let file = match target {
            Target::Host(host) => {
                Stream::Pipe(Arc::new(RemoteFifo::open(&self.relays, host, open, interrupted).await?))
            }
            Target::Passed(stream) => stream.ok_or(Errno::NXIO)?,
        };
        let (mount, fh) = (self.clone(), header.unique);
        Ok(Box::new(move |reply| {
            mount.files.lock().insert(fh, (file, name));
            reply.opened(fh, OPEN_FLAGS);
        }))
    }
}

fn fail(reply: Reply, thread: u32, errno: Errno) {
    match errno {
        Errno::INTR if !is_dying(thread) => {
            let _ = crate::blocking::spawn_thread(move || disguise::interrupt(thread, || reply.error(errno)));
        }
        Errno::PIPE => {
            sys::signal_thread(thread, libc::SIGPIPE);
            reply.error(errno);
        }
        LOST => reply.error(Errno::IO),
        _ => reply.error(errno),
    }
}
